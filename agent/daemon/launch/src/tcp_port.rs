//! Opens the TCP port for links (`--tcp-port`).

use std::net::{Ipv6Addr, SocketAddr};
use std::num::NonZeroU16;
use std::{fmt, io};

use rustix::net::SocketType;
use tokio::net::TcpListener;
use weave_settings::Settings;
use weave_settings::table::TCP_PORT;

/// Number of connections that wait until the agent accepts them.
const BACKLOG: i32 = 256;

/// Why the TCP port cannot be opened.
#[derive(Debug)]
pub(super) struct TcpPortError {
    port: NonZeroU16,
    error: io::Error,
    /// How the operator chooses another port on this node.
    advice: String,
}

impl fmt::Display for TcpPortError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { port, error, advice } = self;
        write!(
            f,
            "nodes without UDP cannot join through this one, because TCP port {port} cannot be opened: {error}; \
             a port below 1024 needs the capability NET_BIND_SERVICE; to choose another, {advice}"
        )
    }
}

impl std::error::Error for TcpPortError {}

/// Returns the listener, if the settings ask for one.
///
/// # Errors
/// Returns an error if the port cannot be opened. The agent then runs without it, because all nodes of a
/// DaemonSet have the same option, and another program may use the port on some.
pub(super) fn listen(settings: &Settings) -> Result<Option<TcpListener>, TcpPortError> {
    let Some(port) = settings.network.tcp_port else { return Ok(None) };
    let host = settings.mesh.host.unwrap_or_else(|| Ipv6Addr::UNSPECIFIED.into());
    let address = SocketAddr::new(host, port.get());

    let listener = open(address).map_err(|error| TcpPortError {
        port,
        error,
        advice: TCP_PORT.advice("PORT", settings.is_locked),
    })?;
    tracing::info!("Listening for peers on TCP {address}");
    Ok(Some(listener))
}

fn open(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = weave_os::listen::open(address, SocketType::STREAM)?;
    rustix::net::listen(&socket, BACKLOG)?;
    TcpListener::from_std(socket.into())
}
