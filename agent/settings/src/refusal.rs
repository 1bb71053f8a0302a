//! Finds the settings that contradict each other. Each refusal says which option to change.

use std::fmt;

use crate::Settings;

/// An option that decides who can join the mesh.
#[derive(Clone, Copy)]
enum Admission {
    Token,
    TokenFile,
    Password,
    SecretFile,
    OpenToAnyone,
}

impl fmt::Display for Admission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Token => "--token (or WEAVE_TOKEN)",
            Self::TokenFile => "--token-file",
            Self::Password => "--password (or WEAVE_PASSWORD)",
            Self::SecretFile => "--secret-file",
            Self::OpenToAnyone => "--open-to-anyone",
        })
    }
}

impl Settings {
    /// Returns why the settings contradict each other.
    pub fn refusal(&self) -> Option<String> {
        let given = self.admissions();
        if let [one, other, ..] = given[..] {
            return Some(format!("give {one} or {other}, not both: each decides who can join the mesh"));
        }
        if let Some(option) = self.option_against_lock()
            && self.identity.locked
        {
            return Some(format!(
                "give --locked (or WEAVE_LOCKED) or {option}, not both: each decides who can join the mesh"
            ));
        }

        // In a cluster, the secret comes from the API server.
        if self.kubernetes.kubernetes
            && let [flag @ (Admission::Token | Admission::TokenFile | Admission::OpenToAnyone)] = given[..]
        {
            return Some(format!("remove {flag}: with --kubernetes, peers and secret come from the cluster"));
        }
        if self.kubernetes.kubernetes && self.network.policy_dir.is_some() {
            return Some(
                "remove --policy-dir: with --kubernetes, the policies come from the cluster".to_owned(),
            );
        }
        if self.policies.no_policies && self.kubernetes.kubernetes {
            return Some("remove --no-policies: with --kubernetes, use --expect-npc=false".to_owned());
        }
        self.network_refusal()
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

    /// Returns why the settings of addresses and tunnels contradict each other.
    pub(crate) fn network_refusal(&self) -> Option<String> {
        if self.ipam.ipv6_only && self.network.ipv6_prefix.is_none() {
            return Some(
                "--ipv6-only (or WEAVE_IPV6_ONLY) needs --ipv6-prefix (or WEAVE_IPV6_PREFIX)".to_owned(),
            );
        }
        self.migration
            .refusal(self)
            .or_else(|| self.tunnels.refusal(self.network.encrypt, self.identity.open_to_anyone))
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
