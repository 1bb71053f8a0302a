//! Validates what the types of a decoded message cannot express: the lengths of its lists, and the syntax of
//! its names and paths. [`decode`](super::decode) calls this for every received message.

use super::{DecodeError, Kind};
use crate::peer::checkpoint::{Base, Checkpoint, CheckpointState, MAX_ENTRIES, MAX_EVIDENCE, MAX_SIGNATURES};
use crate::peer::directory::Content;
use crate::peer::ipam::{IpamPhase, MAX_ACKNOWLEDGEMENTS, MAX_DONATIONS, MAX_VOTERS, Removal, UniverseState};
use crate::peer::member_exchange::{MAX_OFFERED_LISTS, MembersMessage};
use crate::peer::pods::{MAX_PODS, MAX_RECEIVERS};
use crate::peer::query::{MAX_ANSWER, MAX_PART, MAX_QUERY};
use crate::peer::topology::{MAX_ADVERTISED_LINKS, MAX_ADVERTISEMENTS};
use crate::peer::tunnel::{MAX_FLIGHT, MAX_ROUTED_BODY, MAX_SUITES};
use crate::peer::{
    Advertisement, DirectoryMessage, HandshakeStep, IpamState, IpamUnicast, MeshHandshake, Message,
    PodAddress, PodAnnouncement, QueryStep, SpaceMessage,
};

/// Returns an error if a list of the message is longer than its maximum, or if a pod's name, a listing or a
/// policy bundle is invalid.
pub(super) fn validate(message: &Message) -> Result<(), DecodeError> {
    match message {
        Message::Topology(advertisements) => check_advertisements(advertisements),
        Message::Ipam(state) => check_state(Kind::Ipam, state),
        Message::Directed(IpamUnicast { body: SpaceMessage::Granted { state, .. }, .. }) => {
            check_state(Kind::Directed, state)
        }
        Message::Donations(donations) => {
            at_most(Kind::Donations, "donations", donations.len(), MAX_DONATIONS)
        }
        Message::Offer(offer) => at_most(Kind::Offer, "suites", offer.suites.len(), MAX_SUITES),
        Message::Routed(routed) => at_most(Kind::Routed, "bytes of body", routed.body.len(), MAX_ROUTED_BODY),
        Message::Handshake(MeshHandshake { step: HandshakeStep::Flight { tls, .. }, .. }) => {
            at_most(Kind::Handshake, "bytes of TLS", tls.len(), MAX_FLIGHT)
        }
        Message::PodAddresses(announcement) => check_pods(announcement),
        Message::Query(query) => check_query(&query.body.step),
        Message::Directory(message) => check_listing(Kind::Directory, message),
        Message::Labels(message) => check_listing(Kind::Labels, message),
        Message::Containers(message) => check_listing(Kind::Containers, message),
        Message::Settings(message) => check_listing(Kind::Settings, message),
        Message::Exits(message) => check_listing(Kind::Exits, message),
        Message::Members(MembersMessage::Inventory(inventory)) => {
            at_most(Kind::Members, "lists", inventory.lists.len(), MAX_OFFERED_LISTS)
        }
        Message::Members(MembersMessage::Policies(bundle)) if !bundle.is_valid() => {
            let reason = "its policies exceed a limit, or have an invalid path".to_owned();
            Err(DecodeError::Malformed { kind: Kind::Members, reason })
        }
        // Only the maximum payload of their kind limits the remaining messages.
        Message::Handshake(_)
        | Message::Terms(_)
        | Message::Introduction(_)
        | Message::Reachability(_)
        | Message::RosterCheck(_)
        | Message::Members(_)
        | Message::Admission(_)
        | Message::VxlanSource(_)
        | Message::Directed(_)
        | Message::Hello(_)
        | Message::Refusal(_)
        | Message::Digest(_)
        | Message::News(_)
        | Message::Summary(_)
        | Message::AdvertisementRequest(_) => Ok(()),
    }
}

fn check_advertisements(advertisements: &[Advertisement]) -> Result<(), DecodeError> {
    at_most(Kind::Topology, "advertisements", advertisements.len(), MAX_ADVERTISEMENTS)?;
    let links = advertisements.iter().map(|advertisement| advertisement.links.len()).max().unwrap_or(0);
    at_most(Kind::Topology, "links of one peer", links, MAX_ADVERTISED_LINKS)
}

