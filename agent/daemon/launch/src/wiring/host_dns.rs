//! Starts the task for `--host-dns`.

use std::sync::Arc;

use weave_controllers::directory::DirectoryAdapter;
use weave_dns::HostDns;
use weave_settings::Settings;

use super::Wiring;
use super::tasks::EarlyEnd;

impl Wiring {
    /// Starts the task also without the option, because it undoes the changes of an earlier start.
    /// `would_hide_peer` is true if the node dials a name in the mesh's domain. The option then has no effect.
    pub(super) fn spawn_host_dns(
        &mut self,
        settings: &Settings,
        directory: &DirectoryAdapter,
        would_hide_peer: bool,
    ) {
        if settings.kubernetes.kubernetes && !settings.dns.host_dns {
            return;
        }
        let task = HostDns {
            is_enabled: settings.dns.host_dns && !would_hide_peer,
            server: directory.dns.as_ref().map(|dns| Arc::clone(&dns.server)),
            domain: settings.network.dns_domain.clone(),
            server_resolv_conf: settings.dns.resolv_conf.clone(),
            run_dir: settings.paths.run_dir.clone(),
            notes: self.notes.clone(),
        };
        self.spawn_with_cleanup("the host's resolver", EarlyEnd::Unexpected, task.run(self.shutdown.clone()));
    }
}
