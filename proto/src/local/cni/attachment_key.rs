//! The key of an attachment, and the interface name and MAC addresses that follow from it.
//!
//! The results never change. Otherwise an agent would not find the interfaces that an older one has created.

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use crate::Names;
use crate::hash::{fnv1a, mix};
use crate::name::{local_unicast, mac_from_text};

/// The longest key that is its own label, in bytes. A label must fit into a file name and an interface alias.
const MAX_LABEL_LEN: usize = 150;

/// The bits of the hash in the name of a host interface: the seven hexadecimal digits that fit behind the
/// prefix.
const INTERFACE_HASH_BITS: u32 = 28;

// Salts that make the hashes of one key independent. Their values are arbitrary, but above 255:
// `AttachmentKey::host_interface` uses its `attempt` as the salt.
const POD_MAC_SALT: u64 = 0x706f_6400;
const HOST_MAC_SALT: u64 = 0x686f_7374;
const LABEL_SALT: u64 = u64::MAX;

/// Identifies one interface of one container, which has one address. Reserved container ids start with
/// `weave:`, such as `weave:expose` for the node's own address. A CNI container id cannot contain a colon.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AttachmentKey {
    /// The container id (CNI_CONTAINERID).
    pub container: String,
    /// The interface's name in the container (CNI_IFNAME).
    pub interface: String,
}

impl AttachmentKey {
    /// Returns the key of the node's own address on the bridge.
    pub fn expose() -> Self {
        Self { container: "weave:expose".to_owned(), interface: "weave".to_owned() }
    }

    /// Returns the key of an extra address of the node (`weave expose ADDRESS`).
    pub fn extra(address: IpAddr) -> Self {
        Self { interface: format!("weave-{address}"), ..Self::expose() }
    }

    /// Returns whether the address belongs to the agent, not to a container.
    pub fn is_reserved(&self) -> bool {
        self.container.starts_with("weave:")
    }

    /// Returns `CONTAINER/INTERFACE`, or a digest if that is too long for an interface alias or a file name.
    /// [`PendingDel::file_name`](super::PendingDel::file_name) replaces the slash.
    pub fn label(&self) -> String {
        let plain = self.to_string();
        if plain.len() <= MAX_LABEL_LEN {
            plain
        } else {
            format!("digest:{:016x}", self.salted_hash(LABEL_SALT))
        }
    }

    /// Returns the name of the host interface: the node's end of the veth pair. It is 15 bytes long, the
    /// kernel's limit. The same key and `attempt` always give the same name. If another attachment has that
    /// name, try the next `attempt`.
    pub fn host_interface(&self, names: &Names, attempt: u8) -> String {
        let suffix = self.salted_hash(u64::from(attempt)) >> (u64::BITS - INTERFACE_HASH_BITS);
        format!("{}{suffix:07x}", names.host_interface_prefix)
    }

    /// Returns the MAC address of the pod's interface. It is always the same, locally administered and
    /// unicast.
    pub fn pod_mac(&self) -> [u8; 6] {
        self.mac(POD_MAC_SALT)
    }

    /// Returns whether the text `mac` is [`Self::pod_mac`]. That is the only MAC address that a runtime may
    /// request, and `podman network reload` does request it.
    pub fn is_pod_mac(&self, mac: &str) -> bool {
        mac_from_text(mac) == Some(self.pod_mac())
    }

    /// Returns the MAC address of the host interface. It is always the same, locally administered and
    /// unicast.
    pub fn host_mac(&self) -> [u8; 6] {
        self.mac(HOST_MAC_SALT)
    }

    fn mac(&self, salt: u64) -> [u8; 6] {
        let [a, b, c, d, e, f, ..] = self.salted_hash(salt).to_be_bytes();
        local_unicast([a, b, c, d, e, f])
    }

    /// FNV-1a over both names and a separator that neither can contain, then the finalizer of splitmix64,
    /// because FNV's high bits are weak for short inputs. The digest is not cryptographic.
    fn salted_hash(&self, salt: u64) -> u64 {
        let bytes = self.container.bytes().chain([b'/']).chain(self.interface.bytes());
        mix(fnv1a(bytes.chain(salt.to_be_bytes())))
    }
}

impl fmt::Display for AttachmentKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.container, self.interface)
    }
}
