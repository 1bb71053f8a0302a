//! The table of the settings that have other sources than the command line, or that must not be lost.
//!
//! A row declares the option, its field in [`NetworkSettings`], and its [`Setting`]. Tokens, `weave set`, `weave settings`, the
//! comparison of peers, the warnings and the manual's reference all follow from the rows.

use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::path::PathBuf;

use clap::{ArgAction, Args};
use weave_dns::Domain;
use weave_proto::peer::settings::{AdvertisedSetting, DEFAULT_DOMAIN};
use weave_proto::{Cidr, Ipv6Prefix, names};
use weave_reporting::notes::ProblemKind;

use crate::values::{
    List, OFF, OrOff, SettingValue, TEMPORARY_ADVICE, ValueError, normalise, parse_lenient_switch,
};
use crate::{DEFAULT_RANGE, Mtu, Settings};

/// Values in their usual spelling, by the names of their settings.
pub type Values = BTreeMap<String, String>;

/// The rules of one setting.
#[derive(Debug, Clone, Copy)]
pub struct Setting {
    /// The option without its hyphens, and the key of `weave set`.
    pub name: &'static str,
    pub variable: &'static str,
    pub default: &'static str,
    /// The chart's key, unless it takes the variable in `env`.
    pub chart_key: Option<&'static str>,
    /// Whether all nodes need the same value. A token then passes it on.
    pub must_agree: bool,
    pub comparison: Option<Comparison>,
    pub sharing: Sharing,
    pub default_rule: DefaultRule,
    /// Whether the value marks members. It can then name an invitation in place of its members, and has no
    /// effect on a revoked node.
    pub marks_members: bool,
    /// The value that protects containers. A new locked mesh has it.
    pub protection: Option<&'static str>,
    /// What happens on a node that loses its value, and so has the default. The agent then warns.
    pub loss: Option<&'static str>,
    /// What the operator may not expect of `weave set`.
    pub after_change: Option<&'static str>,
    /// The problems of a node that leave the mesh's value without its effect.
    pub obstacle: Option<ProblemKind>,
    /// How the operator changes the value, if another command than `weave set` does that.
    pub(crate) other_command: Option<&'static str>,
    /// How the operator gives only some members of a locked mesh another value, if that is possible.
    pub(crate) for_single_members: Option<&'static str>,
    /// Checks a value, and returns its usual spelling.
    pub normalise: fn(&str) -> Result<String, ValueError>,
    pub(crate) read: fn(&Settings) -> String,
    pub(crate) write: fn(&mut Settings, &str) -> Result<(), ValueError>,
}

/// How a locked mesh gives a value to its nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sharing {
    /// Each node has its own.
    Never,
    /// By `weave set`, for which the agents restart themselves.
    Restart,
    /// By `weave set`. The value is a list of members or one of these words. No node has an option for it.
    Members(&'static [&'static str]),
    /// By `weave policy apply`, without a restart.
    Policies,
}

/// How `weave set` treats the default of a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DefaultRule {
    LikeOtherValues,
    /// The default removes the key, because an agent of 0.3.0 reports a key that it does not know.
    NeverStored,
    /// The JSON has the default if the key is not set.
    AlwaysShown,
}

/// How the status names peers with another value.
#[derive(Debug, Clone, Copy)]
pub struct Comparison {
    pub advertised: AdvertisedSetting,
    pub problem: ProblemKind,
    pub effect: &'static str,
    /// What advice has in the place of the peers' value.
    pub placeholder: &'static str,
}

impl Setting {
    /// Returns a setting without any rules.
    pub const fn plain(name: &'static str, variable: &'static str) -> Self {
        Self {
            name,
            variable,
            default: OFF,
            chart_key: None,
            must_agree: false,
            comparison: None,
            sharing: Sharing::Never,
            default_rule: DefaultRule::LikeOtherValues,
            marks_members: false,
            protection: None,
            loss: None,
            after_change: None,
            obstacle: None,
            other_command: None,
            for_single_members: None,
            normalise: |text| Ok(text.to_ascii_lowercase()),
            read: |_| String::new(),
            write: |_, _| Ok(()),
        }
    }

