//! Checks the ports and sockets that a successor takes over from its predecessor.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use tokio::time::sleep;
use weave_proto::local::{cni, control};
use weave_proto::ports::SLEEVE_PORT;
use weave_settings::sources::HTTP_PORTS;
use weave_settings::{ListenAddress, Settings};

/// Time limit for the end of the former agent's sockets.
const SOCKETS_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between two checks of these sockets. It is short, because no agent runs meanwhile.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

fn http_addresses(settings: &Settings) -> Vec<SocketAddr> {
    let mut addresses = Vec::new();
    for address in [&settings.http.http_addr, &settings.http.metrics_addr] {
        if let ListenAddress::Tcp(address) = address {
            addresses.push(*address);
        }
    }
    addresses
}

/// Writes this agent's HTTP ports to a file, so that a successor knows which ones will become free.
pub(crate) fn save_http_ports(settings: &Settings) {
    if settings.paths.handover {
        let ports = Vec::from_iter(http_addresses(settings).iter().map(|address| address.port().to_string()));
        let path = settings.paths.run_dir.join(HTTP_PORTS);
        if let Err(error) = std::fs::write(&path, ports.join("\n")) {
            // Without the file, the successor only skips a check.
            tracing::warn!(file = %path.display(), %error, "cannot save the HTTP ports");
        }
    }
}

/// Fails if this agent cannot listen on an HTTP port that the predecessor does not list as its own.
///
/// Checks nothing without that list, because any port in use may then be the predecessor's.
pub(super) fn check_http_ports(settings: &Settings) -> Result<()> {
    let path = settings.paths.run_dir.join(HTTP_PORTS);
    let noted = match std::fs::read_to_string(&path) {
        Ok(noted) => noted,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(error) => {
            tracing::warn!(file = %path.display(), %error, "cannot read the HTTP ports of the running agent");
            return Ok(());
        }
    };
    // The predecessor may have no HTTP ports, but a write to a full disk also leaves an empty file.
    if noted.is_empty() {
        return Ok(());
    }

    for address in http_addresses(settings) {
        let is_inherited = noted.lines().any(|port| port.parse() == Ok(address.port()));
        if !is_inherited {
            TcpListener::bind(address).with_context(|| format!("cannot listen on {address}"))?;
        }
    }
    Ok(())
}

/// Waits until the former agent has closed its sockets, which outlast its store. Gives up after
/// [`SOCKETS_TIMEOUT`]: the start then reports the address that is still in use.
pub(super) async fn wait_for_sockets(settings: &Settings) {
    let deadline = Instant::now() + SOCKETS_TIMEOUT;
    while is_any_socket_taken(settings) && Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
    }
}

fn is_any_socket_taken(settings: &Settings) -> bool {
    let host = settings.mesh.host.unwrap_or_else(|| Ipv4Addr::UNSPECIFIED.into());
    for port in [settings.mesh.port.get(), SLEEVE_PORT] {
        if is_in_use(UdpSocket::bind((host, port))) {
            return true;
        }
    }

    let run_dir = &settings.paths.run_dir;
    has_listener(&settings.http.http_addr)
        || has_listener(&ListenAddress::Unix(run_dir.join(control::SOCKET)))
        || has_listener(&ListenAddress::Unix(run_dir.join(cni::SOCKET)))
}

fn has_listener(address: &ListenAddress) -> bool {
    match address {
        ListenAddress::Tcp(address) => is_in_use(TcpListener::bind(address)),
        ListenAddress::Unix(path) => std::os::unix::net::UnixStream::connect(path).is_ok(),
        ListenAddress::Off => false,
    }
}

/// Returns whether a bind has failed because another socket has the address.
fn is_in_use<T>(bound: io::Result<T>) -> bool {
    bound.is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
}
