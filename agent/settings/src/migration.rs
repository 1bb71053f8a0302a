//! The setting for a migration from another network.

use std::num::NonZeroU16;

use clap::Args;
use weave_proto::Names;
use weave_proto::local::migration::{OldNetwork, OldNetworkKind};

use super::conflict::Conflict;
use super::values::parse_trimmed;
use super::{ListenAddress, Settings};

/// The value of the migration's label for a Node that never gets an agent, such as one with Windows. The migration ignores it.
pub const SKIP_MIGRATION: &str = "skip";

/// The network that the cluster leaves.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Args)]
#[command(next_help_heading = "Migration")]
pub struct MigrationSettings {
    /// Run next to this network, and connect its pods with those of weave: weave-net or flannel
    ///
    /// Append =CIDR unless it has its default pod CIDR. In Kubernetes, new pods then get weave only on Nodes
    /// with a label. `weave migrate` shows the steps.
    #[arg(long, value_name = "NETWORK", env = "WEAVE_MIGRATE_FROM", value_parser = parse_trimmed::<OldNetwork>)]
    pub migrate_from: Option<OldNetwork>,
}

impl Settings {
    /// Sets the names of the bridge and the plugin. With `--second-names`, it also replaces each port that Weave Net uses by
    /// default, so that both can run on one node.
    pub fn use_names(&mut self, names: &'static Names) {
        self.names = names;
        // `in_place_of` returns its argument or a fixed port, so never 0.
        if let Some(port) = NonZeroU16::new(names.in_place_of(self.mesh.port.get())) {
            self.mesh.port = port;
        }
        for address in [&mut self.http.http_addr, &mut self.http.metrics_addr] {
            if let ListenAddress::Tcp(address) = address {
                address.set_port(names.in_place_of(address.port()));
            }
        }
    }
}

impl MigrationSettings {
    /// Checks that the agent can run next to the old network.
    pub(super) fn check(self, settings: &Settings) -> Result<(), Conflict> {
        let Some(old) = self.migrate_from else { return Ok(()) };
        let range = settings.network.range;
        if range.overlaps(old.range) {
            return Err(Conflict::RangeOfOldNetwork { range, old });
        }
        if settings.ipam.ipv6_only {
            return Err(Conflict::Ipv6OnlyInMigration(old));
        }
        if old.kind == OldNetworkKind::WeaveNet && !settings.names.are_second() {
            return Err(Conflict::NamesOfWeaveNet);
        }
        Ok(())
    }
}