fn check_listing(kind: Kind, message: &DirectoryMessage<impl Content>) -> Result<(), DecodeError> {
    let is_valid = match message {
        DirectoryMessage::Listing(listing) => listing.entries.is_valid(),
        DirectoryMessage::Changes(changes) => changes.listing.entries.added.is_valid(),
        DirectoryMessage::News(_)
        | DirectoryMessage::Request(_)
        | DirectoryMessage::Summary(_)
        | DirectoryMessage::ChangesRequest(_) => true,
    };
    if !is_valid {
        return Err(DecodeError::Malformed {
            kind,
            reason: "a listing has invalid or too many entries".to_owned(),
        });
    }
    Ok(())
}

fn check_pods(announcement: &PodAnnouncement) -> Result<(), DecodeError> {
    let kind = Kind::PodAddresses;
    at_most(kind, "receivers", announcement.dst.len(), MAX_RECEIVERS)?;
    at_most(kind, "pods", announcement.pods.len(), MAX_PODS)?;
    if announcement.pods.iter().all(PodAddress::has_valid_names) {
        Ok(())
    } else {
        Err(DecodeError::Malformed { kind, reason: "a pod has an invalid name".to_owned() })
    }
}

fn check_query(step: &QueryStep) -> Result<(), DecodeError> {
    let kind = Kind::Query;
    match step {
        QueryStep::Ask(text) => at_most(kind, "bytes of the query", text.len(), MAX_QUERY),
        QueryStep::Failed(text) => at_most(kind, "bytes of the failure", text.len(), MAX_PART),
        QueryStep::Part { total, bytes, .. } => {
            at_most(kind, "bytes of the answer", *total as usize, MAX_ANSWER)?;
            at_most(kind, "bytes of a part", bytes.len(), MAX_PART)
        }
        QueryStep::Fetch(_) | QueryStep::End | QueryStep::Accepted => Ok(()),
    }
}

fn check_state(kind: Kind, state: &IpamState) -> Result<(), DecodeError> {
    match &state.phase {
        IpamPhase::Electing(candidacies) => at_most(kind, "candidacies", candidacies.len(), MAX_VOTERS),
        IpamPhase::Founded(founded) => check_universe(kind, founded),
        IpamPhase::Checkpointed(state) => check_checkpointed_phase(kind, state),
    }
}

fn check_universe(kind: Kind, founded: &UniverseState) -> Result<(), DecodeError> {
    at_most(kind, "donations", founded.donations.len(), MAX_DONATIONS)?;
    // The number of removals is limited only by the length of a frame.
    let signatures = founded.removals.values().map(acknowledgement_count).max().unwrap_or(0);
    at_most(kind, "signatures of one removal", signatures, MAX_ACKNOWLEDGEMENTS)
}

fn acknowledgement_count(removal: &Removal) -> usize {
    match removal {
        Removal::Decided(decision) => decision.acknowledged.len(),
        // Only a decision is acknowledged.
        Removal::Pending(_) => 0,
    }
}

fn check_checkpointed_phase(kind: Kind, state: &CheckpointState) -> Result<(), DecodeError> {
    check_universe(kind, &state.universe)?;
    match &state.base {
        Base::FirstSplit => {}
        Base::Imported(entries) => at_most(kind, "entries of a ring", entries.len(), MAX_ENTRIES)?,
        Base::Checkpoint(signed) => {
            check_checkpoint(kind, &signed.checkpoint)?;
            at_most(kind, "signatures of a checkpoint", signed.signatures.len(), MAX_SIGNATURES)?;
            at_most(kind, "donations as evidence", signed.evidence.len(), MAX_EVIDENCE)?;
        }
    }

    for opinion in state.opinions.values() {
        at_most(kind, "requested removals", opinion.stance.removes.len(), MAX_ENTRIES)?;
        if let Some(accepted) = &opinion.stance.vote.accepted {
            check_checkpoint(kind, &accepted.value)?;
        }
    }
    Ok(())
}

fn check_checkpoint(kind: Kind, checkpoint: &Checkpoint) -> Result<(), DecodeError> {
    let Checkpoint { owners, entries, removed, .. } = checkpoint;
    let longest = owners.len().max(entries.len()).max(removed.len());
    at_most(kind, "entries of a checkpoint", longest, MAX_ENTRIES)
}

const fn at_most(kind: Kind, what: &'static str, count: usize, max: usize) -> Result<(), DecodeError> {
    if count > max { Err(DecodeError::TooMany { kind, what, count, max }) } else { Ok(()) }
}
