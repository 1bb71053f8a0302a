//! The optimised agent writes the rules that its source describes, and uses its memory correctly.
//!
//! Unit tests compare the same golden files with the development build. A fault of the optimiser shows only here.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use serde_json::json;
use weave_netns::api_server::kubernetes_flags;
use weave_netns::ns::Netns;
use weave_netns::probe::{PORT, Probe};
use weave_netns::{AgentOptions, Host, Lab, Pod, eventually, netfilter, run_in_lab};
use weave_policy::{ClusterState, Compiler, Labels, NamedPort, ObjectName, Policy, Protocol, nftables};

const GOLDEN_FIREWALL: &str =
    include_str!("../../../../agent/core/bridge/node/src/firewall/render/golden.nft");
/// The address of the node in [`GOLDEN_FIREWALL`].
const GOLDEN_ADDRESS: &str = "10.33.0.1";
const POD_CIDR: &str = "10.32.0.0/12";
const GOLDEN_POLICIES: &str = include_str!("../../../../agent/features/policies/engine/src/table/golden.nft");
/// The chains of [`GOLDEN_POLICIES`] that do not depend on the policies.
const FIXED_CHAINS: [&str; 12] = [
    "local_servers",
    "output",
    "judge_passed_on",
    "judge_restricted",
    "judge",
    "apply_policies",
    "judge_to_node",
    "forward",
    "input",
    "deny_egress",
    "deny_ingress",
    "reserve_labels",
];
/// The namespace that the lab names in CNI_ARGS.
const NAMESPACE: &str = "lab";
const SUPPRESSIONS: &str = concat!("--suppressions=", env!("CARGO_MANIFEST_DIR"), "/valgrind.supp");

/// Two nodes with encryption. The first has a firewall that drops forwarded packets, and a server with policies.
struct Scene {
    hosts: Vec<Arc<Host>>,
    server: Pod,
    friend: Pod,
    stranger: Pod,
    cluster: ClusterState,
}

impl Scene {
    /// Creates the pods, then restarts the first agent with policies. `wrapper` is the program that runs it.
    fn new(lab: &Lab, wrapper: &[&str]) -> Result<Self> {
        // The golden firewall keeps the addresses of clients, which is the default only on Kubernetes.
        let encrypted = |options: AgentOptions| {
            options.secret(&"0123456789abcdef".repeat(3)).flag("--encrypt").flag("--no-masq-local")
        };
        let hosts = lab.mesh_with(&["a", "b"], encrypted)?;
        let (server, friend, stranger) =
            (hosts[0].pod("server")?, hosts[1].pod("friend")?, hosts[1].pod("stranger")?);
        let cluster = cluster(&[&server, &friend, &stranger])?;
        let host = &hosts[0];
        host.stop_agent()?;
        // The next agent writes all tables again.
        host.ns()?.nft("flush ruleset")?;
        host.ns()?.run("iptables -P FORWARD DROP")?;
        // Without an API server, the agent enforces the policies that it has saved.
        std::fs::write(host.data_dir().join("network-policies.json"), serde_json::to_vec(&cluster)?)?;
        std::fs::write(host.data_dir().join("routes.json"), "[]")?;
        let mut options = encrypted(AgentOptions::with_peers(&[&hosts[1]]));
        options.flags.extend(kubernetes_flags(host, "https://127.0.0.1:6443")?);
        options.wrapper = wrapper.iter().map(|word| (*word).to_owned()).collect();
        host.launch(&options)?;
        eventually("the agent is ready", || host.weave(&["status"]))?;
        eventually("a pod is attached", || host.pod("guest"))?.detach(host)?;
        eventually("the agent enforces the policies", || {
            let rules = host.ns()?.run("nft list map inet weave_policy ingress")?;
            ensure!(rules.contains(&server.address().to_string()), "{rules}");
            Ok(())
        })?;
        Ok(Self { hosts, server, friend, stranger, cluster })
    }
}

/// Returns the pods, and a policy for the server with each kind of peer and port. Only the friend may connect to it.
fn cluster(pods: &[&Pod]) -> Result<ClusterState> {
    let friend = json!([{"podSelector": {"matchLabels": {"name": "friend"}}}]);
    let block = json!([{"ipBlock": {"cidr": "192.0.2.0/24", "except": ["192.0.2.128/25"]}}]);
    let spec = json!({
        "podSelector": {"matchLabels": {"name": "server"}},
        "policyTypes": ["Ingress", "Egress"],
        "ingress": [{"from": friend, "ports": [{"port": PORT}]}, {"from": block}, {"ports": [{"port": 80, "endPort": 90}]}],
        "egress": [{"to": friend, "ports": [{"port": "web"}]}, {"to": block, "ports": [{"port": 53, "protocol": "UDP"}]}],
    });
    let object = json!({"metadata": {"namespace": NAMESPACE, "name": "server"}, "spec": spec});
    let (policy, problems) = Policy::from_network_policy(&serde_json::from_value(object)?);
    ensure!(problems.is_empty(), "{problems:?}");
    let pods = pods.iter().map(|pod| weave_policy::Pod {
        namespace: NAMESPACE.into(),
        name: pod.name().into(),
        labels: Labels::from([("name".to_owned(), pod.name().to_owned())]),
        addresses: std::iter::once(pod.address().into()).collect(),
        ports: vec![NamedPort { name: "web".to_owned(), protocol: Protocol::Tcp, number: PORT }].into(),
        ..weave_policy::Pod::default()
    });
    Ok(ClusterState {
        pods: pods.map(|pod| (pod.object_name(), pod.into())).collect(),
        namespaces: [(NAMESPACE.to_owned(), Labels::default())].into(),
        policies: [(policy.object_name(), policy)].into(),
        ..ClusterState::default()
    })
}

