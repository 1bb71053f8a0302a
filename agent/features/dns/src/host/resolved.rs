//! Makes systemd-resolved send the queries for the mesh's domain to the agent, and no others.
//!
//! The settings belong to the VXLAN device, and end with it. The bridge would not do: it has no carrier on a
//! node without containers, and systemd-resolved then ignores it.
//!
//! The server is the node's address on that device. systemd 248 to 251 would send queries for a loopback
//! address out of the device.

use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use rustix::io::Errno;
use weave_kernel::names::VXLAN;
use weave_kernel::sys::device_index;
use weave_proto::ports::DNS_ADDRESS;
use weave_reporting::notes::HOW_TO_SET;

use super::error::HostDnsError;
use super::{listener, program, resolv_conf};
use crate::domain::Domain;

/// The file in the agent's run directory which shows that the routing domain is the agent's, and not the
/// operator's.
pub const ROUTING_MARKER: &str = "routing-domain";
/// The address at which systemd-resolved answers.
pub(super) const STUB_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 53));
/// The run directory of systemd-resolved. It outlasts that service.
const DIRECTORY: &str = "/run/systemd/resolve";

/// The agent's settings in systemd-resolved.
pub(super) struct RoutingDomain {
    marker: PathBuf,
    applied: Option<Applied>,
    /// Whether a lookup has succeeded since that change.
    is_confirmed: bool,
}

/// Identifies the agent's last change of the settings.
#[derive(PartialEq, Eq)]
struct Applied {
    device_index: u32,
    server: IpAddr,
    /// When systemd-resolved saved the change.
    saved_at: SystemTime,
}

impl Applied {
    /// Returns `None` if the time of the change is unknown. The settings are then applied again.
    fn read(device_index: u32, server: IpAddr) -> Option<Self> {
        // Each change replaces a file in this directory, which only systemd-resolved may read.
        let saved_at =
            read_or_log(&Path::new(DIRECTORY).join("netif"), |path| fs::metadata(path)?.modified())?;
        Some(Self { device_index, server, saved_at })
    }
}

impl RoutingDomain {
    pub(super) fn new(run_dir: &Path) -> Self {
        Self { marker: run_dir.join(ROUTING_MARKER), applied: None, is_confirmed: false }
    }

    /// Sets the routing domain if systemd-resolved runs, and the device or its settings have changed.
    pub(super) async fn apply(&mut self, domain: &Domain, server: IpAddr) -> Result<(), HostDnsError> {
        if !is_running() {
            self.applied = None;
            return Ok(());
        }
        let index = device_index(VXLAN).map_err(HostDnsError::NoDevice)?;
        if self.applied.is_some() && self.applied == Applied::read(index, server) {
            return Ok(());
        }

        fs::write(&self.marker, "")
            .map_err(|error| HostDnsError::WriteMarker { path: self.marker.clone(), error })?;
        // The server comes last, because a device with a server and no routing domain gets queries for all
        // names.
        let domain = format!("~{domain}");
        let address = server.to_string();
        let settings = [
            ("default-route", "no"),
            ("domain", domain.as_str()),
            ("dnssec", "no"),
            ("dnsovertls", "no"),
            ("dns", address.as_str()),
        ];
        for (setting, value) in settings {
            program::run("resolvectl", &[setting, VXLAN, value]).await?;
        }

        self.applied = Applied::read(index, server);
        self.is_confirmed = false;
        Ok(())
    }

    /// Returns whether systemd-resolved finds the domain. Asks only until it has done so with the present
    /// settings.
    pub(super) async fn check_lookup(&mut self, domain: &Domain) -> bool {
        if !self.is_confirmed {
            self.is_confirmed = listener::knows_domain(STUB_ADDRESS, domain).await;
        }
        self.is_confirmed
    }

    /// Removes the settings that an agent has made since the node's start. Does nothing while
    /// systemd-resolved is stopped.
    pub(super) async fn remove(&mut self) -> Result<(), HostDnsError> {
        self.applied = None;
        if !self.marker.exists() || !is_running() {
            return Ok(());
        }
        match device_index(VXLAN) {
            Ok(_) => program::run("resolvectl", &["revert", VXLAN]).await?,
            // The settings have ended with the device.
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NODEV) => {}
            Err(error) => return Err(HostDnsError::NoDevice(error)),
        }
        fs::remove_file(&self.marker)
            .map_err(|error| HostDnsError::RemoveMarker { path: self.marker.clone(), error })
    }
}

/// Returns whether systemd-resolved listens in this network namespace. A call of `resolvectl` could start it
/// instead.
pub(super) fn is_running() -> bool {
    let socket = format!("{DIRECTORY}/io.systemd.Resolve");
    Path::new(&socket).exists()
        && read_file(Path::new("/proc/net/unix"))
            .is_some_and(|sockets| String::from_utf8_lossy(&sockets).contains(&socket))
}

/// Returns a warning if the agent forwards to systemd-resolved, and that service sends outside names to the
/// agent.
pub(super) fn loop_warning(server_resolv_conf: &Path, own: IpAddr) -> Option<String> {
    // This file has only the servers that get queries for all names.
    let servers = resolv_conf::other_servers(&read_file(&Path::new(DIRECTORY).join("resolv.conf"))?);
    let agent = servers.into_iter().find(|&server| server == own || server == DNS_ADDRESS)?;
    let upstreams = resolv_conf::other_servers(&read_file(server_resolv_conf)?);
    if !upstreams.contains(&STUB_ADDRESS) {
        return None;
    }

    Some(format!(
        "outside names are slow or fail, because systemd-resolved and the agent pass queries to each other in a loop; remove the server {agent} from systemd-resolved, for example with `resolvectl revert weave`, and set --host-dns {HOW_TO_SET}"
    ))
}

fn read_file(path: &Path) -> Option<Vec<u8>> {
    read_or_log(path, |path| fs::read(path))
}

/// Reads a file that many nodes lack. Returns `None` if it is missing, and after logging any other error.
fn read_or_log<T>(path: &Path, read: fn(&Path) -> io::Result<T>) -> Option<T> {
    match read(path) {
        Ok(value) => Some(value),
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        Err(error) => {
            tracing::debug!(path = %path.display(), %error, "cannot read a file");
            None
        }
    }
}
