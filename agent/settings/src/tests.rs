use std::num::{NonZeroU16, NonZeroU32};
use std::path::Path;

use clap::Parser;
use weave_node::spec::ForwardAccept;
use weave_paths::Method;
use weave_proto::Cidr;

use super::*;

#[derive(Debug, Parser)]
struct Launch {
    #[command(flatten)]
    settings: Settings,
}

fn parse(args: &[&str]) -> Result<Settings, String> {
    let args = std::iter::once("weave").chain(args.iter().copied());
    Launch::try_parse_from(args).map(|launch| launch.settings).map_err(|error| error.to_string())
}

#[test]
fn default_settings_are_those_of_weave_net() {
    let settings = parse(&[]).unwrap();
    assert_eq!(settings.network.range, Cidr::DEFAULT_POD_CIDR);
    assert_eq!(settings.mesh.port.get(), 6783);
    assert_eq!(settings.mesh.conn_limit, ConnLimit(NonZeroU32::new(200)));
    assert_eq!(settings.network.range.to_string(), "10.32.0.0/12");
    assert_eq!(settings.ipam.init, IpallocInit::Consensus(None));
    assert_eq!(settings.network.mtu, Mtu(None));
    assert_eq!(settings.http.http_addr.to_string(), "127.0.0.1:6784");
    assert_eq!(settings.http.metrics_addr.to_string(), "127.0.0.1:6782");
    assert_eq!(settings.paths.data_dir, Path::new("/var/lib/weave"));
    assert!(settings.mesh.peers.is_empty() && !settings.mesh.resume && settings.check().is_ok());
    assert!(!settings.nickname().as_str().is_empty());
    assert_eq!(
        settings.mesh.listen_addresses(),
        ["[::]:6783".parse().unwrap(), "0.0.0.0:6783".parse().unwrap()]
    );
}

#[test]
fn every_flag_sets_its_setting() {
    let args = "--secret-file /s --nickname n --machine-id m --host 10.0.0.1 --port 7000 --resume --no-discovery \
                 --conn-limit 0 --ipalloc-range 10.128.0.0/16 --ipalloc-init consensus=3 --mtu 1400 \
                 --no-masq-local --forward-accept never --http-addr off --metrics-addr :9 --log-level warning \
                 --log-format json --data-dir /d 10.0.0.2 node3:7001";
    let settings = parse(&args.split_whitespace().collect::<Vec<_>>()).unwrap();
    assert_eq!(settings.identity.secret_file.as_deref(), Some(Path::new("/s")));
    assert_eq!(settings.nickname().as_str(), "n");
    assert_eq!(settings.identity.machine_id.as_deref(), Some("m"));
    assert_eq!(settings.mesh.listen_addresses(), ["10.0.0.1:7000".parse().unwrap()]);
    assert!(settings.mesh.resume && settings.mesh.no_discovery);
    assert_eq!(settings.mesh.conn_limit, ConnLimit(None));
    assert_eq!(settings.mesh.peers.concat(), ["10.0.0.2".parse().unwrap(), "node3:7001".parse().unwrap()]);
    assert_eq!(settings.network.range.to_string(), "10.128.0.0/16");
    assert_eq!(settings.ipam.init, IpallocInit::Consensus(NonZeroU16::new(3)));
    assert_eq!(settings.network.mtu, Mtu(NonZeroU16::new(1400)));
    assert_eq!(settings.kept_clients(), KeptClients::All);
    assert_eq!(settings.node.forward_accept, ForwardAccept::Never);
    assert_eq!(settings.http.http_addr, ListenAddress::Off);
    assert_eq!(settings.log, LogSettings { level: LogLevel::Warning, format: LogFormat::Json });
    assert!(!settings.mesh.peers.is_empty());
}