    pub fn named(name: &str) -> Option<&'static Self> {
        TABLE.iter().find(|setting| setting.name == name)
    }

    /// Returns whether `weave set` takes this setting.
    pub const fn is_shared(&self) -> bool {
        matches!(self.sharing, Sharing::Restart | Sharing::Members(_))
    }

    pub const fn has_option(&self) -> bool {
        !matches!(self.sharing, Sharing::Members(_))
    }
}

/// Declares the rows. The type of a field is its parser: see [`SettingValue`].
macro_rules! table {
    ($(
        $(#[$($attribute:tt)*])*
        $field:ident: $type:ty => $row:ident($name:literal, $variable:literal $(, $default:expr)?) { $($rules:tt)* }
    )+) => {
        /// The values of the table's settings.
        #[derive(Debug, Clone, PartialEq, Eq, Args)]
        #[command(next_help_heading = "The network")]
        pub struct NetworkSettings {$(
            #[arg(long = $name, env = $variable, $(default_value = $default,)? value_parser = <$type>::parse_value)]
            $(#[$($attribute)*])*
            pub $field: $type,
        )+}

        $(pub const $row: Setting = Setting {
            $(default: $default,)?
            normalise: normalise::<$type>,
            read: |settings| settings.network.$field.text(),
            write: |settings, text| <$type>::parse_value(text).map(|value| settings.network.$field = value),
            $($rules)*
            ..Setting::plain($name, $variable)
        };)+

        pub static TABLE: &[Setting] = &[$($row,)+ SECOND_NAMES, OUTSIDE_CLUSTER, GATEWAYS, FLOW_READERS, OFTEN_OFF, TEMPORARY];
    };
}

table! {
    /// Encrypt packets of pods between nodes
    ///
    /// Packets between two peers are encrypted if at least one of the two has this option.
    #[arg(value_name = "SWITCH", num_args = 0..=1, require_equals = true, action = ArgAction::Set,
          default_missing_value = "true", value_parser = parse_lenient_switch, overrides_with = "encrypt")]
    encrypt: bool => ENCRYPT("encrypt", "WEAVE_ENCRYPT", "false") {
        chart_key: Some("encryption.enabled"),
        must_agree: true,
        sharing: Sharing::Restart,
        protection: Some("true"),
        loss: Some("packets of containers can travel unencrypted and be forged"),
    }

    /// Do not encrypt packets to peers in these networks: CIDR,… or off
    ///
    /// Packets between two peers are unencrypted only if both peers allow it.
    #[arg(value_name = "CIDRS", value_parser = <List<Cidr>>::parse_value)]
    trusted_subnets: Vec<List<Cidr>> => TRUSTED_SUBNETS("trusted-subnets", "WEAVE_TRUSTED_SUBNETS", OFF) {
        sharing: Sharing::Restart,
        protection: Some(OFF),
        loss: Some("packets within the trusted subnets travel unencrypted"),
    }

    /// Drop packets that other hosts route to the pod CIDR through this node
    ///
    /// Use it if untrusted hosts share the node's network. Published ports and Services keep working.
    #[arg(value_name = "SWITCH", num_args = 0..=1, require_equals = true, action = ArgAction::Set,
          default_missing_value = "true", value_parser = parse_lenient_switch)]
    no_gateway: bool => NO_GATEWAY("no-gateway", "WEAVE_NO_GATEWAY", "false") {
        sharing: Sharing::Restart,
        protection: Some("true"),
        loss: Some("hosts in the node's network can reach all containers"),
        after_change: Some("with no-gateway=true, only the nodes of `weave set gateways=NODE,…` are open"),
        for_single_members: Some("name the open nodes with `weave set no-gateway=true gateways=NODE,…` on the admin node"),
    }

    /// Carry multicast and broadcast between pods. Only nodes with this option take part
    #[arg(value_name = "SWITCH", num_args = 0..=1, require_equals = true, action = ArgAction::Set,
          default_missing_value = "true", value_parser = parse_lenient_switch, overrides_with = "multicast")]
    multicast: bool => MULTICAST("multicast", "WEAVE_MULTICAST", "false") {
        chart_key: Some("multicast"),
        must_agree: true,
        comparison: Some(Comparison {
            advertised: AdvertisedSetting::Multicast,
            problem: ProblemKind::DifferentMulticast,
            effect: "multicast does not reach the peers that have it off",
            placeholder: "true",
        }),
        sharing: Sharing::Restart,
        after_change: Some("running containers with a second network get or lose the routes for multicast when they restart"),
        obstacle: Some(ProblemKind::MulticastForwarding),
    }

    /// The MTU of pods; 0 derives it from the underlay network
    #[arg(value_name = "BYTES")]
    mtu: Mtu => MTU("mtu", "WEAVE_MTU", "0") {
        sharing: Sharing::Restart,
        after_change: Some(
            "running containers keep their MTU until they restart. `weave check` shows whether the network carries the new one"
        ),
    }

    /// Keep the eBPF fast path off the uplink, so that the firewall sees each outer VXLAN packet
    #[arg(value_name = "SWITCH", num_args = 0..=1, require_equals = true, action = ArgAction::Set,
          default_missing_value = "true", value_parser = parse_lenient_switch)]
    no_shortcut: bool => NO_SHORTCUT("no-shortcut", "WEAVE_NO_SHORTCUT", "false") {
        sharing: Sharing::Restart,
    }

    /// The pod CIDR. All peers need the same
    ///
    /// It must not overlap with a network that the hosts use. In Kubernetes, the default is the cluster's pod CIDR, if it has one.
    #[arg(value_name = "CIDR", overrides_with = "range")]
    range: Cidr => RANGE("ipalloc-range", "IPALLOC_RANGE", DEFAULT_RANGE) {
        chart_key: Some("ipallocRange"),
        must_agree: true,
    }

    /// Also give each new pod an IPv6 address: a prefix of /96 or shorter, auto or off
    ///
    /// All peers need the same. The address is the prefix followed by the pod's IPv4 address. auto derives a
    /// unique local prefix from the mesh. The network between the nodes needs no IPv6.
    #[arg(value_name = "PREFIX", overrides_with = "ipv6_prefix")]
    ipv6_prefix: OrOff<Ipv6Prefix> => IPV6_PREFIX("ipv6-prefix", "WEAVE_IPV6_PREFIX", OFF) {
        chart_key: Some("ipv6Prefix"),
        must_agree: true,
        comparison: Some(Comparison {
            advertised: AdvertisedSetting::Ipv6Range,
            problem: ProblemKind::DifferentIpv6Prefix,
            effect: "peers disagree about IPv6, so their pods reach each other only by IPv4",
            placeholder: "PREFIX",
        }),
        sharing: Sharing::Restart,
        loss: Some("containers cannot use their IPv6 addresses"),
        after_change: Some(
            "running containers have no working IPv6 address now: create those that need one again, and Docker's network too"
        ),
        obstacle: Some(ProblemKind::NoIpv6),
    }

    /// The domain of the containers' names
    #[arg(value_name = "DOMAIN", overrides_with = "dns_domain")]
    dns_domain: Domain => DNS_DOMAIN("dns-domain", "WEAVE_DNS_DOMAIN", DEFAULT_DOMAIN) {
        must_agree: true,
        comparison: Some(Comparison {
            advertised: AdvertisedSetting::DnsDomain,
            problem: ProblemKind::DifferentDomain,
            effect: "names do not resolve on peers with another DNS domain",
            placeholder: "DOMAIN",
        }),
        sharing: Sharing::Restart,
        after_change: Some(
            "containers resolve no outside name in the domain. Running ones keep their search domain until they are created again"
        ),
        obstacle: Some(ProblemKind::HiddenPeerName),
    }

    /// Also accept peers on this TCP port, such as 443, for nodes that cannot use UDP
    ///
    /// The join token then has the address. A node dials it only while UDP gets no response.
    #[arg(value_name = "PORT")]
    tcp_port: OrOff<NonZeroU16> => TCP_PORT("tcp-port", "WEAVE_TCP_PORT", OFF) {
        chart_key: Some("tcpPort"),
        loss: Some("nodes without UDP cannot connect"),
    }

    /// Enforce the network policies in this directory, without Kubernetes
    ///
    /// They apply to this node's containers, so give all nodes the same files. The directory has the
    /// manifests that `weave policy check` reads. A changed file applies within a second. While a file has an
    /// error, the last good policies stay in force.
    #[arg(value_name = "DIR", value_parser = clap::value_parser!(PathBuf))]
    policy_dir: Option<PathBuf> => POLICY_DIR("policy-dir", "WEAVE_POLICY_DIR") {
        comparison: Some(Comparison {
            advertised: AdvertisedSetting::Policies,
            problem: ProblemKind::DifferentPolicies,
            effect: "peers enforce different network policies, unless all have a copy of the same files",
            placeholder: "FOLDER",
        }),
        sharing: Sharing::Policies,
        loss: Some("no network policy protects the node's containers"),
    }
}

