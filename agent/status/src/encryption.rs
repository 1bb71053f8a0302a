//! Says which packets of the mesh are encrypted.

use weave_proto::local::status::{DataEncryption, PeerStatus, PlaintextPeers, RouterStatus};
use weave_proto::text::abridged;
use weave_settings::table::ENCRYPT;

/// The most peers that the summary names.
const MAX_NAMED: usize = 5;

/// Returns the line `Encryption` of the summary. Its first word is the setting of this node, which scripts
/// read.
pub fn summary(router: &RouterStatus) -> String {
    let plaintext = router.plaintext_peers.as_ref();
    if router.encryption.auto {
        return match names_of(router, is_encrypted) {
            Some(names) => format!("auto (packets of pods travel encrypted only to and from {names})"),
            None => "auto (no path is encrypted; one across the internet would be)".to_owned(),
        };
    }
    if router.encryption.data == DataEncryption::Disabled {
        // The status lists the peers without encryption only if some other node encrypts all its paths.
        let has_exception = plaintext.is_some() || router.peers.iter().any(is_encrypted);
        let exception = if has_exception { ", except to and from nodes that encrypt" } else { "" };
        return format!("disabled (packets of pods travel unencrypted{exception})");
    }

    let mut exceptions = String::new();
    if let Some(names) = names_of(router, is_trusted) {
        exceptions += &format!(", except to and from the trusted peers {names}");
    }
    if let Some(peers) = plaintext.filter(|peers| peers.has_pair()) {
        exceptions += &format!(", but not those between {peers}");
    }
    format!("enabled (packets of this node's pods travel encrypted{exceptions})")
}

/// Names the first peers that match. `None` if none does.
fn names_of(router: &RouterStatus, matches: fn(&PeerStatus) -> bool) -> Option<String> {
    let peers: Vec<_> = router.peers.iter().filter(|peer| matches(peer)).collect();
    if peers.is_empty() {
        return None;
    }
    Some(abridged(peers.iter().map(|peer| peer.nickname.to_string()), MAX_NAMED))
}

fn is_encrypted(peer: &PeerStatus) -> bool {
    peer.method.as_ref().is_some_and(|method| method.encrypted)
}

/// Returns whether packets to a peer travel unencrypted because it is in a trusted subnet.
fn is_trusted(peer: &PeerStatus) -> bool {
    let Some(method) = &peer.method else { return false };
    // Only a path that carries packets has an MTU.
    let is_in_use = method.mtu.is_some();
    is_in_use && !method.encrypted && !method.encryption_required
}

/// Returns a warning if some pair of these peers does not encrypt.
pub fn warning(peers: &PlaintextPeers, is_locked: bool) -> Option<String> {
    if !peers.has_pair() {
        return None;
    }
    let remedy = remedy(is_locked);
    Some(format!("packets between {peers} can travel unencrypted, although other nodes encrypt: {remedy}"))
}

/// Says how to turn encryption on for all nodes. In a locked mesh, one command does that.
pub fn remedy(is_locked: bool) -> String {
    ENCRYPT.advice_for_all("true", is_locked)
}
