//! Reads and writes the roster of outside machines as the content of a ConfigMap. Released agents read it, so
//! the format is fixed.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::ConfigMap;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use weave_control_plane::Roster;
use weave_proto::codec;
use weave_proto::peer::{Message, WireVersion};

/// The keys in the ConfigMap. The ring is binary: a frame of the kind `ipam` in [`RING_VERSION`].
const ADDRESSES: &str = "addresses";
const NICKNAMES: &str = "nicknames";
const RING: &str = "ring";
const RING_VERSION: WireVersion = WireVersion(1);

/// Why the content of the ConfigMap is not a roster.
#[derive(Debug, thiserror::Error)]
pub(super) enum FormatError {
    #[error("the key {0} is missing")]
    MissingKey(&'static str),
    #[error("the key {key} is invalid: {error}")]
    Json { key: &'static str, error: serde_json::Error },
    #[error("the key {RING} is invalid: {0}")]
    Frame(codec::DecodeError),
    #[error("the key {RING} has another kind of message")]
    OtherMessage,
}

/// Returns the roster in the object. `None` if the object has no data yet.
pub(super) fn read(object: &ConfigMap) -> Result<Option<Roster>, FormatError> {
    let Some(data) = &object.data else { return Ok(None) };
    let frame = object.binary_data.as_ref().and_then(|binary| binary.get(RING));
    let ByteString(frame) = frame.ok_or(FormatError::MissingKey(RING))?;
    let message = codec::decode_frame(RING_VERSION, frame).map_err(FormatError::Frame)?;
    let Some(Message::Ipam(ring)) = message else { return Err(FormatError::OtherMessage) };
    let addresses = read_json(data, ADDRESSES)?;
    let nicknames = read_json(data, NICKNAMES)?;
    Ok(Some(Roster { addresses, nicknames, ring: *ring }))
}

fn read_json<T: DeserializeOwned>(
    data: &BTreeMap<String, String>,
    key: &'static str,
) -> Result<T, FormatError> {
    let text = data.get(key).ok_or(FormatError::MissingKey(key))?;
    serde_json::from_str(text).map_err(|error| FormatError::Json { key, error })
}

/// Returns the patch that writes the roster.
pub(super) fn content(roster: &Roster) -> Result<Value, codec::EncodeError> {
    let frame = codec::encode(&Message::Ipam(Box::new(roster.ring.clone())), RING_VERSION)?;
    let data = BTreeMap::from([
        (ADDRESSES.to_owned(), json!(roster.addresses).to_string()),
        (NICKNAMES.to_owned(), json!(roster.nicknames).to_string()),
    ]);
    let binary_data = BTreeMap::from([(RING.to_owned(), ByteString(frame))]);
    Ok(json!(Content { data, binary_data }))
}

/// The fields of the ConfigMap that hold the roster.
#[derive(serde::Serialize)]
#[serde(rename_all = "camelCase")]
struct Content {
    data: BTreeMap<String, String>,
    binary_data: BTreeMap<String, ByteString>,
}

#[cfg(test)]
mod tests {
    use weave_proto::peer::ipam::{IpamPhase, IpamState};
    use weave_proto::{Nickname, PeerName};

    use super::*;

    #[test]
    fn roster_is_read_as_written_unless_it_is_damaged() {
        let machine = PeerName::from_bits([2, 0, 0, 0, 0, 2]);
        let range: weave_proto::Cidr = "10.32.0.0/12".parse().unwrap();
        let roster = Roster {
            addresses: [(machine, vec![range.into()])].into(),
            nicknames: [(machine, Nickname::lossy("vm"))].into(),
            ring: IpamState { range, phase: IpamPhase::Electing(BTreeMap::new()) },
        };
        let mut object: ConfigMap = serde_json::from_value(content(&roster).unwrap()).unwrap();
        assert_eq!(read(&object).unwrap(), Some(roster));
        object.binary_data.as_mut().unwrap().get_mut(RING).unwrap().0.pop();
        assert!(read(&object).is_err());
        assert_eq!(read(&ConfigMap::default()).unwrap(), None);
    }

    #[test]
    fn released_rosters_are_read_whole() {
        for text in weave_lab::releases::stored_texts("roster.json") {
            let stored: ConfigMap = serde_json::from_str(&text).unwrap();
            let roster = read(&stored).unwrap().unwrap();
            let again: ConfigMap = serde_json::from_value(content(&roster).unwrap()).unwrap();
            assert_eq!((again.data, again.binary_data), (stored.data, stored.binary_data));
        }
    }
}
