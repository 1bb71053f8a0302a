//! Lets the programs of the node itself resolve the mesh's names (`--host-dns`).
//!
//! ```text
//!   program ── systemd-resolved, only for the domain ──────────────────────────────────┬──> Server
//!   program ── first server of /etc/resolv.conf ──> listener ─┬─ a name of the domain ─┘
//!                                                             └─ any other name ──> the file's other servers
//! ```
//! The listener has an address of the loopback device. Without an agent, the kernel refuses a query at once,
//! and the program asks its next server. A container that has a copy of the file does the same.
//!
//! The *routing domain* is the setting that makes systemd-resolved send the domain's queries to the agent.
//!
//! Entries in `/etc/hosts` would need no listener. But podman copies that file, so its containers would keep
//! outdated addresses.

mod error;
mod listener;
mod program;
mod resolv_conf;
mod resolved;

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use weave_reporting::notes::{Notes, ProblemKind};

use self::error::HostDnsError;
use self::listener::{Listener, Sockets};
pub use self::resolv_conf::{EntryChange, set_resolv_conf_entry};
pub use self::resolved::ROUTING_MARKER;
use self::resolved::RoutingDomain;
use crate::domain::Domain;
use crate::server::Server;

/// How often the host's settings are read, because DHCP may replace them at any time.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Pause after a failure. An attempt may start other programs.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// Keeps the host's resolver as `--host-dns` requires.
#[derive(Debug)]
pub struct HostDns {
    /// The value of the option. If it is off, the changes of an earlier start are undone.
    pub is_enabled: bool,
    /// `None` if the agent answers no DNS queries.
    pub server: Option<Arc<Server>>,
    /// The domain of the mesh's names.
    pub domain: Domain,
    /// The file with the resolvers to which `server` forwards queries.
    pub server_resolv_conf: PathBuf,
    /// The agent's directory below `/run`.
    pub run_dir: PathBuf,
    /// Receives the failures.
    pub notes: Notes,
}

impl HostDns {
    /// Runs until the agent stops. The routing domain then stays, so that the mesh's names are not sent to
    /// outside servers.
    pub async fn run(self, mut shutdown: watch::Receiver<bool>) {
        tokio::select! {
            _ = async { tokio::join!(self.maintain(), self.warn_of_forwarding_loop()) } => {}
            _ = shutdown.wait_for(|stops| *stops) => {}
        }
        if self.is_enabled
            && let Err(error) = set_resolv_conf_entry(EntryChange::Remove)
        {
            // That is normal in the systemd unit's sandbox, where `ExecStopPost` removes the entry.
            tracing::debug!(%error, "cannot remove the entry from resolv.conf");
        }
    }

    /// Serves the node's programs. If that is off, undoes the changes of an earlier start instead.
    async fn maintain(&self) {
        let routing = RoutingDomain::new(&self.run_dir);
        if self.is_enabled {
            self.serve(routing).await;
        } else {
            self.undo_earlier_start(routing).await;
        }
    }

    /// Opens the listener as soon as possible, and serves it. Never returns.
    async fn serve(&self, mut routing: RoutingDomain) {
        let mut interval = CHECK_INTERVAL;
        let (listener, sockets) = loop {
            let reason = match self.open_listener().await {
                Ok(opened) => break opened,
                Err(reason) => reason,
            };
            // Settings of an earlier start must not point to a listener that is missing. Each round tries
            // again.
            if let Err(error) = undo_settings(&mut routing).await {
                tracing::debug!(%error, "cannot undo the settings of --host-dns");
            }
            self.notes.set(ProblemKind::HostDns, Some(self.warning(&reason)));
            interval = RETRY_INTERVAL;
            sleep(interval).await;
        };
        tokio::join!(listener.serve(sockets), self.keep_configured(&listener, routing, interval));
    }

    /// Returns when the host has no settings of `--host-dns` any more.
    async fn undo_earlier_start(&self, mut routing: RoutingDomain) {
        while let Err(reason) = undo_settings(&mut routing).await {
            self.notes.set(ProblemKind::HostDns, Some(format!("cannot undo --host-dns: {reason}")));
            sleep(RETRY_INTERVAL).await;
        }
        self.notes.set(ProblemKind::HostDns, None);
    }

