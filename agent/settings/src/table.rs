//! The table of the settings that have other sources than the command line, or that must not be lost.
//!
//! A row declares the option, its field in [`NetworkSettings`], and its [`Setting`]. Tokens, `weave set`,
//! `weave settings`, the comparison of peers, the warnings and the manual's reference all follow from the rows.
//! The rows without an option are in `member_lists`, and those for options of other groups in `kept_options`.

mod kept_options;
mod member_lists;
mod setting;

use std::collections::BTreeMap;
use std::num::NonZeroU16;
use std::path::PathBuf;

use clap::{ArgAction, Args};
use weave_dns::Domain;
use weave_proto::peer::settings::{AdvertisedSetting, DEFAULT_DOMAIN};
use weave_proto::{Cidr, Ipv6Prefix, names};
use weave_reporting::notes::ProblemKind;

use self::setting::NodeOption;
use crate::values::{
    List, OFF, OptionForm, OrOff, SWITCH_OFF, SWITCH_ON, SettingValue, parse_lenient_switch,
};
use crate::{DEFAULT_RANGE, Encrypt, Mtu};

pub(crate) use self::kept_options::{ACCELERATE, FORWARD_ACCEPT, NO_FASTDP};
pub use self::member_lists::{FLOW_READERS, GATEWAYS, OFTEN_OFF, TEMPORARY};
pub use self::setting::{Comparison, DefaultRule, Setting, Sharing};

/// Values in their usual spelling, by the names of their settings.
pub type Values = BTreeMap<String, String>;

/// Declares the rows. Each has the help text, clap's attributes, and then this form:
///
/// ```text
/// field: Type => CONSTANT("option", "VARIABLE", default) { fields of the Setting }
/// ```
/// The type is also the parser: see [`SettingValue`]. An option without a default is `off` unless it is given.
macro_rules! table {
    (@default) => { OFF };
    (@default $default:expr) => { $default };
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
            $($rules)*
            ..Setting::with_option::<$type>($name, table!(@default $($default)?), NodeOption {
                variable: $variable,
                form: <$type as SettingValue>::FORM,
                read: |settings| settings.network.$field.text(),
                write: |settings, text| {
                    settings.network.$field = <$type>::parse_value(text)?;
                    Ok(())
                },
            })
        };)+

        pub static TABLE: &[Setting] = &[$($row,)+ NO_FASTDP, FORWARD_ACCEPT, ACCELERATE, SECOND_NAMES, OUTSIDE_CLUSTER, GATEWAYS, FLOW_READERS, OFTEN_OFF, TEMPORARY];
    };
}

table! {
    /// Encrypt packets of pods between nodes: true, false or auto
    ///
    /// auto encrypts those that cross the internet. Packets between two peers are encrypted if at least one of
    /// the two asks for that.
    #[arg(value_name = "SWITCH", num_args = 0..=1, require_equals = true, action = ArgAction::Set,
          default_missing_value = SWITCH_ON, value_parser = Encrypt::parse_leniently, overrides_with = "encrypt")]
    encrypt: Encrypt => ENCRYPT("encrypt", "WEAVE_ENCRYPT", Encrypt::AUTO) {
        chart_key: Some("encryption.enabled"),
        must_agree: true,
        sharing: Sharing::Restart,
        protection: Some(SWITCH_ON),
        loss: Some("packets of containers can travel unencrypted and be forged"),
        is_kept: true,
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
    /// false makes the node a gateway, which admits all hosts in its network. In either case, published ports and Services keep working.
    #[arg(value_name = "SWITCH", num_args = 0..=1, require_equals = true, action = ArgAction::Set,
          default_missing_value = SWITCH_ON, value_parser = parse_lenient_switch)]
    no_gateway: bool => NO_GATEWAY("no-gateway", "WEAVE_NO_GATEWAY", SWITCH_ON) {
        sharing: Sharing::Restart,
        protection: Some(SWITCH_ON),
        loss: Some("hosts in the node's network can reach all containers"),
        after_change: Some("with no-gateway=true, only the nodes of `weave set gateways=NODE,…` are open"),
        for_single_members: Some("name the open nodes with `weave set gateways=NODE,…` on the admin node"),
    }

    /// Carry multicast and broadcast between pods. Only nodes with this option take part
    #[arg(value_name = "SWITCH", num_args = 0..=1, require_equals = true, action = ArgAction::Set,
          default_missing_value = SWITCH_ON, value_parser = parse_lenient_switch, overrides_with = "multicast")]
    multicast: bool => MULTICAST("multicast", "WEAVE_MULTICAST", SWITCH_OFF) {
        chart_key: Some("multicast"),
        must_agree: true,
        comparison: Some(Comparison {
            advertised: AdvertisedSetting::Multicast,
            problem: ProblemKind::DifferentMulticast,
            effect: "multicast does not reach the peers that have it off",
            placeholder: SWITCH_ON,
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
          default_missing_value = SWITCH_ON, value_parser = parse_lenient_switch)]
    no_shortcut: bool => NO_SHORTCUT("no-shortcut", "WEAVE_NO_SHORTCUT", SWITCH_OFF) {
        sharing: Sharing::Restart,
        is_kept: true,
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
        is_kept: true,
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
        is_kept: true,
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
        is_kept: true,
    }
}

impl NetworkSettings {
    /// Returns the ranges of pods that are known before the first split: the IPv4 range, and that of a given
    /// IPv6 prefix.
    pub fn ranges(&self) -> impl Iterator<Item = Cidr> + use<> {
        // The prefix `auto` derives from the mesh's ID, which does not exist yet.
        let ipv6 = self.ipv6_prefix.and_then(|prefix| prefix.range(self.range, None));
        [self.range].into_iter().chain(ipv6.map(Cidr::from))
    }
}

/// All commands have this option, so the command line declares it.
pub const SECOND_NAMES: Setting = Setting {
    chart_key: Some("secondNames"),
    must_agree: true,
    ..Setting::with_option::<bool>(
        "second-names",
        SWITCH_OFF,
        NodeOption {
            variable: "WEAVE_SECOND_NAMES",
            form: OptionForm::Switch,
            read: |settings| settings.names.are_second().text(),
            write: |settings, text| {
                let are_second = bool::parse_value(text)?;
                settings.use_names(if are_second { &names::SECOND } else { &names::USUAL });
                Ok(())
            },
        },
    )
};

/// The client of Kubernetes needs this option, so it is declared with those of Kubernetes.
pub const OUTSIDE_CLUSTER: Setting = Setting {
    must_agree: true,
    ..Setting::with_option::<bool>(
        "outside-cluster",
        SWITCH_OFF,
        NodeOption {
            variable: "WEAVE_OUTSIDE_CLUSTER",
            form: OptionForm::Switch,
            read: |settings| settings.kubernetes.outside_cluster.text(),
            write: |settings, text| {
                settings.kubernetes.outside_cluster = bool::parse_value(text)?;
                Ok(())
            },
        },
    )
};
