//! Finds the host's DNS servers, which containers may ask. Their answers count for policies with domain names,
//! and a default route leaves queries to them alone.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use tokio::sync::watch;

/// The address of systemd-resolved. A container cannot reach it, so runtimes give containers the servers behind it.
const STUB_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 53));
/// The file with these servers.
const STUB_SERVERS: &str = "/run/systemd/resolve/resolv.conf";
/// How often the files are read, because DHCP may change them.
const READ_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the servers of a file like `/etc/resolv.conf`. An address of the loopback device would be the container's own.
pub fn read(resolv_conf: &Path) -> BTreeSet<IpAddr> {
    // If a file cannot be read, it names no server, and containers have not got any from it.
    let servers_in = |path| weave_dns::resolvers(path).unwrap_or_default();
    let mut servers: BTreeSet<_> = servers_in(resolv_conf).iter().map(SocketAddr::ip).collect();
    if servers.contains(&STUB_ADDRESS) {
        servers.extend(servers_in(Path::new(STUB_SERVERS)).iter().map(SocketAddr::ip));
    }
    servers.retain(|server| !server.is_loopback());
    servers
}

/// Keeps `servers` up to date. Never returns.
pub async fn watch(resolv_conf: &Path, servers: &watch::Sender<BTreeSet<IpAddr>>) {
    loop {
        weave_os::tick::sleep(READ_INTERVAL).await;
        let found = read(resolv_conf);
        if found != *servers.borrow() {
            servers.send_replace(found);
        }
    }
}
