//! Divides a message whose list exceeds the maximum of one frame.
//!
//! The message is halved until each part fits. A list of advertisements, peer names or versions can be cut
//! anywhere.
//!
//! The state of the address allocator has one map by peer that can be cut, because the receiver merges its
//! entries one by one. Depending on the phase, it holds the votes on the first split (`candidacies`), the
//! removals of peers, or the votes on a checkpoint (`opinions`). Each part repeats the rest of the state,
//! including all donations.

use std::collections::BTreeMap;

use super::{EncodeError, encode_frame};
use crate::peer::checkpoint::CheckpointState;
use crate::peer::ipam::{IpamPhase, UniverseState};
use crate::peer::topology::MAX_ADVERTISEMENTS;
use crate::peer::{IpamState, IpamUnicast, Message, SpaceMessage, WireVersion};

/// Encodes `message` in the layout of `version`: one frame, or several if it is a list that exceeds the
/// maximum of its kind. The receiver merges the parts as it merges any other messages of that kind.
///
/// # Errors
/// Returns an error if the version is not supported, or if the message exceeds its maximum and cannot be
/// divided.
pub fn encode(message: &Message, version: WireVersion) -> Result<Vec<u8>, EncodeError> {
    // The receiver limits the number of advertisements in a frame, and not only their bytes.
    if let Message::Topology(advertisements) = message
        && advertisements.len() > MAX_ADVERTISEMENTS
        && let Some(halves) = halves(message)
    {
        return encode_halves(halves, version);
    }

    match encode_frame(message, version) {
        Err(too_long @ EncodeError::TooLong { .. }) => {
            encode_halves(halves(message).ok_or(too_long)?, version)
        }
        result => result,
    }
}

fn encode_halves((first, second): (Message, Message), version: WireVersion) -> Result<Vec<u8>, EncodeError> {
    let mut frames = encode(&first, version)?;
    frames.extend(encode(&second, version)?);
    Ok(frames)
}

/// Returns two messages with the content of `message`. `None` if it cannot be divided.
pub(super) fn halves(message: &Message) -> Option<(Message, Message)> {
    match message {
        Message::Topology(advertisements) => halve_list(advertisements, Message::Topology),
        Message::AdvertisementRequest(names) => halve_list(names, Message::AdvertisementRequest),
        Message::News(versions) => halve_list(versions, Message::News),
        Message::Ipam(state) => {
            let (first, second) = halve_state(state)?;
            Some((Message::Ipam(first), Message::Ipam(second)))
        }
        Message::Directed(unicast) => {
            let SpaceMessage::Granted { token, state } = &unicast.body else { return None };
            let (first, second) = halve_state(state)?;
            Some((grant(unicast, *token, first), grant(unicast, *token, second)))
        }
        Message::Hello(_)
        | Message::Refusal(_)
        | Message::Digest(_)
        | Message::Summary(_)
        | Message::Donations(_)
        | Message::Terms(_)
        | Message::Offer(_)
        | Message::Routed(_)
        | Message::Handshake(_)
        | Message::Introduction(_)
        | Message::Reachability(_)
        | Message::RosterCheck(_)
        | Message::Members(_)
        | Message::Admission(_)
        | Message::VxlanSource(_)
        | Message::Directory(_)
        | Message::Labels(_)
        | Message::Containers(_)
        | Message::Settings(_)
        | Message::Exits(_)
        | Message::PodAddresses(_)
        | Message::Query(_) => None,
    }
}

/// Returns a grant of addresses with this state, routed like `original`.
fn grant(original: &IpamUnicast, token: u64, state: Box<IpamState>) -> Message {
    let IpamUnicast { src, dst, hops_left, .. } = *original;
    let body = SpaceMessage::Granted { token, state };
    Message::Directed(IpamUnicast { src, dst, hops_left, body })
}

fn halve_list<T: Clone>(items: &[T], message: impl Fn(Vec<T>) -> Message) -> Option<(Message, Message)> {
    let (first, second) = items.split_at(items.len() / 2);
    if first.is_empty() { None } else { Some((message(first.to_vec()), message(second.to_vec()))) }
}

fn halve_state(state: &IpamState) -> Option<(Box<IpamState>, Box<IpamState>)> {
    let (first, second) = match &state.phase {
        IpamPhase::Electing(candidacies) => {
            let (first, second) = halve_map(candidacies)?;
            (IpamPhase::Electing(first), IpamPhase::Electing(second))
        }
        IpamPhase::Founded(founded) => {
            let (first, second) = halve_map(&founded.removals)?;
            let first = UniverseState { removals: first, ..(**founded).clone() };
            let second = UniverseState { removals: second, ..(**founded).clone() };
            (IpamPhase::Founded(Box::new(first)), IpamPhase::Founded(Box::new(second)))
        }
        IpamPhase::Checkpointed(whole) => {
            let (first, second) = halve_map(&whole.opinions)?;
            let first = CheckpointState { opinions: first, ..(**whole).clone() };
            let second = CheckpointState { opinions: second, ..(**whole).clone() };
            (IpamPhase::Checkpointed(Box::new(first)), IpamPhase::Checkpointed(Box::new(second)))
        }
    };

    let first = IpamState { range: state.range, phase: first };
    let second = IpamState { range: state.range, phase: second };
    Some((Box::new(first), Box::new(second)))
}

fn halve_map<K: Ord + Copy, V: Clone>(items: &BTreeMap<K, V>) -> Option<(BTreeMap<K, V>, BTreeMap<K, V>)> {
    if items.len() < 2 {
        return None;
    }
    let middle = items.keys().nth(items.len() / 2)?;
    let mut first = items.clone();
    let second = first.split_off(middle);
    Some((first, second))
}
