//! Sends records and announcements of pods together with their seals, and makes the texts that the seals sign.

use std::net::SocketAddr;

use serde::Serialize;

use super::{DecodeError, EncodeError, Kind, append, config, encode_frame, frame, limits, whole};
use crate::PeerUid;
use crate::peer::directory::Entries;
use crate::peer::{Message, PeerRecord, PodAddress, PodAnnouncement, RecordDigest, WireVersion};

/// The number of a frame with records and their seals.
pub(super) const RECORDS: u16 = 19;

/// The number of a frame with an announcement and its seal.
pub(super) const PODS: u16 = 20;

/// Returns the text that the seal of a record signs.
#[must_use]
pub fn record_text(record: &PeerRecord, local: Option<SocketAddr>) -> Vec<u8> {
    text("weave record", &(record, local))
}

/// Returns the text that the seal of an announcement signs.
#[must_use]
pub fn pods_text(pods: &[PodAddress], number: (PeerUid, u64)) -> Vec<u8> {
    text("weave pods", &(pods, number))
}

/// Returns the text that the signature of a listing signs.
#[must_use]
pub fn listing_text(version: RecordDigest, entries: &Entries) -> Vec<u8> {
    text("weave listing", &(version, entries))
}

fn text(purpose: &str, content: &impl Serialize) -> Vec<u8> {
    // Encoding into memory fails only for types that these are not.
    [purpose.as_bytes(), &bincode::serde::encode_to_vec(content, config()).unwrap_or_default()].concat()
}

/// Encodes `message` as one frame, with its seals if it has any.
pub(super) fn encode_sealed(message: &Message, version: WireVersion) -> Result<Vec<u8>, EncodeError> {
    if let Message::Topology(records) = message
        && records.iter().any(|record| record.seal.is_some())
    {
        let sealed: Vec<_> = records.iter().map(|record| (record, record.seal)).collect();
        frame(Kind::Topology, RECORDS, |frame| append(frame, Kind::Topology, &sealed))
    } else if let Message::PodAddresses(pods @ PodAnnouncement { seal: Some(seal), .. }) = message {
        frame(Kind::PodAddresses, PODS, |frame| append(frame, Kind::PodAddresses, &(pods, seal)))
    } else {
        encode_frame(message, version)
    }
}

/// Decodes the payload of a frame with the number [`RECORDS`] or [`PODS`].
pub(super) fn decode_sealed(kind: Kind, payload: &[u8]) -> Result<Message, DecodeError> {
    let message = if kind == Kind::Topology {
        let mut records = Vec::new();
        for (record, seal) in whole::<Vec<(PeerRecord, _)>>(kind, payload)? {
            records.push(PeerRecord { seal, ..record });
        }
        Message::Topology(records)
    } else {
        let (pods, seal) = whole::<(PodAnnouncement, _)>(kind, payload)?;
        Message::PodAddresses(PodAnnouncement { seal: Some(seal), ..pods })
    };
    limits::check_counts(&message)?;
    Ok(message)
}
