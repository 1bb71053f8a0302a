//! The sources of settings, and their order of precedence.

use std::collections::BTreeMap;
use std::ffi::OsStr;

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};
use serde::{Deserialize, Serialize};
use weave_proto::peer::members::MemberList;
use weave_proto::{Cidr, PeerName};

use crate::Settings;
use crate::table::{ENCRYPT, GATEWAYS, NO_GATEWAY, RANGE, Setting, Sharing, TABLE, Values};
use crate::values::list_items;

/// The variable in which an agent that restarts in place passes its state to the next one.
pub const RESTART_VARIABLE: &str = "_WEAVE_RESTART";

/// The file in the run directory that lists the HTTP ports of an agent with `--handover`.
pub const HTTP_PORTS: &str = "http-ports";

/// The options whose values never leave the agent, and their variables.
pub const SECRETS: [(&str, &str); 3] =
    [("--token", TOKEN), ("--password", PASSWORD), ("--https-proxy", "HTTPS_PROXY")];
pub const TOKEN: &str = "WEAVE_TOKEN";
pub const PASSWORD: &str = "WEAVE_PASSWORD";

/// Returns the variable which shows that a secret was an option, before the program has hidden it in `variable`.
pub fn option_marker(variable: &str) -> String {
    format!("_{variable}_WAS_OPTION")
}

/// Where a value comes from. A later source overrules an earlier one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Source {
    Default,
    /// The token or the invitation with which the node has joined.
    Token,
    /// The member list after `weave unlock`.
    UnlockedMesh,
    Variable,
    Option,
    /// What an invited node assumes until it has the member list.
    Joining,
    /// Earlier values of the member list, after the agent has failed with the present ones.
    LastGood,
    /// The member list of a locked mesh. An old command or unit file must not undo `weave set`.
    Mesh,
    /// `--password`, which turns encryption on.
    Password,
    /// A Kubernetes cluster: its pod CIDR, or its mesh, which the node has joined from outside.
    Cluster,
}

impl Source {
    /// Returns whether the operator has given the value to this very agent.
    pub const fn is_explicit(self) -> bool {
        matches!(self, Self::Variable | Self::Option)
    }

    pub const fn is_locked_mesh(self) -> bool {
        matches!(self, Self::LastGood | Self::Mesh)
    }

    pub const fn description(self) -> &'static str {
        match self {
            Self::Default => "the default",
            Self::Token => "the join token",
            Self::UnlockedMesh => "the formerly locked mesh",
            Self::Variable => "the variable",
            Self::Option => "the option",
            Self::Joining => "the invitation",
            Self::LastGood => "the mesh's last working state",
            Self::Mesh => "the mesh",
            Self::Password => "--password",
            Self::Cluster => "the Kubernetes cluster",
        }
    }
}

/// The value that one source has for a setting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourcedValue {
    pub value: String,
    pub source: Source,
}

impl SourcedValue {
    pub(crate) fn new(value: &str, source: Source) -> Self {
        Self { value: value.to_owned(), source }
    }
}

/// The value of a setting, and those that it has overruled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decision {
    #[serde(flatten)]
    pub chosen: SourcedValue,
    /// The strongest source is first.
    pub overruled: Vec<SourcedValue>,
    /// The environment variable that sets it.
    pub variable: Option<String>,
    /// Whether the option takes no value.
    #[serde(skip)]
    pub(crate) is_flag: bool,
}

impl Decision {
    pub fn new(default: &str, variable: Option<&str>) -> Self {
        let chosen = SourcedValue::new(default, Source::Default);
        Self { chosen, overruled: Vec::new(), variable: variable.map(str::to_owned), is_flag: false }
    }

    /// Adds the value of a further source.
    pub fn add(&mut self, value: &str, source: Source) {
        let mut weaker = SourcedValue::new(value, source);
        if source > self.chosen.source {
            std::mem::swap(&mut self.chosen, &mut weaker);
        }
        let index = self.overruled.partition_point(|other| other.source > weaker.source);
        self.overruled.insert(index, weaker);
    }

    /// Returns the values of all sources, the strongest first.
    pub fn all(&self) -> impl Iterator<Item = &SourcedValue> {
        [&self.chosen].into_iter().chain(&self.overruled)
    }

    /// Returns the value that the node has if its locked mesh sets none.
    pub fn without_mesh(&self) -> &SourcedValue {
        self.all().find(|it| !it.source.is_locked_mesh()).unwrap_or(&self.chosen)
    }
}

/// What the command line and the environment give to `weave launch`.
#[derive(Debug, Clone)]
pub struct Invocation {
    pub settings: Settings,
    /// All options by their names, with their defaults.
    pub options: BTreeMap<String, Decision>,
}

impl Invocation {
    /// Notes where the parser of `weave launch` has found each value of the settings.
    pub fn new(settings: Settings, launch: &Command, matches: &ArgMatches) -> Self {
        let mut options = BTreeMap::new();
        for arg in launch.get_arguments().filter(|arg| !arg.is_hide_set()) {
            let name = arg.get_long().unwrap_or_else(|| arg.get_id().as_str());
            if !["help", "check"].contains(&name) {
                options.insert(name.to_owned(), own_decision(&settings, arg, matches));
            }
        }
        Self { settings, options }
    }

    pub fn is_explicit(&self, name: &str) -> bool {
        self.options.get(name).is_some_and(|decision| decision.chosen.source.is_explicit())
    }

