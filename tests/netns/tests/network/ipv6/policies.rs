//! Network policies hold for both families.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{TcpStream, UdpSocket};
use std::process::Stdio;

use serde_json::{Value, json};
use weave_netns::api_server::ApiServer;
use weave_netns::cni::{self, Call};
use weave_netns::command::{self, ChildGuard};
use weave_netns::probe::Server;
use weave_netns::wait::{deadline, throughout};

use super::*;

/// How long a receiver waits for a packet that a policy may have dropped.
const OBSERVATION: Duration = Duration::from_millis(300);

fn options(api: &ApiServer, host: &Host) -> Result<AgentOptions> {
    Ok(AgentOptions {
        flags: api.add_node(host)?,
        ..AgentOptions::default().secret("Vn3pQe8sXk1dWz6tRb9mYf2hLc7gJa4u")
    })
}

/// Replaces the only policy. It applies to one pod in one direction.
fn restrict(api: &ApiServer, pod: &str, direction: &str, rules: Value) {
    let mut spec = json!({ "podSelector": { "matchLabels": { "app": pod } }, "policyTypes": [direction] });
    spec[direction.to_lowercase()] = rules;
    api.put("networkpolicies", json!({ "metadata": { "namespace": "lab", "name": "only" }, "spec": spec }));
}

/// Returns a Service that leads to the pod. With br_netfilter, the kernel bridges its packets between pods of one node.
fn add_service(host: &Host, pod: &Pod) -> Result<SocketAddr> {
    let (node, rule) = (host.ns()?, format!("ip6 daddr fd00:96::1 dnat to {}", twin(pod.address())));
    node.nft(&format!(
        "table ip6 proxy {{ chain services {{ type nat hook prerouting priority dstnat; {rule}; }}; }}"
    ))?;
    node.sysctl("net.bridge.bridge-nf-call-ip6tables", "1")?;
    Ok(SocketAddr::new("fd00:96::1".parse()?, PORT))
}

/// Returns whether a read has received something. False if its timeout has expired.
fn has_received(read: io::Result<usize>) -> Result<bool> {
    match read {
        Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(false),
        read => Ok(read? > 0),
    }
}

/// Sends a byte, and returns whether it comes back within `timeout`.
fn has_echo(stream: &mut TcpStream, timeout: Duration) -> Result<bool> {
    stream.set_read_timeout(Some(timeout))?;
    stream.write_all(&[0])?;
    has_received(BufReader::new(stream).skip_until(0))
}

/// Waits until each client connects to the server or is dropped, as expected: by IPv4, and by IPv6.
fn wait_verdicts(server: &Pod, expected: &[(&Pod, [bool; 2])]) -> Result<()> {
    let (mut allowed, mut denied) = (Vec::new(), Vec::new());
    for &(client, verdicts) in expected {
        for (to, is_allowed) in [server.service(), server.ipv6_service()?].into_iter().zip(verdicts) {
            let probes = if is_allowed { &mut allowed } else { &mut denied };
            probes.push(Probe::connect(client.ns(), to));
        }
    }
    eventually("the policy is in force", || {
        allowed.iter().try_for_each(|probe| probe.reply().map(drop))?;
        probe::ensure_all_dropped(&denied)
    })
}

