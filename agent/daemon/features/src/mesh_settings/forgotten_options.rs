//! Warns if a start lacks an option of an earlier start, and so opens or breaks the network.
//!
//! An option that is left out has its default value. But the agent *expects* some options once it has run with them, and saves them
//! in a file. It warns until a start has the option again, or switches it off explicitly. Kubernetes needs none of this, because
//! its manifest has the options.

use std::collections::{BTreeMap, BTreeSet};

use weave_base::data_dir::{EXPECTED_OPTIONS, FOLDER_POLICIES, json};
use weave_overlay::{Method, Path as PeerPath};
use weave_proto::peer::Features;
use weave_settings::Settings;
use weave_settings::advice::{
    self, ENCRYPT, IPV6_PREFIX, LaunchOption, NO_GATEWAY, NO_POLICIES, POLICY_DIR, TCP_PORT,
};
use weave_store::Loaded;

/// The value of `encrypt` if only the store of 0.2.0 suggests the option.
const GUESSED: &str = "guessed";

/// A folder for policies that the unit can read.
const READABLE_FOLDER: &str = "/etc/weave/policies";

/// The last value of each expected option, by its name.
type ExpectedOptions = BTreeMap<String, String>;

/// An option that must not be lost in silence, in the present start.
struct WatchedOption {
    option: LaunchOption,
    /// `None` if it is off.
    value: Option<String>,
    /// The option and the value that switch it off explicitly.
    off: (LaunchOption, &'static str),
    /// Whether the operator has set the option, or the one that switches it off.
    is_explicit: bool,
    /// What happens without it.
    effect: &'static str,
}

fn watched_options(settings: &Settings) -> [WatchedOption; 5] {
    let watched = |option: LaunchOption, value, off, effect| WatchedOption {
        option,
        value,
        off: (option, off),
        is_explicit: settings.explicit.contains(option.name),
        effect,
    };
    let switch = |is_on: bool| is_on.then(|| "true".to_owned());
    let folder = settings
        .policies
        .policy_dir
        .as_ref()
        .map(|it| std::path::absolute(it).unwrap_or_else(|_| it.clone()));
    let prefix = settings.ipam.ipv6_prefix.map(|prefix| prefix.to_string());
    let tcp_port = settings.tcp.tcp_port.map(|port| port.to_string());
    [
        watched(
            ENCRYPT,
            switch(settings.tunnels.wants_encryption()),
            "false",
            "this node does not require encryption",
        ),
        WatchedOption {
            option: POLICY_DIR,
            value: folder.map(|folder| folder.display().to_string()),
            off: (NO_POLICIES, "true"),
            is_explicit: settings.policies.no_policies || settings.policies.policy_dir.is_some(),
            effect: "no network policy protects the containers of this node",
        },
        watched(
            NO_GATEWAY,
            switch(settings.node.no_gateway),
            "false",
            "other hosts can reach all containers through this node",
        ),
        watched(IPV6_PREFIX, prefix, "off", "the containers of this node cannot use their IPv6 addresses"),
        watched(TCP_PORT, tcp_port, "off", "nodes without UDP cannot connect to this one"),
    ]
}

/// Logs a warning for each forgotten option, and adds it to those of the status. Saves the options that the next start expects.
pub fn warn(settings: &mut Settings, loaded: &Loaded) {
    let file = EXPECTED_OPTIONS.at(&settings.paths.data_dir);
    let mut warnings = Vec::new();
    let saved = file.read(json::<ExpectedOptions>).inspect_err(|error| {
        warnings.push(format!("{error}; check that this start lacks none, and restart the agent"));
    });
    let saved = saved.ok().flatten();
    let mut expected = saved.clone().unwrap_or_default();
    if saved.is_none() && settings.tunnels.allows(Method::FastDp) && was_encrypted(loaded) {
        expected.insert(ENCRYPT.name.to_owned(), GUESSED.to_owned());
    }
    if let Some((last, prefix)) = expected.get(IPV6_PREFIX.name).zip(settings.ipam.ipv6_prefix)
        && *last != prefix.to_string()
        && settings.explicit.contains(IPV6_PREFIX.name)
    {
        tracing::warn!(
            "the IPv6 prefix was {last}: recreate this node's containers, whose IPv6 addresses no longer work"
        );
    }
    if FOLDER_POLICIES.at(&settings.paths.data_dir).exists() {
        // An agent of 0.2.0 has saved its policies, but not the name of their folder.
        expected.entry(POLICY_DIR.name.to_owned()).or_insert_with(|| "FOLDER".to_owned());
    }
    for watched in watched_options(settings) {
        let (name, shared) = (watched.option.name, &settings.shared);
        if shared.values.contains_key(name) || (name == POLICY_DIR.name && shared.has_policies) {
            // The member list remembers it.
            expected.remove(name);
        } else {
            warnings.extend(watched.update(&mut expected));
        }
    }
    if saved.as_ref() != Some(&expected)
        && let Err(error) = file.write_json(&expected)
    {
        warnings.push(format!(
            "the next start cannot warn of forgotten options: {error}; repair the disk, and restart the agent"
        ));
    }
    warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    settings.notes.extend(warnings);
}

/// Returns whether the last run encrypted its packets to all peers that have VXLAN. An agent of 0.2.0 saves no options, so this is the
/// only sign of its `--encrypt`.
fn was_encrypted(loaded: &Loaded) -> bool {
    let has_vxlan =
        |features: Features| features.has(Features::FASTDP) && !features.has(Features::BEHIND_NAT);
    let peers: BTreeSet<_> =
        loaded.peers.iter().filter(|it| has_vxlan(it.features)).map(|it| it.name).collect();
    let mut paths =
        loaded.paths.iter().filter(|it| peers.contains(&it.peer)).filter_map(|it| it.path).peekable();
    paths.peek().is_some() && paths.all(PeerPath::is_encrypted)
}

/// Returns whether this node has encrypted, and the operator has not switched that off.
pub fn expects_encryption(settings: &Settings) -> bool {
    let file = EXPECTED_OPTIONS.at(&settings.paths.data_dir);
    let expected: ExpectedOptions = file.read(json).ok().flatten().unwrap_or_default();
    !settings.kubernetes.kubernetes && expected.get(ENCRYPT.name).is_some_and(|value| value != GUESSED)
}

impl WatchedOption {
    /// Updates the expected value. Returns a warning if the option is expected, and this start has left it out.
    fn update(self, expected: &mut ExpectedOptions) -> Option<String> {
        let name = self.option.name;
        if let Some(value) = self.value {
            let changed = expected
                .get(name)
                .filter(|last| !self.is_explicit && ![value.as_str(), GUESSED].contains(&last.as_str()));
            if let Some(last) = changed {
                return Some(format!(
                    "--{name} has the value of the join token, and not that of an earlier start: {}; if this is intended, use {} \
                     instead",
                    self.option.how_to_set(last),
                    self.option.with_value(&value)
                ));
            }
            expected.insert(name.to_owned(), value);
            return None;
        }
        if self.is_explicit {
            expected.remove(name);
        }
        let (value, history) = match expected.get(name)?.as_str() {
            GUESSED => ("true", "although all its paths were encrypted before the update"),
            value => (value, "which an earlier one had"),
        };
        let restore = if advice::is_hidden_from_unit(value) {
            format!("copy {value} to {READABLE_FOLDER}, and {}", self.option.how_to_set(READABLE_FOLDER))
        } else {
            self.option.how_to_set(value)
        };
        let (off_option, off_value) = self.off;
        Some(format!(
            "{}, because this start lacks --{name}, {history}: {restore}; if this is intended, use {} instead",
            self.effect,
            off_option.with_value(off_value)
        ))
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Launch {
        #[command(flatten)]
        settings: Settings,
    }

    #[test]
    fn plain_start_misses_each_option_that_a_release_has_saved() {
        let settings = Launch::parse_from(["weave"]).settings;
        for text in weave_lab::releases::stored_texts(EXPECTED_OPTIONS.name) {
            let mut expected: ExpectedOptions = serde_json::from_str(&text).unwrap();
            let options = watched_options(&settings).into_iter();
            let warnings: Vec<_> = options.filter_map(|option| option.update(&mut expected)).collect();
            assert_eq!(warnings.len(), expected.len(), "{text}: {warnings:#?}");
            assert_eq!(serde_json::to_string(&expected).unwrap(), text);
        }
    }
}
