//! Opens the TCP port for links (`--tcp-port`).

use std::io;
use std::net::{Ipv6Addr, SocketAddr};

use rustix::net::SocketType;
use tokio::net::TcpListener;
use weave_settings::Settings;

/// Number of connections that wait until the agent accepts them.
const BACKLOG: i32 = 256;

/// Returns the listener, if the settings ask for one. If the port cannot be opened, removes it from the settings and adds a warning.
/// That is no error, because all nodes of a DaemonSet have the same option, and another program may use the port on some.
pub(super) fn listen(settings: &mut Settings) -> Option<TcpListener> {
    let port = settings.tcp.tcp_port?;
    let address =
        SocketAddr::new(settings.mesh.host.unwrap_or_else(|| Ipv6Addr::UNSPECIFIED.into()), port.get());
    match open(address) {
        Ok(listener) => {
            tracing::info!("Listening for peers on TCP {address}");
            Some(listener)
        }
        Err(error) => {
            let warning = format!(
                "nodes without UDP cannot join through this one, because TCP port {port} cannot be opened: {error}; choose a free \
                 --tcp-port, and give the agent the capability NET_BIND_SERVICE for one below 1024"
            );
            tracing::warn!("{warning}");
            settings.notes.push(warning);
            settings.tcp.tcp_port = None;
            None
        }
    }
}

fn open(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = weave_base::listen::open(address, SocketType::STREAM)?;
    rustix::net::listen(&socket, BACKLOG)?;
    TcpListener::from_std(socket.into())
}
