//! The ways in which settings can contradict each other.

use std::fmt;
use std::num::NonZeroU16;

use weave_proto::Cidr;
use weave_proto::local::migration::OldNetwork;

/// Settings that cannot be combined. The text says which option to change.
#[derive(Debug, thiserror::Error)]
pub enum Conflict {
    #[error("give {0} or {1}, not both: each decides who can join the mesh")]
    TwoAdmissions(Admission, Admission),
    #[error("give --locked (or WEAVE_LOCKED) or {option}, not both: each decides who can join the mesh")]
    CannotLock { option: &'static str },
    #[error("remove {0}: with --kubernetes, peers and secret come from the cluster")]
    AdmissionInKubernetes(Admission),
    #[error("remove --policy-dir: with --kubernetes, the policies come from the cluster")]
    PolicyDirInKubernetes,
    #[error("remove --no-policies: with --kubernetes, use --expect-npc=false")]
    NoPoliciesInKubernetes,
    #[error("--ipv6-only (or WEAVE_IPV6_ONLY) needs --ipv6-prefix (or WEAVE_IPV6_PREFIX)")]
    Ipv6OnlyWithoutPrefix,
    #[error("choose another --port: packets of pods use {0}")]
    VxlanPort(NonZeroU16),
    #[error(
        "the range {range} overlaps that of {old}: choose another with --ipalloc-range (or IPALLOC_RANGE)"
    )]
    RangeOfOldNetwork { range: Cidr, old: OldNetwork },
    #[error("remove --ipv6-only: pods need IPv4 to reach those of {0}")]
    Ipv6OnlyInMigration(OldNetwork),
    #[error("add --second-names (or WEAVE_SECOND_NAMES): Weave Net has the usual names and ports")]
    NamesOfWeaveNet,
    #[error("--encrypt needs a secret: remove --open-to-anyone")]
    EncryptionWithoutSecret,
    #[error("encryption is on, but --methods allows only fastdp, which cannot encrypt: add sleeve")]
    NoEncryptedTransport,
    #[error("no method is left to carry packets: change --methods or remove --no-fastdp")]
    NoTransport,
}

/// An option that decides who can join the mesh.
#[derive(Debug, Clone, Copy)]
pub enum Admission {
    Token,
    TokenFile,
    Password,
    SecretFile,
    OpenToAnyone,
}

impl fmt::Display for Admission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Token => "--token (or WEAVE_TOKEN)",
            Self::TokenFile => "--token-file",
            Self::Password => "--password (or WEAVE_PASSWORD)",
            Self::SecretFile => "--secret-file",
            Self::OpenToAnyone => "--open-to-anyone",
        })
    }
}