    /// Returns whether a Kubernetes cluster decides the pod CIDR, because the operator has set none.
    pub fn leaves_range_to_cluster(&self) -> bool {
        self.settings.kubernetes.kubernetes && !self.is_explicit(RANGE.name)
    }

    /// Replaces the default pod CIDR by that of the cluster's mesh.
    pub fn use_cluster_range(&mut self, range: Cidr) {
        if range != self.settings.network.range
            && let Some(decision) = self.options.get_mut(RANGE.name)
        {
            self.settings.network.range = range;
            decision.add(&range.to_string(), Source::Cluster);
        }
    }

    /// Returns the options that are set, for the log.
    pub fn summary(&self) -> String {
        let given = self.options.iter().filter(|(_, it)| it.chosen.source.is_explicit());
        let words = Vec::from_iter(given.map(|(name, it)| format!("{name}={}", it.chosen.value)));
        if words.is_empty() { "none".to_owned() } else { words.join(" ") }
    }

    /// Parses options of `weave launch`, and reads their token.
    #[cfg(any(test, feature = "testing"))]
    pub fn parse(options: &[&str]) -> anyhow::Result<Self> {
        use clap::{Args as _, FromArgMatches as _};
        let mut command = Settings::augment_args(Command::new("weave").no_binary_name(true));
        let matches = command.try_get_matches_from_mut(options)?;
        let mut settings = Settings::from_arg_matches(&matches)?;
        if let Some(refusal) = settings.refusal() {
            anyhow::bail!(refusal);
        }
        settings.read_token()?;
        Ok(Self::new(settings, &command, &matches))
    }
}

/// Returns the values of one option: its default, its variable's, and that of the command line.
fn own_decision(settings: &Settings, arg: &Arg, matches: &ArgMatches) -> Decision {
    let name = arg.get_long().unwrap_or_default();
    let row = Setting::named(name);
    let declared = arg.get_default_values().first().and_then(|text| text.to_str()).unwrap_or_default();
    let mut decision =
        Decision::new(row.map_or(declared, |row| row.default), arg.get_env().and_then(OsStr::to_str));
    decision.is_flag = !arg.get_action().takes_values();
    let source = match matches.value_source(arg.get_id().as_str()) {
        Some(ValueSource::CommandLine) => Source::Option,
        Some(ValueSource::EnvVariable) => Source::Variable,
        Some(_) | None => return decision,
    };
    if let Some((_, variable)) = SECRETS.iter().find(|(option, _)| option.strip_prefix("--") == Some(name)) {
        decision
            .add("(not shown)", std::env::var_os(option_marker(variable)).map_or(source, |_| Source::Option));
        return decision;
    }
    let words = matches.get_raw(arg.get_id().as_str()).into_iter().flatten().map(OsStr::to_string_lossy);
    decision.add(&row.map_or_else(|| Vec::from_iter(words).join(","), |row| (row.read)(settings)), source);
    if source == Source::Option
        && let Some(text) = arg.get_env().and_then(|name| std::env::var_os(name)?.into_string().ok())
    {
        let normal = row.and_then(|row| (row.normalise)(&text).ok());
        decision.add(&normal.unwrap_or(text), Source::Variable);
    }
    decision
}

/// What a member list says about one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MeshValues {
    /// The rank of the values.
    pub source: Source,
    pub values: Values,
    pub has_policies: bool,
}

impl MeshValues {
    pub fn from_list(list: &MemberList, member: PeerName) -> Self {
        Self {
            source: if list.locked.value { Source::Mesh } else { Source::UnlockedMesh },
            values: options_of_member(&list.settings.value, member),
            has_policies: list.policies.value.is_some(),
        }
    }

    /// Returns the values of a new locked mesh: the founder's options, and otherwise the protections.
    pub fn founding(founder: &Invocation) -> Self {
        let mut values = Values::new();
        for setting in TABLE.iter().filter(|setting| setting.sharing == Sharing::Restart) {
            if founder.is_explicit(setting.name) {
                values.insert(setting.name.to_owned(), (setting.read)(&founder.settings));
            } else if let Some(protection) = setting.protection {
                values.insert(setting.name.to_owned(), protection.to_owned());
            }
        }
        if founder.settings.tunnels.password().is_some() {
            values.insert(ENCRYPT.name.to_owned(), "true".to_owned());
        }
        Self { source: Source::Mesh, values, has_policies: false }
    }

    /// Returns what an invited node assumes. Most locked meshes have this value, so it saves a restart.
    pub fn joining() -> Self {
        let values = [(NO_GATEWAY.name.to_owned(), "true".to_owned())].into();
        Self { source: Source::Joining, values, has_policies: false }
    }
}

/// Returns the options that the values of `weave set` give to a member.
pub fn options_of_member(shared: &Values, member: PeerName) -> Values {
    let mut options = shared.clone();
    options.retain(|name, _| Setting::named(name).is_none_or(Setting::has_option));
    let mut gateways = list_items(shared.get(GATEWAYS.name).map_or("", String::as_str));
    if gateways.any(|name| name.parse().ok() == Some(member)) {
        options.insert(NO_GATEWAY.name.to_owned(), "false".to_owned());
    }
    options
}

/// Everything on which the settings of an agent depend.
#[derive(Debug, Clone)]
pub struct Sources {
    pub own: Invocation,
    pub token: Values,
    /// Whether the node has joined the mesh of a cluster from outside.
    pub is_outside: bool,
    /// `None` if the mesh was never locked.
    pub mesh: Option<MeshValues>,
}
