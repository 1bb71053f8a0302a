//! Starts the task for `--host-dns`.

use std::sync::Arc;

use weave_controllers::directory::DirectoryAdapter;
use weave_dns::HostDns;
use weave_reporting::notes::ProblemKind;
use weave_settings::Settings;

use super::Wiring;
use super::tasks::EarlyEnd;

impl Wiring {
    /// Starts the task also without the option, because it undoes the changes of an earlier start.
    pub(super) fn spawn_host_dns(&mut self, settings: &Settings, directory: &DirectoryAdapter) {
        if settings.kubernetes.kubernetes && !settings.dns.host_dns {
            return;
        }
        let task = HostDns {
            is_enabled: settings.dns.host_dns && !self.notes.has(ProblemKind::HiddenPeerName),
            server: directory.dns.as_ref().map(|dns| Arc::clone(&dns.server)),
            domain: settings.network.dns_domain.clone(),
            server_resolv_conf: settings.dns.resolv_conf.clone(),
            run_dir: settings.paths.run_dir.clone(),
            notes: self.notes.clone(),
        };
        self.spawn_with_cleanup("the host's resolver", EarlyEnd::Unexpected, task.run(self.shutdown.clone()));
    }
}