/// All commands have this option, so the command line declares it.
pub const SECOND_NAMES: Setting = Setting {
    default: "false",
    chart_key: Some("secondNames"),
    must_agree: true,
    normalise: normalise::<bool>,
    read: |settings| settings.names.are_second().text(),
    write: |settings, text| {
        settings.use_names(if bool::parse_value(text)? { &names::SECOND } else { &names::USUAL });
        Ok(())
    },
    ..Setting::plain("second-names", "WEAVE_SECOND_NAMES")
};

/// The client of Kubernetes needs this option, so it is declared with those of Kubernetes.
pub const OUTSIDE_CLUSTER: Setting = Setting {
    default: "false",
    must_agree: true,
    normalise: normalise::<bool>,
    read: |settings| settings.kubernetes.outside_cluster.text(),
    write: |settings, text| bool::parse_value(text).map(|value| settings.kubernetes.outside_cluster = value),
    ..Setting::plain("outside-cluster", "WEAVE_OUTSIDE_CLUSTER")
};

/// The members that have `no-gateway=false`, while the mesh has `no-gateway=true`.
pub const GATEWAYS: Setting = Setting {
    default: "none",
    after_change: Some(
        "all other nodes close, but a former gateway stays open while its agent is stopped or cut off",
    ),
    sharing: Sharing::Members(&["none"]),
    default_rule: DefaultRule::NeverStored,
    ..Setting::plain("gateways", "")
};

