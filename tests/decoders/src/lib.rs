//! One function per decoder of `proto`. The decoder may reject the input, but must not panic, run for long or keep more than the input.
//! What it accepts must survive encoding and decoding.
//!
//! The fuzzer in `proto/fuzz` calls these functions. `tests/replay.rs` calls them in every `cargo test`.
#![expect(clippy::expect_used, reason = "a fuzz target fails by panicking")]

use serde::Serialize;
use serde::de::DeserializeOwned;
use weave_proto::codec::{Framer, HEADER_LEN, Kind, decode, decode_frame, encode};
use weave_proto::local::{cni, control};
use weave_proto::peer::{Message, Query, WireVersion};

const V1: WireVersion = WireVersion(1);

/// Decodes a stream. The first byte is the size of the pieces in which it arrives.
pub fn frames(data: &[u8]) {
    let Some((&size, stream)) = data.split_first() else { return };
    let mut framer = Framer::new();
    framer.set_version(V1);
    for piece in stream.chunks(usize::from(size).max(1)) {
        framer.feed(piece);
        loop {
            match framer.poll() {
                Ok(Some(message)) => drop(encoded(&message)),
                Ok(None) => break,
                Err(_) => return,
            }
        }
        assert!(framer.buffered() <= stream.len());
    }
}

fn encoded(message: &Message) -> Vec<u8> {
    encode(message, V1).expect("a decoded message can be encoded")
}

fn payload(kind: Kind, payload: &[u8]) {
    if let Ok(message) = decode(kind, V1, payload) {
        assert_eq!(decode(kind, V1, &encoded(&message)[HEADER_LEN..]), Ok(message));
    }
}

macro_rules! payloads {
    ($($name:ident: $kind:ident,)*) => { $(
        /// Decodes a payload of this kind.
        pub fn $name(data: &[u8]) {
            payload(Kind::$kind, data);
        }
    )* };
}

payloads! {
    hello: Hello,
    topology: Topology,
    digest: Digest,
    news: News,
    summary: Summary,
    want: AdvertisementRequest,
    ipam: Ipam,
    donations: Donations,
    directed: Directed,
    terms: Terms,
    ipv6_range: Ipv6Range,
    directory: Directory,
    labels: Labels,
    settings: Settings,
    vxlan_source: VxlanSource,
    pod_addresses: PodAddresses,
    introduction: Introduction,
    roster_check: RosterCheck,
    offer: Offer,
    routed: Routed,
}

/// Decodes the payload of a refusal. The first encoding may cut the text, and the second changes nothing.
pub fn refusal(data: &[u8]) {
    if let Ok(message) = decode(Kind::Refusal, V1, data) {
        payload(Kind::Refusal, &encoded(&message)[HEADER_LEN..]);
    }
}

/// Decodes the payload of a handshake, and a frame in a routed message.
pub fn handshake(data: &[u8]) {
    payload(Kind::Handshake, data);
    if let Ok(Some(message)) = decode_frame(V1, data) {
        encoded(&message);
    }
}

/// Decodes the payload of a query, and parses the text that it contains.
pub fn query(data: &[u8]) {
    payload(Kind::Query, data);
    json::<Query>(data);
}

/// Parses a request of the command line tool.
pub fn control_request(data: &[u8]) {
    json::<control::Request>(data);
}

/// Parses a request of the CNI shim.
pub fn cni_request(data: &[u8]) {
    json::<cni::Request>(data);
}

fn json<T: Serialize + DeserializeOwned + PartialEq + std::fmt::Debug>(data: &[u8]) {
    if let Ok(request) = serde_json::from_slice::<T>(data) {
        let line = serde_json::to_vec(&request).expect("a parsed request can be written");
        assert_eq!(serde_json::from_slice::<T>(&line).expect("a written request can be parsed"), request);
    }
}