/// Splits the output of `nft list table` into its chains, sets and maps, by their first lines.
fn objects(listed: &str) -> BTreeMap<&str, &str> {
    let (_, body) = listed.split_once('\n').unwrap_or_default();
    body.split("\n\t}\n").filter_map(|object| object.trim().split_once(" {\n")).collect()
}

/// Checks that two namespaces have the same table. Compares only objects whose first line starts with `kind`.
fn ensure_equal(written: &Netns, expected: &Netns, table: &str, kind: &str) -> Result<()> {
    let list = |namespace: &Netns| namespace.run(&format!("nft list table {table}"));
    let listed = [list(written)?, list(expected)?];
    let [mut written, mut expected] = listed.each_ref().map(|listed| objects(listed));
    for objects in [&mut written, &mut expected] {
        objects.retain(|name, _| name.starts_with(kind));
    }
    ensure!(!expected.is_empty() && written == expected, "written:\n{}\nexpected:\n{}", listed[0], listed[1]);
    Ok(())
}

/// Returns a namespace that has the golden firewall, with the address of this node. It lacks the rules with a text of `omitted`.
fn golden_firewall(host: &Host, omitted: &[&str]) -> Result<Netns> {
    let reference = host.bare_pod(&format!("golden-{}", host.name()))?;
    let address = host.status(&[])?["node"]["address"].take();
    let golden: String = GOLDEN_FIREWALL
        .split_inclusive('\n')
        .filter(|line| !omitted.iter().any(|text| line.contains(text)))
        .collect();
    reference.nft(&golden.replace(GOLDEN_ADDRESS, address.as_str().context("the node has no address")?))?;
    Ok(reference)
}

#[test]
#[ignore = "needs root: make test"]
fn rules_in_the_kernel_are_those_of_the_golden_files() {
    run_in_lab(|lab| {
        let Scene { hosts, server, cluster, .. } = &Scene::new(lab, &[])?;
        // Only the second agent runs without Kubernetes, and so has a DNS server, translations and closed programs.
        let second_reference = golden_firewall(&hosts[1], &[])?;
        let node = hosts[0].ns()?;
        let reference = golden_firewall(&hosts[0], &["dnat ip to", "@hairpins", "jump from_dns_server"])?;
        let of_dns = ["dns_of_node", "dns_port", "to_dns_server", "from_dns_server"];
        for chain in of_dns.into_iter().chain([
            "before_dnat",
            "output",
            "into_overlay",
            "translate_for_node",
            "own_programs",
        ]) {
            ensure_equal(&*hosts[1].ns()?, &second_reference, "inet weave", &format!("chain {chain}"))?;
        }
        reference.nft("flush chain inet weave own_programs")?;
        reference.nft(&format!("add rule inet weave own_programs ip daddr {POD_CIDR} jump no_gateway"))?;
        for chain in of_dns.into_iter().chain(["translate_for_node", "refuse_not_exposed"]) {
            reference.nft(&format!("delete chain inet weave {chain}"))?;
        }
        for table in ["inet weave", "bridge weave"] {
            ensure_equal(&node, &reference, table, "chain")?;
        }

        let listed = node.run("nft list table inet weave_policy")?;
        let (written, golden) = (objects(&listed), objects(GOLDEN_POLICIES));
        for chain in FIXED_CHAINS.map(|name| format!("chain {name}")) {
            let golden = golden.get(chain.as_str()).with_context(|| format!("no golden {chain}"))?;
            ensure!(written.get(chain.as_str()) == Some(golden), "{chain} differs:\n{listed}");
        }
        // This test's own copy of the policy compiler is not optimised.
        let mut compiler = Compiler::new(cluster.clone());
        compiler.set_attached([(server.address(), ObjectName::new(NAMESPACE, server.name()))].into());
        compiler.set_pod_cidr(POD_CIDR.parse()?);
        let messages = nftables::replacement(compiler.compile());
        reference.enter(|| netfilter::send(&netfilter::open()?, &messages))??;
        ensure_equal(&node, &reference, "inet weave_policy", "")
    });
}

#[test]
#[ignore = "needs valgrind: make test-system STAGE=long"]
fn long_timed_valgrind_finds_no_fault_in_start_policies_trace_and_stop() {
    run_in_lab(|lab| {
        let Scene { hosts, server, friend, stranger, .. } =
            &Scene::new(lab, &["valgrind", "--fair-sched=yes", SUPPRESSIONS])?;
        let host = &hosts[0];
        let _serves = server.serve()?;
        let allowed = Probe::tcp(friend.ns(), server.service());
        eventually("the friend connects", || allowed.reply())?;
        Probe::tcp(stranger.ns(), server.service()).with_control(allowed).ensure_dropped()?;
        for (from, result) in [(friend, "TCP 7000"), (stranger, "drops the packet by the network policies")] {
            eventually("the trace reaches the server's node", || {
                let ends = [from.address().to_string(), server.service().to_string()];
                let output = host.try_weave(&["trace", &ends[0], &ends[1]])?.output();
                ensure!(output.contains(result), "{output}");
                Ok(())
            })?;
        }
        let status = host.stop_agent()?;
        let log = host.log();
        ensure!(status.success() && log.contains("ERROR SUMMARY: 0 errors"), "{status}:\n{log}");
        Ok(())
    });
}