#[test]
fn errors_name_flag_value_and_remedy() {
    for (args, parts) in [
        ("--port 0", vec!["--port", "'0'", "from 1 to 65535"]),
        ("--port 6784", vec!["packets of pods", "6783"]),
        ("--port 6785", vec!["packets of pods", "6783"]),
        ("--port x", vec!["--port", "'x'"]),
        ("--host node1", vec!["--host", "node1"]),
        ("--conn-limit -1", vec!["unexpected argument"]),
        ("--conn-limit many", vec!["--conn-limit", "0 for no limit"]),
        ("--ipalloc-range 10.32.0.0", vec!["--ipalloc-range", "write it like 10.32.0.0/12"]),
        ("--ipalloc-range 10.32.0.1/12", vec!["host bits", "10.32.0.0/12"]),
        ("--ipalloc-range 10.32.0.0/31", vec!["between a /8 and a /29"]),
        ("--ipalloc-range 0.0.0.0/0", vec!["between a /8 and a /29"]),
        ("--ipalloc-range 127.0.0.0/8", vec!["reserved"]),
        ("--ipalloc-range 224.0.0.0/8", vec!["reserved"]),
        ("--ipalloc-range 169.254.0.0/16", vec!["reserved"]),
        ("--ipalloc-range 250.0.0.0/8", vec!["240.0.0.0"]),
        ("--ipalloc-range fd00::/64", vec!["IPv4 addresses only"]),
        ("--ipalloc-init consensus=0", vec!["number of founders"]),
        ("--mtu 100", vec!["--mtu", "576"]),
        ("--mtu 70000", vec!["--mtu", "8950"]),
        ("--forward-accept maybe", vec!["auto", "never"]),
        ("--http-addr localhost", vec!["IP:PORT"]),
        ("--log-level loud", vec!["info"]),
        ("10.0.0.300", vec!["10.0.0.300", "neither an IP address"]),
        ("fd00::7:6783:x", vec!["fd00::7:6783:x"]),
    ] {
        let error = parse(&args.split_whitespace().collect::<Vec<_>>()).unwrap_err();
        for part in parts {
            assert!(error.contains(part), "{args}: {part:?} is not in {error}");
        }
    }
    assert!(parse(&["--nickname", ""]).unwrap_err().contains("printable"));
    assert!(parse(&["--nickname", "a\nb"]).unwrap_err().contains("printable"));
    assert!(parse(&["--machine-id", " "]).unwrap_err().contains("not empty"));
}

#[test]
fn password_enables_encryption_and_is_not_printed() {
    let encrypts =
        |word| resolve::tests::resolved(&["--password", word], None).settings.network.encrypt.is_always();
    let settings = parse(&["--password", "hunter2"]).unwrap();
    assert!(settings.check().is_ok() && encrypts("hunter2"));
    assert_eq!(settings.tunnels.password(), Some("hunter2"));
    assert!(!format!("{settings:?}").contains("hunter2"));
    assert!(!encrypts(""));
}

#[test]
fn contradictory_tunnel_settings_are_refused_with_the_remedy() {
    for (args, part) in [
        ("--password p --secret-file /s", "not both"),
        ("--migrate-from flannel=10.40.0.0/16", "overlaps that of Flannel"),
        ("--migrate-from flannel=10.0.0.0/8", "overlaps that of Flannel"),
        ("--migrate-from weave-net --ipalloc-range 10.48.0.0/12", "add --second-names"),
        ("--ipv6-only", "needs --ipv6-prefix"),
        ("--password p --token weave-join-x", "not both"),
        ("--open-to-anyone --secret-file /s", "not both"),
        ("--kubernetes --token weave-join-x", "from the cluster"),
        ("--kubernetes --open-to-anyone", "from the cluster"),
        ("--encrypt --open-to-anyone", "remove --open-to-anyone"),
        ("--password p --methods fastdp", "add sleeve"),
        ("--methods fastdp --no-fastdp", "no method"),
    ] {
        let refusal = parse(&args.split_whitespace().collect::<Vec<_>>()).unwrap().check();
        assert!(
            refusal.as_ref().is_err_and(|conflict| conflict.to_string().contains(part)),
            "{args}: {refusal:?}"
        );
    }
    let settings = parse(&["--encrypt", "--secret-file", "/s", "--no-fastdp"]).unwrap();
    settings.check().unwrap();
    assert!(settings.tunnels.allows(Method::Sleeve) && !settings.tunnels.allows(Method::FastDp));
    let given = parse(&["--methods", "sleeve,fastdp", "--trusted-subnets", "10.0.0.0/8,fd00::/8"]).unwrap();
    assert!(given.tunnels.allows(Method::FastDp) && !given.tunnels.allows(Method::Quic));
    assert_eq!(given.network.trusted_subnets.concat().len(), 2);
}