    async fn open_listener(&self) -> Result<(Arc<Listener>, Sockets), HostDnsError> {
        let server = self.server.as_ref().ok_or(HostDnsError::NoServer)?;
        let sockets = listener::bind(server.port()).await?;
        Ok((Listener::new(Arc::clone(server), self.domain.clone()), sockets))
    }

    /// Restores the host's settings whenever they change. `interval` applies until the node has an address.
    /// Never returns.
    async fn keep_configured(&self, listener: &Listener, mut routing: RoutingDomain, mut interval: Duration) {
        let mut has_failed_before = false;
        loop {
            // Before the node has an address, it has neither devices nor names.
            if let Some(server) = self.server_address() {
                let configured = self.configure(server, listener, &mut routing).await;
                let warning = match &configured {
                    Err(reason) if has_failed_before => Some(self.warning(reason)),
                    // A single failure is normal while another program restarts.
                    Err(_) | Ok(()) => None,
                };
                self.notes.set(ProblemKind::HostDns, warning);
                interval =
                    if has_failed_before && configured.is_err() { RETRY_INTERVAL } else { CHECK_INTERVAL };
                has_failed_before = configured.is_err();
            }
            sleep(interval).await;
        }
    }

    /// Configures both systemd-resolved and `/etc/resolv.conf`. Returns the first error.
    async fn configure(
        &self,
        server: IpAddr,
        listener: &Listener,
        routing: &mut RoutingDomain,
    ) -> Result<(), HostDnsError> {
        let routed = routing.apply(&self.domain, server).await;
        let written = self.configure_file(listener, routing).await;
        routed.and(written)
    }

    /// Adds the listener to `/etc/resolv.conf`, unless that file names a resolver on this node.
    async fn configure_file(
        &self,
        listener: &Listener,
        routing: &mut RoutingDomain,
    ) -> Result<(), HostDnsError> {
        let text = resolv_conf::read().map_err(HostDnsError::ReadFile)?;
        let servers = resolv_conf::other_servers(&text);
        // Such a resolver may take its own servers from the file. The two would then pass queries to each
        // other.
        let local = servers.iter().copied().find(|&server| resolv_conf::is_on_this_node(server));
        listener.set_forwarding(local.is_none());
        let change = if local.is_none() { EntryChange::Add } else { EntryChange::Remove };
        resolv_conf::set_entry(change).await?;

        match local {
            Some(local) if servers.first() != Some(&local) => {
                Err(HostDnsError::LocalResolverNotFirst { local })
            }
            Some(local) => self.check_local_resolver(local, routing).await,
            None if resolv_conf::rotates(&text) => Err(HostDnsError::Rotates),
            None => Ok(()),
        }
    }

    /// Checks that the node's own resolver finds the mesh's names.
    async fn check_local_resolver(
        &self,
        local: IpAddr,
        routing: &mut RoutingDomain,
    ) -> Result<(), HostDnsError> {
        if local == resolved::STUB_ADDRESS {
            if !resolved::is_running() {
                return Err(HostDnsError::ResolvedNotRunning);
            }
            if !routing.check_lookup(&self.domain).await {
                return Err(HostDnsError::ResolvedGetsNoAnswer);
            }
        } else if !listener::knows_domain(local, &self.domain).await {
            return Err(HostDnsError::DomainNotForwarded { local, domain: self.domain.clone() });
        }
        Ok(())
    }

    /// Warns if the operator has made the agent and systemd-resolved forward to each other. Never returns.
    async fn warn_of_forwarding_loop(&self) {
        loop {
            let warning =
                self.server_address().and_then(|own| resolved::loop_warning(&self.server_resolv_conf, own));
            self.notes.set(ProblemKind::DnsLoop, warning);
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn server_address(&self) -> Option<IpAddr> {
        self.server.as_ref()?.address()
    }

    fn warning(&self, reason: &HostDnsError) -> String {
        format!("programs of this node may not find the names in {}: {reason}", self.domain)
    }
}

/// Removes both the entry in `/etc/resolv.conf` and the routing domain. Returns the first error.
async fn undo_settings(routing: &mut RoutingDomain) -> Result<(), HostDnsError> {
    let entry_removed = resolv_conf::set_entry(EntryChange::Remove).await;
    let routing_removed = routing.remove().await;
    entry_removed.and(routing_removed)
}
