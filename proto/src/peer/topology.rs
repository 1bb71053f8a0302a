//! Advertisements: what each peer publishes about itself. The other peers forward them.
//!
//! An *incarnation* is one run of a peer's agent, numbered by its `uid`. Advertisements are ordered by
//! incarnation, then by version.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::AdvertisementSignature;
use crate::hash::fnv1a;
use crate::{Nickname, PeerKey, PeerName, PeerUid};

/// The most advertisements in one message. More are sent in several.
pub const MAX_ADVERTISEMENTS: usize = 256;
/// The most links in an advertisement.
pub const MAX_ADVERTISED_LINKS: usize = 1024;

/// Counts the changes of an advertisement or a listing in one incarnation of its peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct GossipVersion(pub u64);

/// A peer's flags: the transports and messages that it supports, some settings, and how it can be reached.
///
/// Both a [`Hello`](super::Hello) and an [`Advertisement`] carry them. Unknown bits are kept. Bit 10 is
/// unused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct Features(pub u32);

impl Features {
    /// VXLAN in the kernel, UDP port 6784.
    pub const FASTDP: Self = Self(1 << 0);
    /// Encrypted records on UDP port 6785.
    pub const SLEEVE: Self = Self(1 << 1);
    /// Encrypted records in datagrams of a separate QUIC connection, UDP port 6783.
    pub const QUIC: Self = Self(1 << 2);
    /// Relays encrypted records between two other peers.
    pub const RELAY: Self = Self(1 << 3);
    /// Requires encryption of all packets to and from its pods, except for peers that received other
    /// [`EncryptionTerms`](super::EncryptionTerms).
    pub const ENCRYPT: Self = Self(1 << 4);
    /// Answers queries ([`query`](super::query)).
    pub const QUERIES: Self = Self(1 << 5);
    /// Reads checkpoints of the ring ([`checkpoint`](super::checkpoint)).
    pub const CHECKPOINTS: Self = Self(1 << 6);
    /// Reads [`News`](super::Message::News), [`Summary`](super::Summary),
    /// [`Donations`](super::Message::Donations), signatures, and differences of the allocator's state.
    pub const NEWS: Self = Self(1 << 7);
    /// In a [large mesh](super::is_large_mesh), two peers with this flag need no link while packets pass
    /// directly between them. That is by [`Self::SLEEVE`] if either requires encryption, and otherwise by
    /// [`Self::FASTDP`]. Together with [`Self::ENCRYPT`] or [`Self::AUTO_ENCRYPT`], the flag also means that the
    /// peer has no trusted subnets.
    pub const SPARSE: Self = Self(1 << 8);
    /// Keeps the [`directory`](super::directory), and passes it on.
    pub const DIRECTORY: Self = Self(1 << 9);
    /// Has an IPv6 prefix for pods.
    pub const IPV6: Self = Self(1 << 11);
    /// Keeps the directory of [`labels`](super::labels), and passes it on.
    pub const LABELS: Self = Self(1 << 12);
    /// Is a machine outside the Kubernetes cluster whose mesh it has joined. It never votes on checkpoints.
    pub const OUTSIDE: Self = Self(1 << 13);
    /// Takes part in an [`Introduction`](super::Introduction), and ignores the empty datagrams of other
    /// peers.
    pub const INTRODUCTIONS: Self = Self(1 << 14);
    /// A neighbour sees the peer at another address than the one that it sends from. Only advertisements have
    /// this bit.
    pub const BEHIND_NAT: Self = Self(1 << 15);
    /// The peer has dialled one of its links by TCP. Only advertisements have this bit.
    pub const USES_TCP: Self = Self(1 << 16);
    // Bit 17 is retired, and must not be reused.
    /// Serves the names of containers in [`DEFAULT_DOMAIN`](super::settings::DEFAULT_DOMAIN).
    pub const DEFAULT_DOMAIN: Self = Self(1 << 18);
    /// Keeps a link across NAT or over TCP although it carries no packet for half a minute.
    pub const QUIET: Self = Self(1 << 19);
    /// Keeps and enforces the list of [`members`](super::members), and passes it on.
    pub const MEMBERS: Self = Self(1 << 20);
    /// A neighbour in another subnet sees the peer at its own address, but cannot dial it. Only
    /// advertisements have this bit.
    pub const BEHIND_FIREWALL: Self = Self(1 << 21);
    /// Applies [`routes`](crate::routes) to its containers, and can be an exit node.
    pub const ROUTES: Self = Self(1 << 22);
    /// Has encrypted tunnels, and negotiates their keys with a neighbour by a
    /// [`MeshHandshake`](super::MeshHandshake) on their link.
    pub const RENEWAL: Self = Self(1 << 23);
    /// Requires encryption with peers that it sees at a public address, and sends
    /// [`EncryptionTerms`](super::EncryptionTerms) to each neighbour. Its own subnets are exempt, except as
    /// [`Self::SHARED_SUBNETS`] says.
    pub const AUTO_ENCRYPT: Self = Self(1 << 24);
    /// Lists the [`networks`](crate::networks) of all its containers, and separates them.
    pub const NETWORKS: Self = Self(1 << 25);
    /// Assumes that strangers share its public IPv4 subnets. Between two peers with this flag,
    /// [`Self::AUTO_ENCRYPT`] exempts no such subnet. Both need it, because a peer without a link must predict
    /// the other's decision, and loses its packets if it is wrong.
    pub const SHARED_SUBNETS: Self = Self(1 << 26);
    /// Keeps the directory of [`containers`](super::containers), and passes it on.
    pub const RECORDS: Self = Self(1 << 27);

