//! The sources of settings, and their order of precedence.

mod invocation;

use serde::{Deserialize, Serialize};
use weave_proto::peer::members::MemberList;
use weave_proto::{PeerName, routes};

use crate::table::{ENCRYPT, GATEWAYS, NO_GATEWAY, Setting, Sharing, TABLE, Values};
use crate::values::{SWITCH_OFF, SWITCH_ON, list_items};

pub use self::invocation::Invocation;

/// The variable in which an agent that restarts in place passes its state to the next one.
pub const RESTART_VARIABLE: &str = "_WEAVE_RESTART";

/// The file in the run directory that lists the HTTP ports of an agent with `--handover`.
pub const HTTP_PORTS: &str = "http-ports";

/// The options whose values never leave the agent, and their variables.
pub const SECRETS: [(&str, &str); 3] =
    [("--token", TOKEN), ("--password", PASSWORD), ("--https-proxy", "HTTPS_PROXY")];
pub const TOKEN: &str = "WEAVE_TOKEN";
pub const PASSWORD: &str = "WEAVE_PASSWORD";

/// Returns the name of the variable that marks a secret as given on the command line.
///
/// Other users can read a command line, so the program moves such a secret into `variable`. Without the marker,
/// its source would then appear as [`Source::Variable`].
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
    /// An earlier start, for the settings that [are kept](Setting::is_kept).
    Saved,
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
    /// A Kubernetes cluster: its pod CIDR, the encryption of its other Nodes, or its mesh, which the node has joined from outside.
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
            Self::Saved => "an earlier start",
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

    /// Adds the value of a further source. It becomes the chosen one if that source is the strongest.
    pub fn add(&mut self, value: &str, source: Source) {
        let new = SourcedValue::new(value, source);
        let weaker = if source > self.chosen.source { std::mem::replace(&mut self.chosen, new) } else { new };
        let index = self.overruled.partition_point(|other| other.source > weaker.source);
        self.overruled.insert(index, weaker);
    }

    /// Returns the values of all sources, the strongest first.
    pub fn all(&self) -> impl Iterator<Item = &SourcedValue> {
        [&self.chosen].into_iter().chain(&self.overruled)
    }

    /// Returns the value that the node has if its locked mesh sets none.
    pub fn without_mesh(&self) -> &SourcedValue {
        self.all().find(|value| !value.source.is_locked_mesh()).unwrap_or(&self.chosen)
    }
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
            if founder.is_explicit(setting.name)
                && let Some(own) = setting.read(&founder.settings)
            {
                values.insert(setting.name.to_owned(), own);
            } else if let Some(protection) = setting.protection {
                values.insert(setting.name.to_owned(), protection.to_owned());
            }
        }
        if founder.settings.tunnels.password().is_some() {
            values.insert(ENCRYPT.name.to_owned(), SWITCH_ON.to_owned());
        }
        Self { source: Source::Mesh, values, has_policies: false }
    }

    /// Returns what an invited node assumes. Most locked meshes have this value, so it saves a restart.
    pub fn joining() -> Self {
        let values = [(NO_GATEWAY.name.to_owned(), SWITCH_ON.to_owned())].into();
        Self { source: Source::Joining, values, has_policies: false }
    }
}

/// Returns the options that the values of `weave set` give to a member.
pub fn options_of_member(shared: &Values, member: PeerName) -> Values {
    let mut options = shared.clone();
    options.remove(routes::SETTING);
    // Unknown names stay, so that the node reports that it cannot apply them.
    options.retain(|name, _| Setting::named(name).is_none_or(Setting::has_option));
    if is_gateway(shared, member) {
        options.insert(NO_GATEWAY.name.to_owned(), SWITCH_OFF.to_owned());
    }
    options
}

fn is_gateway(shared: &Values, member: PeerName) -> bool {
    let Some(gateways) = shared.get(GATEWAYS.name) else { return false };
    list_items(gateways).any(|name| name.parse().ok() == Some(member))
}

/// Everything on which the settings of an agent depend.
#[derive(Debug, Clone)]
pub struct Sources {
    pub own: Invocation,
    pub token: Values,
    /// The values that the last start has saved.
    pub saved: Values,
    /// Whether the node has joined the mesh of a cluster from outside.
    pub is_outside: bool,
    /// `None` if the mesh was never locked.
    pub mesh: Option<MeshValues>,
}
