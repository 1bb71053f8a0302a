//! Derives from the configuration which features this peer advertises, and whether it begins with TCP.

use std::collections::BTreeSet;

use weave_paths::{EncryptionMode, Method, Path};
use weave_proto::peer::Features;

use crate::Config;

/// Returns whether the last run seems to have dialled TCP. That is not stored, but a link by TCP carries only
/// the method `quic`, and the paths are stored.
pub(super) fn has_needed_tcp(config: &Config) -> bool {
    let by_quic = config.paths.iter().filter(|saved| saved.path == Some(Path::direct(Method::Quic)));
    let reached_by_quic: BTreeSet<_> = by_quic.map(|saved| saved.peer).collect();

    // If the other peer has `USES_TCP`, then it has dialled the link, not this one.
    let mut not_dialling = config.topology.known.iter().filter(|peer| !peer.features.has(Features::USES_TCP));
    not_dialling.any(|peer| reached_by_quic.contains(&peer.name))
}

/// Returns the features of the data plane, and those that follow from the configuration.
pub(super) fn advertised(config: &Config) -> Features {
    let mut features = config.topology.features.with(Features::REQUIRED);
    if config.members.is_enabled {
        features = features.with(Features::MEMBERS);
    }
    match config.encryption.mode {
        EncryptionMode::Never => {}
        EncryptionMode::Auto => features = features.with(Features::AUTO_ENCRYPT),
        EncryptionMode::Always => features = features.with(Features::ENCRYPT),
    }
    // A sparse peer has only a few links in a large mesh. So it must reach the others without a link, must be
    // allowed to choose whom it dials, and must have a limit on its links.
    if works_without_link(config) && config.topology.discovery && config.topology.conn_limit.is_some() {
        features = features.with(Features::SPARSE);
    }
    features
}

/// Returns whether this node can exchange packets with a peer with which it has no link.
fn works_without_link(config: &Config) -> bool {
    let features = config.topology.features;
    // With trusted subnets, no peer can predict this node's terms. Only a link carries that message.
    let is_predictable = config.encryption.trusted.is_empty();
    match config.encryption.mode {
        EncryptionMode::Never => features.has(Features::FASTDP),
        EncryptionMode::Auto => features.has(Features::FASTDP) && is_predictable,
        EncryptionMode::Always => features.has(Features::SLEEVE) && is_predictable,
    }
}
