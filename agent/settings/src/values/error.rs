//! The reasons why a text is not the value of an option.

use std::num::NonZeroU16;

use weave_dns::InvalidDomain;
use weave_policy::Protocol;
use weave_proto::ipv6::Ipv6PrefixError;
use weave_proto::ports::DEFAULT_PORT;
use weave_proto::{CidrError, Nickname};
use weave_topology::TargetError;

use super::limits::{MAX_MULTICAST_RATE, Mtu, Networks};

/// How the operator changes the setting `temporary`, for which `weave set` takes no value.
pub(crate) const TEMPORARY_ADVICE: &str = "use `weave invite --temporary`, or temporary= to keep all nodes";

/// Why a value is refused. The text says what to write instead, and the caller names the option.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    #[error("write true or false")]
    Switch,
    #[error("write true, false or auto")]
    Encrypt,
    #[error("write auto or never")]
    AutoOrNever,
    #[error("write a number from {} to {}, or 0 to derive it", Mtu::MIN, Mtu::MAX_JUMBO)]
    Mtu,
    #[error("write a number of connections, or 0 for no limit")]
    ConnLimit,
    #[error("write a number from 1 to {MAX_MULTICAST_RATE}")]
    MulticastRate,
    #[error("write a path")]
    EmptyPath,
    #[error("write the path of a unix socket, such as unix:///var/run/docker.sock")]
    SocketPath,

    #[error(transparent)]
    Cidr(CidrError),
    #[error("{item:?}: {error}")]
    CidrInList { item: String, error: CidrError },
    #[error("write at most {} networks", Networks::MAX)]
    TooManyNetworks,
    #[error("the range has IPv4 addresses only, such as 10.32.0.0/12: --ipv6-prefix adds IPv6")]
    Ipv6Range,
    #[error("the range must be between a /8 and a /29")]
    RangeSize,
    #[error("these addresses are reserved: use private ones, such as 10.32.0.0/12")]
    ReservedRange,
    #[error("hosts do not accept addresses from 240.0.0.0 on: use private ones")]
    ClassERange,
    #[error(transparent)]
    Ipv6Prefix(Ipv6PrefixError),
    #[error(transparent)]
    Domain(InvalidDomain),
    #[error("this is a {0} port: write a number from 1 to 65535")]
    Port(Protocol),
    #[error("write a number from 1 to 65535, then /TCP, /UDP or /SCTP if needed")]
    PortWithProtocol,
    #[error("{}, or off", Self::Port(*.0))]
    PortOrOff(Protocol),
    #[error("packets of pods use UDP {0}: choose another port, such as {DEFAULT_PORT}")]
    DataPort(NonZeroU16),

    #[error(transparent)]
    Peer(TargetError),
    #[error("a join token is not a peer")]
    TokenAsPeer,
    #[error("write {authority} for the peer's UDP port, or tcp://{authority} for its --tcp-port")]
    PeerScheme { authority: String },
    #[error("a nickname has 1 to {} printable characters", Nickname::MAX_LEN)]
    Nickname,
    #[error("a machine id is not empty")]
    EmptyMachineId,
    #[error("{TEMPORARY_ADVICE}")]
    Temporary,
    #[error("write peer names with commas between them, or {}", .keywords.join(" or "))]
    Members { keywords: &'static [&'static str] },
    #[error("write peer names or IDs of invitations with commas between them, or {}", .keywords.join(" or "))]
    MembersOrInvitations { keywords: &'static [&'static str] },
}
