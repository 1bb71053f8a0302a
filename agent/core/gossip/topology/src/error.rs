//! The reasons why a message is ignored, or cannot be sent.

use weave_proto::PeerName;
use weave_proto::peer::MAX_PEERS;

/// Why a message, or a part of it, was ignored. No link is closed for it, and the valid part of the message
/// is used. `from` is the neighbour that has sent the message, and `about` is the peer that it describes.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each variant explains its fields")]
pub enum RejectedGossip {
    #[error("message on a closed link")]
    NoSuchLink,
    #[error("peer {from} sent an advertisement of {about} that {defect}")]
    Malformed { from: PeerName, about: PeerName, defect: AdvertisementDefect },
    #[error(
        "peer {from} reports more peers than the {MAX_PEERS} that a mesh may have; the excess is ignored"
    )]
    Crowded { from: PeerName },
    #[error("peer {from} announces too many pods per second; the excess is ignored")]
    TooManyPods { from: PeerName },
    #[error("peer {from} sent an announcement of pods that {about} has not signed")]
    ForgedPods { from: PeerName, about: PeerName },
    #[error("peer {from} sent {message} on an established link")]
    Unexpected { from: PeerName, message: UnexpectedMessage },
}

/// Why an advertisement is invalid. Each text completes the sentence "the advertisement …".
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each variant explains it")]
pub enum AdvertisementDefect {
    #[error("lists too many links")]
    TooManyLinks,
    #[error("lists links out of order or twice")]
    UnsortedLinks,
    #[error("lists a link with itself")]
    LinkToItself,
    #[error("has a name that does not follow from its key")]
    WrongName,
    #[error("has a wrong signature")]
    WrongSignature,
}

/// A message that the topology must not receive on an established link. It belongs to the handshake or to
/// another module, or is valid only inside a routed message. Each text completes "the peer sent …".
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each variant explains it")]
pub enum UnexpectedMessage {
    #[error("a second hello")]
    Hello,
    #[error("a refusal")]
    Refusal,
    #[error("the allocator's state to the topology")]
    Ipam,
    #[error("the directory to the topology")]
    Directory,
    #[error("the member list to the topology")]
    Members,
    #[error("a message for unlinked peers")]
    RoutedBody,
}

/// No link leads to this peer, not even through other peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no link leads to peer {0}, not even through other peers")]
pub struct Unroutable(pub PeerName);