#[test]
#[ignore = "needs root: make test"]
fn selectors_hold_for_both_families_and_blocks_for_their_own() {
    run_in_lab(|lab| {
        let (api, a, b) = (ApiServer::start(lab)?, lab.host("a")?, lab.host("b")?);
        for host in [&a, &b] {
            host.launch(&options(&api, host)?.flag(PREFIX))?;
            host.wait_ready()?;
        }
        let (server, near, far) =
            (api.start_pod(&a, "server")?, api.start_pod(&a, "near")?, api.start_pod(&b, "far")?);
        let _servers = [server.serve()?, server.serve_ipv6()?];
        let (both, none) = ([true; 2], [false; 2]);
        wait_verdicts(&server, &[(&near, both), (&far, both)])?;
        let service = add_service(&a, &server)?;
        let mut existing = near.ns().enter(|| TcpStream::connect_timeout(&service, deadline()))??;
        ensure!(has_echo(&mut existing, deadline())?);
        let by_service = Probe::connect(near.ns(), service);
        by_service.reply()?;

        let app = |name: &str| json!([{ "podSelector": { "matchLabels": { "app": name } } }]);
        restrict(&api, "server", "Ingress", json!([{ "from": app("far") }]));
        wait_verdicts(&server, &[(&near, none), (&far, both)])?;
        by_service.ensure_dropped()?;
        probe::reach(&*a.ns()?, server.ipv6_service()?, "server")?;
        until(
            "the existing connection is stopped, and the denial is logged",
            || Ok(a.log()),
            |log| {
                log.contains("stopped existing")
                    && log.contains(&format!("lab/near ({})", twin(near.address())))
            },
        )?;
        ensure!(!has_echo(&mut existing, Duration::from_secs(1))?, "the forbidden connection continues");
        let late = api.start_pod(&b, "late")?;
        let relabelled = json!({ "namespace": "lab", "name": "late", "labels": { "app": "far" } });
        api.put("pods", json!({ "metadata": relabelled, "status": { "podIP": late.address() } }));
        wait_verdicts(&server, &[(&late, both)])?;

        let except = [format!("{}/128", twin(far.address()))];
        restrict(
            &api,
            "server",
            "Ingress",
            json!([{ "from": [{ "ipBlock": { "cidr": "::/0", "except": except } }] }]),
        );
        wait_verdicts(&server, &[(&near, [false, true]), (&far, none)])?;
        restrict(&api, "server", "Ingress", json!([{ "from": [{ "ipBlock": { "cidr": "0.0.0.0/0" } }] }]));
        wait_verdicts(&server, &[(&far, [true, false])])?;

        let _servers = [near.serve()?, near.serve_ipv6()?];
        wait_verdicts(&near, &[(&far, both)])?;
        restrict(&api, "far", "Egress", json!([{ "to": app("server"), "ports": [{ "port": "web" }] }]));
        wait_verdicts(&near, &[(&far, none), (&server, both)])?;
        wait_verdicts(&server, &[(&far, both)])?;
        let own = twin(b.status(&[])?["node"]["address"].as_str().unwrap_or_default().parse()?);
        let _node_server = Server::start_at(&*b.ns()?, "b", (own, PORT).into())?;
        let [denied, allowed] = [&far, &near].map(|pod| Probe::connect(pod.ns(), (own, PORT).into()));
        denied.with_control(allowed).ensure_dropped()?;

        ensure!(
            !b.log().contains("failed change") && !a.log().contains("failed change"),
            "a difference was refused"
        );
        let table = b.ns()?.run("nft list table inet weave_policy")?;
        lab.underlay().succeed(command::line("nft -c -f -"), &table).map(drop)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn ipv6_stays_closed_until_the_policies_cover_it() {
    run_in_lab(|lab| {
        let (api, host) = (ApiServer::start(lab)?, lab.host("a")?);
        let options = options(&api, &host)?;
        host.launch(&options)?;
        host.wait_ready()?;
        let [server, friend, stranger] =
            ["server", "friend", "stranger"].map(|name| api.start_pod(&host, name));
        let (server, friend, stranger) = (server?, friend?, stranger?);
        restrict(
            &api,
            "server",
            "Ingress",
            json!([{ "from": [{ "podSelector": { "matchLabels": { "app": "friend" } } }] }]),
        );
        // Pods from before the option can give themselves their IPv6 addresses.
        for pod in [&server, &friend, &stranger] {
            pod.ns().ip(&format!("addr add {}/128 dev eth0 nodad", twin(pod.address())))?;
            pod.ns().ip("route add ::/0 via fe80::1 dev eth0")?;
        }
        let to = SocketAddr::from((twin(server.address()), PORT));
        let _servers = [server.serve()?, Server::start_at(server.ns(), "server", to)?];
        let [by_ipv4, by_ipv6] = [server.service(), to].map(|to| Probe::connect(stranger.ns(), to));
        eventually("the policy is in force", || by_ipv4.ensure_dropped())?;

        // Without the API server, the restarted agent keeps the kernel's rules, which know only IPv4.
        let node = host.ns()?;
        node.nft(
            "table ip offline { chain out { type filter hook output priority 0; meta l4proto tcp drop; }; }",
        )?;
        host.stop_agent()?;
        host.launch(&options.flag(PREFIX))?;
        let routes = || node.ip("-6 route show dev weave");
        until("the node forwards IPv6", routes, |routes| routes.contains("fd00:6::"))?;
        throughout(Duration::from_secs(2), "the policy holds", || by_ipv6.ensure_blocked())?;
        ensure!(node.run("nft list table inet weave_policy")?.contains("closed_forward"));

        node.run("nft delete table ip offline")?;
        eventually("the policy allows IPv6", || probe::ask_tcp(friend.ns(), to))?;
        by_ipv6.ensure_dropped()?;
        api.delete("networkpolicies", "only");
        eventually("the stranger connects without the policy", || {
            by_ipv4.reply().and_then(|_| by_ipv6.reply())
        })
        .map(drop)
    });
}

/// Makes the kernel refuse all changes of the guard, until the result is dropped: another program owns its table.
fn freeze_guard(host: &Host) -> Result<ChildGuard> {
    let (node, file) = (host.ns()?, host.folder().join("guard.nft"));
    let owned = node.run("nft list table bridge weave")?.replacen('{', "{ flags owner;", 1);
    std::fs::write(&file, owned)?;
    node.run("nft delete table bridge weave")?;
    let mut nft = command::line("nft -i");
    nft.stdin(Stdio::piped()).stdout(Stdio::null());
    let mut owner = ChildGuard(node.start(nft)?);
    writeln!(owner.0.stdin.as_mut().context("nft has no input")?, "include {file:?}")?;
    eventually("nft owns the guard", || node.run("nft list table bridge weave"))?;
    Ok(owner)
}

#[test]
#[ignore = "needs root: make test"]
fn earlier_prefix_is_closed_if_the_kernel_keeps_the_guard() {
    run_in_lab(|lab| {
        let (api, host) = (ApiServer::start(lab)?, lab.host("a")?);
        let (options, node) = (options(&api, &host)?, host.ns()?);
        host.launch(&options.clone().flag(PREFIX))?;
        host.wait_ready()?;
        let pod = api.start_pod(&host, "pod")?;
        let own: Ipv6Addr = "2001:db8::a".parse()?;
        node.ip(&format!("addr add {own}/64 dev {UPLINK} nodad"))?;
        let server = node.enter(|| UdpSocket::bind((own, PORT)))??;
        server.set_read_timeout(Some(OBSERVATION))?;
        let arrives = || -> Result<bool> {
            probe::send_udp(pod.ns(), (own, PORT), b"test")?;
            has_received(server.recv(&mut [0; 8]))
        };
        // The kernel adds the route to a new IPv6 address a moment after the address.
        until("a packet arrives without a policy", arrives, |has_arrived| *has_arrived)?;
        restrict(&api, "pod", "Egress", json!([]));
        until("no packet arrives with the policy", arrives, |has_arrived| !has_arrived)?;

        host.stop_agent()?;
        let owner = freeze_guard(&host)?;
        host.launch(&options.flag("--ipv6-prefix=fd00:7::/64"))?;
        let range = || node.run("nft list set inet weave_policy ipv6_range");
        until("the policies cover the new prefix", range, |range| range.contains("fd00:7::"))?;
        throughout(Duration::from_secs(1), "the policy holds", || {
            ensure!(!arrives()?, "it is bypassed");
            Ok(())
        })?;
        wait_warning(&host, &["cannot give up its earlier prefix", "nftables tables"])?;
        drop(owner);
        wait_warning(&host, &[])
    });
}

#[test]
#[ignore = "needs root: make test"]
fn automatic_prefix_is_compared_with_the_services() {
    run_in_lab(|lab| {
        let (api, first, second) = (ApiServer::start(lab)?, lab.host("a")?, lab.host("b")?);
        let overlap = "overlaps with the addresses of Services, fd00::/8: choose one outside of the API server's \
                       --service-cluster-ip-range, and restart the agent with `--ipv6-prefix=CIDR`";
        api.put("servicecidrs", json!({ "metadata": { "name": "all" }, "spec": { "cidrs": ["fd00::/8"] } }));
        let without = options(&api, &first)?;
        first.launch(&without)?;
        first.wait_ready()?;
        restart(&first, &without.flag("--ipv6-prefix=auto"))?;
        let warnings = || Ok(first.status(&[])?["warnings"].to_string());
        until("the running node warns", warnings, |warnings| warnings.contains(overlap))?;
        ensure!(first.pod("pod")?.addresses().len() == 1, "a new pod has got an IPv6 address");

        second.launch(&options(&api, &second)?.flag("--ipv6-prefix=auto"))?;
        until("the new node waits", || Ok(second.log()), |log| log.contains(overlap))?;
        ensure!(!second.ns()?.has_link("weave")?, "the new node has joined");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn pod_without_ipv4_reaches_other_nodes_and_passes_check() {
    run_in_lab(|lab| {
        let (api, a, b) = (ApiServer::start(lab)?, lab.host("a")?, lab.host("b")?);
        for host in [&a, &b] {
            host.launch(&options(&api, host)?.flags(&[PREFIX, "--ipv6-only"]))?;
            host.wait_ready()?;
        }
        let (node, pod, mut conf) = (a.ns()?, a.bare_pod("pod")?, cni::weave_conf("1.0.0", &a));
        let call = |verb, conf: &Value| {
            let mut call = Call::new(a.shim_program(), verb, &pod, conf);
            call.args = Some("K8S_POD_NAMESPACE=lab;K8S_POD_NAME=pod".to_owned());
            call.succeed(&node)
        };
        let result = call("ADD", &conf)?;
        ensure!(
            result["ips"].as_array().is_some_and(|ips| ips.len() == 1 && ips[0]["gateway"] == "fe80::1"),
            "{result}"
        );
        ensure!(pod.ip("-4 addr show dev eth0")?.is_empty() && pod.ip("-4 route")?.is_empty());
        let own = b.status(&[])?["node"]["address"].as_str().unwrap_or_default().parse()?;
        eventually("the pod reaches the other node", || probe::ping(&pod, twin(own)))?;
        conf["prevResult"] = result;
        call("CHECK", &conf)?;
        pod.ip("-6 route del default")?;
        let error = call("CHECK", &conf).err().context("CHECK misses the lost route")?;
        ensure!(error.to_string().contains("::/0"), "{error}");

        b.stop_agent()?;
        b.launch(&options(&api, &b)?.flags(&[PREFIX, "--ipv6-only", "--mtu=1200"]))?;
        b.wait_not_ready("--ipv6-only is set")?;
        let refused = b.pod("late").err().context("a pod has started with only IPv4")?;
        ensure!(format!("{refused:#}").contains("--ipv6-only is set"), "{refused:#}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn status_names_the_network_that_closes_a_denial_for_ipv6() {
    run_in_lab(|lab| {
        let host = lab.host("a")?;
        let folder = host.folder().join("policies");
        std::fs::create_dir(&folder)?;
        let deny = |networks: &[&str]| {
            let egress = json!([{ "action": "Deny", "to": [{ "networks": networks }] }]);
            let policy = json!({
                "apiVersion": "policy.networking.k8s.io/v1alpha2", "kind": "ClusterNetworkPolicy",
                "metadata": { "name": "closed" },
                "spec": { "tier": "Admin", "priority": 1, "subject": { "namespaces": {} }, "egress": egress },
            });
            std::fs::write(folder.join("closed.yaml"), policy.to_string())
        };
        deny(&["0.0.0.0/0"])?;
        let podman = format!("--podman-api={}", host.folder().join("podman.sock").display());
        let flags = [PREFIX, "--docker-api=", &podman, &format!("--policy-dir={}", folder.display())];
        host.launch(&AgentOptions::founder(1, &[]).flags(&flags))?;
        host.wait_ready()?;
        let (server, client) = (host.pod("server")?, host.pod("client")?);
        let _servers = [server.serve()?, server.serve_ipv6()?];
        wait_verdicts(&server, &[(&client, [false, true])])?;
        wait_warning(&host, &["ClusterNetworkPolicy closed denies 0.0.0.0/0", "::/0"])?;
        deny(&["0.0.0.0/0", "::/0"])?;
        wait_verdicts(&server, &[(&client, [false, false])])?;
        until("the warning ends", || host.weave(&["status"]), |status| !status.contains("closed denies"))?;
        deny(&["192.0.2.0/24"])?;
        wait_verdicts(&server, &[(&client, [true, true])])
    });
}