#[test]
fn kubernetes_keeps_client_addresses_by_default() {
    let kept = |arguments: &[&str]| parse(arguments).unwrap().kept_clients();
    assert_eq!(kept(&[]), KeptClients::OfPublishedPorts);
    assert_eq!(kept(&["--kubernetes"]), KeptClients::All);
    assert_eq!(kept(&["--kubernetes", "--no-masq-local=0"]), KeptClients::Nobody);
    assert_eq!(kept(&["--no-masq-local", "10.0.0.2"]), KeptClients::All);
}

#[test]
fn dns_is_served_only_outside_kubernetes() {
    assert!(parse(&[]).unwrap().serves_dns());
    assert!(!parse(&["--kubernetes"]).unwrap().serves_dns());
}

#[test]
fn network_policies_are_enforced_unless_switched_off() {
    assert!(parse(&["--kubernetes"]).unwrap().kubernetes.expect_npc);
    assert!(!parse(&["--kubernetes", "--expect-npc=0"]).unwrap().kubernetes.expect_npc);
}

#[test]
fn kube_peers_may_be_separated_by_spaces_or_commas() {
    let settings = parse(&["--kubernetes", "--kube-peers", "10.0.0.2 10.0.0.3,node4"]).unwrap();
    let peers: Vec<_> = settings.kubernetes.kube_peers.0.iter().map(ToString::to_string).collect();
    assert_eq!(peers, ["10.0.0.2", "10.0.0.3", "node4"]);
    assert!(parse(&["--kube-peers", "10.0.0.300"]).unwrap_err().contains("10.0.0.300"));
}

#[test]
fn resumed_agent_is_not_alone() {
    assert!(parse(&["--resume"]).unwrap().mesh.resume);
}

mod properties {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn printed_target_parses_to_the_same(text in "\\PC{0,40}|[0-9a-f:.\\[\\]]{0,30}") {
            if let Ok(target) = text.parse::<Target>() {
                prop_assert_eq!(target.to_string().parse::<Target>().ok(), Some(target));
            }
        }

        #[test]
        fn printed_listen_address_parses_to_the_same(text in "\\PC{0,20}|[0-9:.\\[\\]]{0,20}") {
            if let Ok(address) = text.parse::<ListenAddress>() {
                prop_assert_eq!(address.to_string().parse::<ListenAddress>().ok(), Some(address));
            }
        }

        #[test]
        fn printed_init_mode_parses_to_the_same(text in "\\PC{0,20}|(consensus|seed|observer)=?[0-9a-f:,]{0,40}") {
            if let Ok(init) = text.parse::<IpallocInit>() {
                prop_assert_eq!(init.to_string().parse::<IpallocInit>().ok(), Some(init));
            }
        }
    }
}

#[test]
fn networks_ignore_blanks_and_refuse_other_values() {
    let networks: Networks = "\u{feff}10.0.0.0/8 , 0.0.0.0/0,\r\n".parse().unwrap();
    assert_eq!(networks.0, ["10.0.0.0/8".parse().unwrap(), "0.0.0.0/0".parse().unwrap()]);
    for text in ["true", "fd00::1/8", "10.0.0.1/8", &"10.0.0.0/8,".repeat(65)] {
        assert!(parse(&["--no-masquerade", text]).is_err(), "{text}");
    }
}

#[test]
fn forward_accept_means_the_same_in_capitals() {
    use clap::{CommandFactory as _, FromArgMatches as _};
    // The command line sets this for all options with choices.
    let command = Launch::command().mut_arg("forward_accept", |arg| arg.ignore_case(true));
    for (word, expected) in [("AUTO", ForwardAccept::Auto), ("Never", ForwardAccept::Never)] {
        let matches = command.clone().get_matches_from(["weave", "--forward-accept", word]);
        assert_eq!(Launch::from_arg_matches(&matches).unwrap().settings.node.forward_accept, expected);
    }
}
