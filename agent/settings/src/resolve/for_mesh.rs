//! Derives from a node's resolved settings what it passes on to its mesh: the values in a join token, and those
//! with which it locks the mesh. Also decides whether new values of the mesh need a restart.
//!
//! A *protection* is the safe value of a setting, such as `encrypt=true`: see [`Setting::protection`].

use super::Resolved;
use crate::sources::Source;
use crate::table::{DNS_DOMAIN, ENCRYPT, GATEWAYS, OUTSIDE_CLUSTER, Setting, Sharing, TABLE, Values};
use crate::values::SWITCH_ON;

/// In a change of the member list, this value removes its key, as in `weave set KEY=`.
const REMOVE_KEY: String = String::new();

impl Resolved {
    /// Returns the values of `source` for the settings with [`Sharing::Restart`], even the overruled ones.
    pub fn values_from(&self, source: Source) -> Values {
        let mut values = Values::new();
        for setting in TABLE.iter().filter(|setting| setting.sharing == Sharing::Restart) {
            if let Some(decision) = self.decisions.get(setting.name)
                && let Some(found) = decision.all().find(|value| value.source == source)
            {
                values.insert(setting.name.to_owned(), found.value.clone());
            }
        }
        values
    }

    /// Returns the values for a new node.
    ///
    /// Of the values of `weave set`, it gets only the protections. The member list brings the others, and can
    /// take them back.
    pub fn token_values(&self) -> Values {
        let mut values = Values::new();
        for setting in TABLE.iter().filter(|setting| setting.must_agree) {
            let Some(decision) = self.decisions.get(setting.name) else { continue };
            let passed =
                if setting.protection.is_some() { &decision.chosen } else { decision.without_mesh() };
            if passed.value != setting.default {
                values.insert(setting.name.to_owned(), passed.value.clone());
            }
        }

        // The token has a line of its own for this option.
        values.remove(OUTSIDE_CLUSTER.name);
        // In a cluster, the domain is that of Kubernetes' own DNS.
        if self.settings.kubernetes.kubernetes {
            values.remove(DNS_DOMAIN.name);
        }
        values
    }

    /// Returns whether an agent with these settings must restart to have the `wanted` ones.
    pub fn needs_restart_for(&self, wanted: &Self) -> bool {
        let lacks_engine =
            wanted.settings.has_container_policies() && !self.settings.has_container_policies();
        let mut shared = TABLE.iter().filter(|setting| setting.sharing == Sharing::Restart);
        lacks_engine || shared.any(|setting| self.chosen(setting).value != wanted.chosen(setting).value)
    }

    /// Returns the changes of the member list with which this node locks its mesh.
    ///
    /// `shared` are the values from an earlier lock. The changes remove those that this node's options overrule,
    /// and those that would end a protection. If all nodes encrypt already, they make encryption mandatory.
    pub fn changes_for_lock(&self, shared: Values, all_nodes_encrypt: bool) -> Values {
        let mut changes = Values::new();
        for (name, value) in shared {
            if Setting::named(&name).is_some_and(|setting| self.drops_at_lock(setting, &value)) {
                changes.insert(name, REMOVE_KEY);
            }
        }
        if all_nodes_encrypt {
            changes.insert(ENCRYPT.name.to_owned(), SWITCH_ON.to_owned());
        }
        changes
    }

    /// Returns whether a new lock removes a value of an earlier one.
    fn drops_at_lock(&self, setting: &Setting, earlier: &str) -> bool {
        // While the mesh was unlocked, a node may have got a safer option. The old value would overrule it.
        let ends_protection = setting.protection.is_some_and(|safe| safe != earlier);
        // The list of gateways does the same: it switches `no-gateway` off on the nodes that it names.
        let opens_gateways = setting.name == GATEWAYS.name;
        let own = self.chosen(setting);
        let is_overruled_here = own.source > Source::UnlockedMesh && own.value != earlier;
        ends_protection || opens_gateways || is_overruled_here
    }
}
