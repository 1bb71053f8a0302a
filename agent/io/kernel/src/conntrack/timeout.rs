//! Reads the node's settings for how long the kernel tracks an idle connection.

use std::io;

/// A sysctl with the timeout of the connections in one state.
#[derive(Debug, Clone, Copy)]
pub(super) enum TimeoutSetting {
    TcpEstablished,
    TcpCloseWait,
    Udp,
    /// UDP that both ends use.
    UdpStream,
}

impl TimeoutSetting {
    /// Returns the timeout in seconds.
    pub(super) fn read(self) -> io::Result<u32> {
        let name = match self {
            Self::TcpEstablished => "tcp_timeout_established",
            Self::TcpCloseWait => "tcp_timeout_close_wait",
            Self::Udp => "udp_timeout",
            Self::UdpStream => "udp_timeout_stream",
        };
        let text = std::fs::read_to_string(format!("/proc/sys/net/netfilter/nf_conntrack_{name}"))?;
        text.trim().parse().map_err(io::Error::other)
    }
}