/// The members that may read the logs and the settings of other nodes.
pub const FLOW_READERS: Setting = Setting {
    default: "admin",
    sharing: Sharing::Members(&["admin", "all"]),
    default_rule: DefaultRule::AlwaysShown,
    ..Setting::plain("flow-readers", "")
};

/// The members whose absence is no problem. The ID of an invitation stands for its members.
pub const OFTEN_OFF: Setting = Setting {
    default: "none",
    sharing: Sharing::Members(&["none"]),
    default_rule: DefaultRule::NeverStored,
    marks_members: true,
    ..Setting::plain("often-off", "")
};

/// The invitations whose members are revoked after an absence, each as `ID:SECONDS`.
pub const TEMPORARY: Setting = Setting {
    default: "none",
    sharing: Sharing::Members(&[]),
    other_command: Some(TEMPORARY_ADVICE),
    normalise: |_| Err(ValueError::Temporary),
    ..Setting::plain("temporary", "")
};

/// The option that gives [`POLICY_DIR`] its default explicitly.
pub(crate) const NO_POLICIES: Setting = Setting::plain("no-policies", "WEAVE_NO_POLICIES");

/// The option that founds a locked mesh. `weave unlock` overrules it.
pub(crate) const LOCKED: Setting = Setting::plain("locked", "WEAVE_LOCKED");

/// The option that lists the transports. A mesh that encrypts can add to it.
pub(crate) const METHODS: Setting = Setting::plain("methods", "");
