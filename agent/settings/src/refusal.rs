//! Finds the settings that contradict each other. Each refusal says which option to change.

use weave_paths::Method;

use crate::Settings;
use crate::conflict::{Admission, Conflict};

impl Settings {
    /// Checks that no two settings contradict each other.
    ///
    /// # Errors
    /// Returns the first conflict.
    pub fn check(&self) -> Result<(), Conflict> {
        self.check_admission()?;
        self.check_policies()?;
        self.check_network()
    }

    /// Checks that only one option decides who can join the mesh.
    fn check_admission(&self) -> Result<(), Conflict> {
        let given = self.admissions();
        if let [one, other, ..] = given[..] {
            return Err(Conflict::TwoAdmissions(one, other));
        }
        if let Some(option) = self.option_against_lock()
            && self.identity.locked
        {
            return Err(Conflict::CannotLock { option });
        }

        // In a cluster, the secret comes from the API server or from `--secret-file`. `--password` is allowed,
        // because there it only turns encryption on.
        if self.kubernetes.kubernetes
            && let [flag @ (Admission::Token | Admission::TokenFile | Admission::OpenToAnyone)] = given[..]
        {
            return Err(Conflict::AdmissionInKubernetes(flag));
        }
        Ok(())
    }

    const fn check_policies(&self) -> Result<(), Conflict> {
        if self.kubernetes.kubernetes && self.network.policy_dir.is_some() {
            return Err(Conflict::PolicyDirInKubernetes);
        }
        if self.kubernetes.kubernetes && self.policies.no_policies {
            return Err(Conflict::NoPoliciesInKubernetes);
        }
        Ok(())
    }

    fn admissions(&self) -> Vec<Admission> {
        let mut given = Vec::new();
        if self.identity.token.is_some() {
            given.push(Admission::Token);
        }
        if self.identity.token_file.is_some() {
            given.push(Admission::TokenFile);
        }
        if self.tunnels.password().is_some() {
            given.push(Admission::Password);
        }
        if self.identity.secret_file.is_some() {
            given.push(Admission::SecretFile);
        }
        if self.identity.open_to_anyone {
            given.push(Admission::OpenToAnyone);
        }
        given
    }

    /// Checks the settings of addresses, ports and tunnels.
    pub(crate) fn check_network(&self) -> Result<(), Conflict> {
        if self.ipam.ipv6_only && self.network.ipv6_prefix.is_none() {
            return Err(Conflict::Ipv6OnlyWithoutPrefix);
        }
        if self.mesh.port.get() == self.names.vxlan_port {
            return Err(Conflict::VxlanPort(self.mesh.port));
        }
        self.migration.check(self)?;
        if self.network.encrypt.is_always() && self.identity.open_to_anyone {
            return Err(Conflict::EncryptionWithoutSecret);
        }
        self.check_transports()
    }

    /// Checks that a transport is allowed, and that it can encrypt if it must.
    fn check_transports(&self) -> Result<(), Conflict> {
        // The transports in user space can encrypt. fastdp cannot.
        if self.tunnels.allows_user_space() {
            return Ok(());
        }
        if self.network.encrypt.is_always() || self.tunnels.password().is_some() {
            return Err(Conflict::NoEncryptedTransport);
        }
        if !self.tunnels.allows(Method::FastDp) {
            return Err(Conflict::NoTransport);
        }
        Ok(())
    }

    /// Returns the option with which this agent cannot belong to a locked mesh.
    pub fn option_against_lock(&self) -> Option<&'static str> {
        if self.kubernetes.kubernetes {
            Some("--kubernetes")
        } else if self.kubernetes.outside_cluster {
            Some("--outside-cluster")
        } else if self.identity.open_to_anyone {
            Some("--open-to-anyone")
        } else {
            None
        }
    }
}
