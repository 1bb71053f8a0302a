//! Why the node's programs may not find the mesh's names.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use weave_kernel::names::VXLAN;

use crate::RESOLV_CONF;
use crate::client::HOST_ADDRESS;
use crate::domain::Domain;

/// A failure of `--host-dns`. It becomes a warning in the status.
#[derive(Debug, thiserror::Error)]
pub(super) enum HostDnsError {
    #[error("--host-dns has no effect with --no-dns or in Kubernetes; remove it")]
    NoServer,
    #[error(
        "cannot listen on {HOST_ADDRESS} port {port}: {error}; `ss -tulpn sport = {port}` shows who uses the port"
    )]
    Listen { port: u16, error: io::Error },
    #[error("cannot read {RESOLV_CONF}: {0}")]
    ReadFile(io::Error),
    #[error("cannot change {RESOLV_CONF}: {0}")]
    ChangeFile(io::Error),
    /// Neither the agent nor the systemd unit for that purpose can change the file.
    #[error("cannot change {RESOLV_CONF}: {direct}, and {by_unit}")]
    ChangeFileByUnit { direct: io::Error, by_unit: ProgramError },
    #[error(transparent)]
    Program(#[from] ProgramError),
    #[error("cannot find the device {VXLAN}: {0}")]
    NoDevice(io::Error),
    #[error("cannot write {}: {error}", path.display())]
    WriteMarker { path: PathBuf, error: io::Error },
    #[error("cannot remove {}: {error}", path.display())]
    RemoveMarker { path: PathBuf, error: io::Error },
    #[error("{RESOLV_CONF} names another server before the node's own resolver {local}; put {local} first")]
    LocalResolverNotFirst { local: IpAddr },
    #[error("{RESOLV_CONF} names systemd-resolved, which does not run; start it")]
    ResolvedNotRunning,
    #[error("systemd-resolved gets no answer from the agent; see `journalctl -u systemd-resolved`")]
    ResolvedGetsNoAnswer,
    #[error(
        "the node's own resolver {local} does not know them; let it forward that domain to {HOST_ADDRESS}, \
         with dnsmasq by the line `server=/{domain}/{HOST_ADDRESS}`"
    )]
    DomainNotForwarded { local: IpAddr, domain: Domain },
    #[error("`options rotate` in {RESOLV_CONF} sends some queries to other servers; remove that option")]
    Rotates,
}

/// A program has failed, or could not be started.
#[derive(Debug, thiserror::Error)]
#[error("`{command}` failed: {error}")]
pub(super) struct ProgramError {
    pub(super) command: String,
    pub(super) error: io::Error,
}