    /// What every agent has, and sends. Peers refuse a [`Hello`](super::Hello) without these features. Only
    /// that check may test them, because a stored peer keeps the features of its last advertisement.
    pub const REQUIRED: Self = Self::CHECKPOINTS
        .with(Self::NEWS)
        .with(Self::DIRECTORY)
        .with(Self::QUERIES)
        .with(Self::LABELS)
        .with(Self::INTRODUCTIONS)
        .with(Self::QUIET)
        .with(Self::ROUTES);

    /// Returns the union of both sets.
    #[must_use]
    pub const fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns the intersection of both sets.
    #[must_use]
    pub const fn common(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// Returns whether the set contains all of `other`.
    pub const fn has(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }
}

/// The description of a peer. Only the peer itself creates new versions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Advertisement {
    /// The short name.
    pub name: PeerName,
    /// The public key, whose hash is the name.
    pub key: PeerKey,
    /// The incarnation.
    pub uid: PeerUid,
    /// The version within the incarnation.
    pub version: GossipVersion,
    /// The host name.
    pub nickname: Nickname,
    /// The node's own address in the overlay (the bridge's), once it has one.
    pub overlay: Option<IpAddr>,
    /// Number of addresses that it could give away, roughly. It is only a hint.
    pub free: u64,
    /// What it supports, and how it can be reached.
    pub features: Features,
    /// Its established links, ordered by name. At most [`MAX_ADVERTISED_LINKS`].
    pub links: Vec<AdvertisedLink>,
    /// The peer's signature. Without it, the advertisement counts only if the peer itself sends it.
    pub signature: Option<AdvertisementSignature>,
}

impl Advertisement {
    /// Returns the name, the incarnation and the version.
    pub const fn stamp(&self) -> VersionStamp {
        VersionStamp { name: self.name, uid: self.uid, version: self.version }
    }
}

/// A link as one end sees it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AdvertisedLink {
    /// The peer at the other end.
    pub peer: PeerName,
    /// The other end's address. Other peers can connect to it, because a peer connects from its listening
    /// port. The released wire format marks a link over TCP by the port 0: see [`Self::udp_addr`].
    pub addr: SocketAddr,
    /// Whether this end opened the connection.
    pub outbound: bool,
}

impl AdvertisedLink {
    /// Returns the other end's UDP address. `None` if the link uses TCP.
    pub fn udp_addr(&self) -> Option<SocketAddr> {
        if self.addr.port() != 0 { Some(self.addr) } else { None }
    }
}

/// Identifies one version of a peer's advertisement, or of its listing in the directory. Of two stamps with
/// one name, the newer is the greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct VersionStamp {
    /// The peer that has published it.
    pub name: PeerName,
    /// The incarnation.
    pub uid: PeerUid,
    /// The version within the incarnation.
    pub version: GossipVersion,
}

impl VersionStamp {
    /// Returns the 64-bit FNV-1a hash of all fields. Peers compare sums of these hashes in a
    /// [`Summary`](super::Summary), so the function is part of the wire format.
    pub fn hash(&self) -> u64 {
        let uid = self.uid.0.to_le_bytes();
        let version = self.version.0.to_le_bytes();
        fnv1a(self.name.mac().into_iter().chain(uid).chain(version))
    }
}
