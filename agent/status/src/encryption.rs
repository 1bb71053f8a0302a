//! Says which packets of the mesh are encrypted.

use weave_proto::local::status::{DataEncryption, MethodStatus, PlaintextPeers, RouterStatus};
use weave_proto::text::abridged;
use weave_settings::table::ENCRYPT;

/// The most trusted peers that the summary names.
const MAX_NAMED: usize = 5;

/// Returns the line `Encryption` of the summary. Its first word is the setting of this node, which scripts
/// read.
pub fn summary(router: &RouterStatus) -> String {
    let plaintext = router.plaintext_peers.as_ref();
    if router.encryption.data == DataEncryption::Disabled {
        let exception = if plaintext.is_some() { ", except to and from nodes that encrypt" } else { "" };
        return format!("disabled (packets of pods travel unencrypted{exception})");
    }

    let is_trusted =
        |method: &MethodStatus| !method.encryption_required && !method.encrypted && method.mtu.is_some();
    let trusted: Vec<_> =
        router.peers.iter().filter(|peer| peer.method.as_ref().is_some_and(is_trusted)).collect();

    let mut exceptions = String::new();
    if !trusted.is_empty() {
        let names = abridged(trusted.iter().map(|peer| peer.nickname.to_string()), MAX_NAMED);
        exceptions += &format!(", except to and from the trusted peers {names}");
    }
    if let Some(peers) = plaintext.filter(|peers| peers.has_pair()) {
        exceptions += &format!(", but not those between {peers}");
    }
    format!("enabled (packets of this node's pods travel encrypted{exceptions})")
}

/// Returns a warning if some pair of these peers does not encrypt.
pub fn warning(peers: &PlaintextPeers, is_locked: bool) -> Option<String> {
    if !peers.has_pair() {
        return None;
    }
    let remedy = remedy(is_locked);
    Some(format!("packets between {peers} can travel unencrypted, although other nodes encrypt: {remedy}"))
}

pub fn remedy(is_locked: bool) -> String {
    ENCRYPT.advice_for_all("true", is_locked)
}
