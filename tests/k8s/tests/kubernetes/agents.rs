//! Tests agents with a real API server but without kubelets. They join the cluster, and the API server, objects and
//! Nodes disappear.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_k8s::agents::{Agents, RECLAIM_AFTER, condition, join_from_outside, peer_name, shares};
use weave_k8s::cluster::manifest;
use weave_k8s::control_plane::{API_SERVICE, SERVICE_RANGE};
use weave_k8s::wait::eventually;
use weave_netns::probe::{self, Probe};
use weave_netns::program::Version;
use weave_netns::wait::{throughout, until};
use weave_netns::{Host, Lab, Pod, command, run_in_lab};

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn agents_that_start_together_get_equal_shares_and_nodes_become_ready() {
    run_in_lab(|lab| {
        let cluster = Agents::start(lab, &["node1", "node2", "node3"])?;
        cluster.launch_all()?;
        for host in &cluster.hosts {
            let shares = shares(host)?;
            let (min, max) = (shares.iter().min().context("none")?, shares.iter().max().context("none")?);
            ensure!(*max - *min <= 1 << 15, "the shares are not equal: {shares:?}");
            let universe = host.status(&[])?["ipam"]["universe"].clone();
            ensure!(universe == cluster.hosts[0].status(&[])?["ipam"]["universe"], "two universes");
            eventually("conflist, conditions and registration are written", || {
                ensure!(host.cni_conf_dir().join("10-weave.conflist").is_file(), "no conflist");
                let node = cluster.plane.kubectl()?.get(&["node", host.name()])?;
                let available = condition(&node, "NetworkUnavailable").context("no NetworkUnavailable")?;
                ensure!(available == ("False".to_owned(), "WeaveIsUp".to_owned()), "{available:?}");
                let ready = condition(&node, "WeaveReady").context("no WeaveReady")?;
                ensure!(ready.0 == "True", "{ready:?}");
                let peer = cluster.annotation(host.name(), "weave-net/peer")?;
                ensure!(peer == Some(peer_name(host)?), "{peer:?} is registered");
                let key = cluster.annotation(host.name(), "weave-net/key")?;
                ensure!(key.as_ref().is_some_and(|key| key.len() == 64), "{key:?} is no whole key");
                Ok(())
            })?;
        }
        let other = cluster.hosts[0].cni_conf_dir().join("00-other.conflist");
        std::fs::write(&other, "{}")?;
        eventually("another network of the runtime is reported", || {
            let node = cluster.plane.kubectl()?.get(&["node", "node1"])?;
            let ready = condition(&node, "WeaveReady").context("no WeaveReady")?;
            ensure!(ready == ("True".to_owned(), "WeaveOtherNetwork".to_owned()), "{ready:?}");
            let warnings = cluster.hosts[0].status(&[])?["warnings"].to_string();
            ensure!(warnings.contains("00-other.conflist"), "{warnings}");
            Ok(())
        })?;
        std::fs::remove_file(&other)?;
        std::fs::remove_file(cluster.hosts[0].cni_conf_dir().join("10-weave.conflist"))?;
        eventually("the conflist is restored", || {
            Ok(std::fs::read(cluster.hosts[0].cni_conf_dir().join("10-weave.conflist")).map(drop)?)
        })
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn agents_in_sequence_and_outside_machines_share_a_universe() {
    run_in_lab(|lab| {
        let cluster = Agents::start(lab, &["node1", "node2", "node3", "vm", "retired"])?;
        cluster.create_node(0)?;
        cluster.launch(0)?;
        cluster.wait_ready(&cluster.hosts[0], 1)?;
        cluster.create_node(1)?;
        let check_target_node2 = |is_expected: bool| {
            let targets = cluster.hosts[0].status(&[])?["router"]["targets"].to_string();
            ensure!(targets.contains(&cluster.hosts[1].address().to_string()) == is_expected, "{targets}");
            Ok(())
        };
        eventually("the new Node is a target", || check_target_node2(true))?;
        cluster.hosts[1].install(Version::Released, Version::Released)?;
        cluster.launch(1)?;
        cluster.wait_ready(&cluster.hosts[1], 2)?;
        // The two addresses stand for a DNS name that follows the Nodes.
        let [first, last] = [0, 2].map(|index| cluster.hosts[index].address().to_string());
        join_mixed_cluster(&cluster, &cluster.hosts[0].weave(&["token", &first, &last])?)?;
        cluster.hosts[1].stop_agent()?;
        cluster.plane.kubectl()?.run(&["delete", "node", "node2"])?;
        eventually("the deleted Node is no target", || check_target_node2(false))?;
        check_outside_machines(&cluster)
    });
}

/// Starts two machines while `node2` runs a release, and updates that Node. They get no addresses without the API server.
fn join_mixed_cluster(cluster: &Agents, command: &str) -> Result<()> {
    let (node2, machines) = (&cluster.hosts[1], &cluster.hosts[3..]);
    let paused = cluster.plane.pause_api()?;
    machines.iter().try_for_each(|machine| join_from_outside(machine, command))?;
    for machine in machines {
        eventually("the machine waits, and VXLAN gets no reply", || {
            let (status, path) = (machine.try_weave(&["status"])?.stdout, machine.path_to(node2)?);
            ensure!(status.contains("waiting until the Kubernetes cluster has saved"), "{status}");
            ensure!(path["blocked"] == json!(["fastdp"]), "{path}");
            Ok(())
        })?;
        let status = machine.status(&[])?;
        ensure!(status["ipam"]["allocations"] == json!([]), "{status}");
        ensure!(!status["problems"].to_string().contains("6784"), "{}", status["problems"]);
    }
    drop(paused);
    machines.iter().try_for_each(|machine| cluster.wait_ready(machine, 4))?;
    node2.stop_agent()?;
    node2.install(Version::Today, Version::Today)?;
    cluster.launch(1)?;
    cluster.wait_ready(node2, 4)
}

/// The two machines are offline while `node3` replaces the last Node. One of them returns.
fn check_outside_machines(cluster: &Agents) -> Result<()> {
    let [old, new, vm, retired] = [0, 2, 3, 4].map(|index| &*cluster.hosts[index]);
    let kubectl = cluster.plane.kubectl()?;
    retired.pod("last")?;
    let fixed = Pod::attach_with(vm, vm.bare_pod("fixed")?, "fixed", ";IP=10.47.250.9")?;
    let other = vm.pod("other")?;
    let refused = vm.try_weave(&["rmpeer", "--yes", "retired"])?;
    ensure!(!refused.success() && refused.stderr.contains("run `kubectl weave rmpeer"), "{refused:?}");
    let name = peer_name(vm)?;
    eventually("the ConfigMap has the machines and the fixed address", || {
        let data = &kubectl.get(&["-n", "kube-system", "configmap", "weave-net-outside"])?["data"];
        let addresses: Value = serde_json::from_str(data["addresses"].as_str().context("empty")?)?;
        ensure!(addresses[&name].to_string().contains("10.47.250.9"), "{data}");
        ensure!(data["nicknames"].to_string().contains("retired"), "{data}");
        Ok(())
    })?;
    for host in [vm, retired] {
        host.kill_agent()?;
    }
    old.power_off()?;
    kubectl.run(&["delete", "node", old.name()])?;

    cluster.create_node(2)?;
    new.launch(&cluster.options_with_grace(2, "600")?)?;
    eventually("the new Node takes over all but the machines' addresses", || {
        let status = new.status(&[])?;
        ensure!(status["waiting_for"] == json!([]), "waiting for {}", status["waiting_for"]);
        let shown = new.weave(&["status", "ipam"])?;
        let offline = shown.lines().filter(|line| line.ends_with("outside the cluster - unreachable!"));
        ensure!(shown.lines().count() == 3 && offline.count() == 2, "{shown}");
        Ok(())
    })?;
    let summary = new.weave(&["status"])?;
    ensure!(summary.lines().any(|line| line.contains("Outside:") && line.contains("(vm)")), "{summary}");
    vm.relaunch()?;
    new.weave(&["rmpeer", "--yes", "--force", "retired"])?;
    cluster.wait_ready(vm, 2)?;
    ensure!(peer_name(vm)? == name, "the machine is a new peer");
    check_policy_names_container(cluster, &fixed, &other)?;
    let output = vm.reset()?;
    ensure!(output.contains("handed over"), "{output}");
    cluster.wait_ready(new, 1)
}

/// Checks that a pod of `node3` communicates with both containers, and with only the first after a policy names its address.
fn check_policy_names_container(cluster: &Agents, named: &Pod, other: &Pod) -> Result<()> {
    let kubectl = cluster.plane.kubectl()?;
    kubectl.run(&["create", "namespace", "lab"])?;
    kubectl.run(&["-n", "lab", "create", "serviceaccount", "default"])?;
    let metadata = json!({"name": "inside", "namespace": "lab"});
    let containers = json!([{"name": "main", "image": "none"}]);
    let spec = json!({"nodeName": "node3", "automountServiceAccountToken": false, "containers": containers});
    let object = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec});
    kubectl.post("/api/v1/namespaces/lab/pods", &object)?;
    let pod = cluster.hosts[2].pod("inside")?;
    let _servers = [pod.serve()?, named.serve()?, other.serve()?];
    let [named_probes, other_probes] = [named, other].map(|container| {
        [Probe::tcp(pod.ns(), container.service()), Probe::tcp(container.ns(), pod.service())]
    });
    eventually("the pod and the containers reach each other", || {
        named_probes.iter().chain(&other_probes).try_for_each(|probe| probe.reply().map(drop))
    })?;
    let block = json!([{"ipBlock": {"cidr": format!("{}/32", named.address())}}]);
    let spec = json!({"podSelector": {}, "ingress": [{"from": block}], "egress": [{"to": block}]});
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": spec});
    kubectl.apply(&policy.to_string())?;
    eventually("the policy allows only the named container", || {
        probe::ensure_all_dropped(&other_probes)?;
        named_probes.iter().try_for_each(|probe| probe.reply().map(drop))
    })
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn partitioned_agents_share_a_universe_but_no_address() {
    run_in_lab(|lab| {
        let cluster = Agents::start(lab, &["node1", "node2", "node3"])?;
        let [one, two, three] = [0, 1, 2].map(|index| &*cluster.hosts[index]);
        lab.cut(&[one], &[two, three])?;
        lab.cut(&[two], &[three])?;
        for index in 0..cluster.hosts.len() {
            cluster.create_node(index)?;
        }
        for index in 0..cluster.hosts.len() {
            cluster.launch(index)?;
        }
        // The agents cannot reach each other, so only the ConfigMap decides.
        let universe = |host: &Host| -> Result<Value> {
            let status = host.status(&[])?;
            ensure!(status["ipam"]["ready"] == true, "no addresses: {}", status["ipam"]["state"]);
            let links = status["router"]["connections"].as_array().context("no connections")?;
            ensure!(
                links.iter().all(|link| link["state"] != "established"),
                "it is connected to another: {links:?}"
            );
            Ok(status["ipam"]["universe"].clone())
        };
        let mut universes = Vec::new();
        let mut pods = Vec::new();
        for host in &cluster.hosts {
            universes.push(eventually(&format!("{} has addresses", host.name()), || universe(host))?);
            pods.push(host.pod(&format!("on-{}", host.name()))?);
        }
        ensure!(!universes[0].is_null() && universes.iter().all(|it| *it == universes[0]), "{universes:?}");
        let addresses: BTreeSet<_> = pods.iter().map(Pod::address).collect();
        ensure!(addresses.len() == pods.len(), "two pods have the same address: {addresses:?}");
        lab.heal()?;
        for host in &cluster.hosts {
            cluster.wait_ready(host, 3)?;
        }
        eventually("all pods reach each other", || {
            for from in &pods {
                pods.iter().try_for_each(|to| probe::ping(from.ns(), to.address()))?;
            }
            Ok(())
        })
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn only_agents_without_a_ring_wait_for_the_api_server() {
    run_in_lab(|lab| {
        let cluster = Agents::start(lab, &["node1", "node2"])?;
        cluster.create_node(0)?;
        cluster.create_node(1)?;
        let options = [cluster.options(0)?, cluster.options(1)?];
        cluster.plane.stop_api("KILL")?;
        for (host, options) in cluster.hosts.iter().zip(&options) {
            host.launch(options)?;
        }
        eventually("the status names the reason", || {
            let waiting = cluster.hosts[0].status(&[])?["waiting_for"].to_string();
            ensure!(waiting.contains("waiting for the Kubernetes API"), "{waiting}");
            Ok(())
        })?;
        cluster.plane.start_api()?;
        cluster.wait_ready(&cluster.hosts[0], 2)?;
        cluster.wait_ready(&cluster.hosts[1], 2)?;

        cluster.plane.stop_api("KILL")?;
        cluster.hosts[0].stop_agent()?;
        cluster.hosts[0].relaunch()?;
        cluster.wait_ready(&cluster.hosts[0], 2)?;
        eventually("the status warns of the outage", || {
            let warnings = cluster.hosts[1].status(&[])?["warnings"].to_string();
            ensure!(warnings.contains("the Kubernetes API is unreachable"), "{warnings}");
            Ok(())
        })?;
        cluster.plane.start_api()?;
        eventually("the warning ends after the outage", || {
            let warnings = cluster.hosts[1].status(&[])?["warnings"].to_string();
            ensure!(!warnings.contains("Kubernetes API"), "{warnings}");
            Ok(())
        })
    });
}

/// Argo CD removes a variable without the chart's check.
#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn encryption_outlasts_its_variable_on_old_and_new_nodes() {
    run_in_lab(|lab| {
        let cluster = Agents::start(lab, &["old", "new"])?;
        let start = |index: usize, flags: &[&str], encrypts: bool| {
            let host = &cluster.hosts[index];
            if host.is_running()? {
                host.stop_agent()?;
            }
            host.launch(&cluster.options(index)?.flags(flags))?;
            host.wait_ready()?;
            let settings: Value = host.weave(&["settings", "--json"])?.parse()?;
            ensure!(
                (settings["encrypt"]["value"] == "true") == encrypts,
                "{flags:?}: {}",
                settings["encrypt"]
            );
            eventually("the Node shows the setting", || {
                ensure!(cluster.annotation(host.name(), "weave-net/encrypt")?.is_some() == encrypts);
                ensure!(cluster.annotation(host.name(), "weave-net/universe")?.is_some());
                Ok(())
            })
        };
        cluster.create_node(0)?;
        start(0, &["--encrypt"], true)?;
        start(0, &[], true)?;
        cluster.create_node(1)?;
        start(1, &[], true)?;
        start(0, &["--encrypt=auto"], false)?;
        start(1, &[], true)?;
        start(0, &[], false)
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn recreated_objects_are_filled_again_and_a_new_secret_is_copied() {
    run_in_lab(|lab| {
        let cluster = Agents::start(lab, &["node1", "node2"])?;
        cluster.launch_all()?;
        let kubectl = cluster.plane.kubectl()?;
        let content = |kind: &str, name: &str| -> Result<Value> {
            Ok(kubectl.get(&["-n", "kube-system", kind, name])?["data"].clone())
        };
        for (kind, name) in [("secret", "weave-net-secret"), ("configmap", "weave-net-universe")] {
            let before = content(kind, name)?;
            kubectl.run(&["-n", "kube-system", "delete", kind, name])?;
            eventually("the status names the missing object and the remedy", || {
                let warnings = cluster.hosts[0].status(&[])?["warnings"].to_string();
                ensure!(warnings.contains(&format!("{name} is missing")), "{warnings}");
                ensure!(warnings.contains("apply weave-daemonset.yaml again"), "{warnings}");
                Ok(())
            })?;
            kubectl.apply(&manifest()?)?;
            eventually(&format!("{name} is filled again"), || {
                let found = content(kind, name)?;
                ensure!(found == before, "{found} instead of {before}");
                Ok(())
            })?;
        }
        let backup = content("secret", "weave-net-secret")?;
        let patch = r#"--patch={"stringData":{"secrets":"another secret of a good length, 7f3a\n"}}"#;
        kubectl.run(&["-n", "kube-system", "patch", "secret", "weave-net-secret", patch])?;
        for host in &cluster.hosts {
            eventually("the copy is the new secret", || {
                let copy = std::fs::read_to_string(host.data_dir().join("cluster-secret"))?;
                ensure!(copy.starts_with("another secret"), "{copy}");
                Ok(())
            })?;
        }
        for host in &cluster.hosts {
            cluster.wait_ready(host, 2)?;
        }
        check_restored_secret(&cluster, &backup)
    });
}

/// Gives the Secret its earlier data, as a restore of etcd does.
fn check_restored_secret(cluster: &Agents, backup: &Value) -> Result<()> {
    let host = &cluster.hosts[0];
    // This is what `kubectl weave change-secret --wait-only` runs in an agent's pod.
    let secret = cluster.plane.kubectl()?.get(&["-n", "kube-system", "secret", "weave-net-secret"])?;
    let mut wait =
        command::words(host.agent_program(), ["change-secret", "--wait-only", "--secret-of=kube-system"]);
    wait.arg("--run-dir").arg(host.run_dir());
    command::succeed(wait, &secret.to_string())?;

    let patch = format!("--patch={}", json!({ "data": backup }));
    cluster.plane.kubectl()?.run(&["-n", "kube-system", "patch", "secret", "weave-net-secret", &patch])?;
    let wait_warning = |text: &str, is_shown: bool| {
        eventually(text, || {
            let warnings = host.status(&[])?["warnings"].to_string();
            ensure!(warnings.contains(text) == is_shown, "{warnings}");
            Ok(())
        })
    };
    wait_warning("a retired mesh secret", true)?;
    host.stop_agent()?;
    host.relaunch()?;
    wait_warning("a retired mesh secret", true)?;

    // No file can replace a folder.
    let file = host.data_dir().join("secret-history.json");
    host.stop_agent()?;
    std::fs::remove_file(&file)?;
    std::fs::create_dir(&file)?;
    host.relaunch()?;
    wait_warning("cannot save the fingerprints", true)?;
    std::fs::remove_dir(&file)?;
    wait_warning("cannot save the fingerprints", false)
}

/// An attacker with an agent's token may fill the ConfigMap first, after the manifest was deleted and applied.
#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn forged_first_split_is_refused_by_old_and_new_agents() {
    run_in_lab(|lab| {
        let cluster = Agents::start(lab, &["node1", "node2", "node3"])?;
        for index in [0, 1] {
            cluster.create_node(index)?;
        }
        let old = &cluster.hosts[..2];
        for index in [0, 1] {
            cluster.launch(index)?;
        }
        for host in old {
            cluster.wait_ready(host, 2)?;
        }
        let identities = || -> Result<Vec<(String, Value)>> {
            old.iter()
                .map(|host| Ok((peer_name(host)?, host.status(&[])?["ipam"]["universe"].clone())))
                .collect()
        };
        let (before, pod) = (identities()?, old[0].pod("here")?);
        let decision = json!({"range": "10.32.0.0/12", "founders": ["02:00:00:00:00:01"], "nonce": 7});
        let mut data = json!({"universe": decision.to_string()});
        for (name, _) in &before {
            data[format!("removed.{}", name.replace(':', "-"))] = json!("02:00:00:00:00:01");
        }
        let forged = json!({
            "apiVersion": "v1", "kind": "ConfigMap", "immutable": true, "data": data,
            "metadata": {"name": "weave-net-universe", "namespace": "kube-system"},
        });
        let kubectl = cluster.plane.kubectl()?;
        kubectl.run(&["-n", "kube-system", "delete", "configmap", "weave-net-universe"])?;
        kubectl.apply(&forged.to_string())?;

        eventually("the agents report the contradiction", || {
            let warnings = old[0].status(&[])?["warnings"].to_string();
            ensure!(warnings.contains("names another first split"), "{warnings}");
            Ok(())
        })?;
        old[0].kill_agent()?;
        old[0].relaunch()?;
        cluster.create_node(2)?;
        cluster.launch(2)?;
        eventually("a new agent refuses the forged split", || {
            let waiting = cluster.hosts[2].status(&[])?["waiting_for"].to_string();
            ensure!(waiting.contains("names another first split"), "{waiting}");
            Ok(())
        })?;
        for host in old {
            cluster.wait_ready(host, 2)?;
        }
        ensure!(
            identities()? == before,
            "an agent has changed its name or its universe: {:?}",
            identities()?
        );
        eventually("the pod has kept its address", || probe::ping(&*old[1].ns()?, pod.address()))?;

        kubectl.run(&["-n", "kube-system", "delete", "configmap", "weave-net-universe"])?;
        kubectl.apply(&manifest()?)?;
        cluster.wait_ready(&cluster.hosts[2], 3)
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn deleted_node_is_reclaimed_and_returns_as_a_new_peer() {
    run_in_lab(|lab| check_return_of_deleted_node(lab, false));
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn deleted_node_gives_out_no_address_once_a_late_api_server_answers() {
    run_in_lab(|lab| check_return_of_deleted_node(lab, true));
}

fn check_return_of_deleted_node(lab: &Lab, is_api_late: bool) -> Result<()> {
    let cluster = Agents::start(lab, &["node1", "node2", "node3"])?;
    cluster.launch_all()?;
    let gone = &cluster.hosts[2];
    let former = peer_name(gone)?;
    let kubectl = cluster.plane.kubectl()?;
    let (pod, other) = (gone.pod("left-behind")?, cluster.hosts[0].pod("other")?);
    eventually("the pods reach each other", || probe::ping(pod.ns(), other.address()))?;

    // A stopped agent alone is not enough for a removal.
    gone.kill_agent()?;
    let grace = Duration::from_secs(RECLAIM_AFTER.parse()?);
    throughout(grace * 2, "a Node whose agent is down keeps its addresses", || {
        ensure!(shares(&cluster.hosts[0])?.len() == 3, "it was reclaimed");
        Ok(())
    })?;
    kubectl.run(&["delete", "node", gone.name()])?;
    for host in &cluster.hosts[..2] {
        cluster.wait_ready(host, 2)?;
    }

    // Other peers own its addresses now, so it must not give them out before it is connected.
    cluster.create_node(2)?;
    lab.cut(&[gone], &[&cluster.hosts[0], &cluster.hosts[1]])?;
    let paused = is_api_late.then(|| cluster.plane.pause_api()).transpose()?;
    gone.relaunch()?;
    if paused.is_some() {
        until(
            "the agent starts without the API server",
            || Ok(gone.status(&[])?["ipam"].clone()),
            Value::is_object,
        )?;
    }
    drop(paused);
    eventually("the status says why pods get no address", || {
        let reasons = gone.status(&[])?["waiting_for"].to_string();
        ensure!(reasons.contains("may have been removed"), "{reasons}");
        Ok(())
    })?;
    let early = gone.pod("early").err().context("a pod has an address of another peer")?;
    ensure!(format!("{early:#}").contains("may have been removed"), "{early:#}");
    lab.heal()?;
    eventually("the agent is a new peer", || {
        ensure!(peer_name(gone)? != former, "it is still the former peer");
        Ok(())
    })?;
    cluster.wait_ready(gone, 3)?;
    eventually("an Event names the pod without network", || {
        let events = kubectl.list(&["-n", "default", "events"])?;
        let event = events.iter().find(|event| event["reason"] == "WeavePeerRemoved").context("no Event")?;
        ensure!(event["message"].as_str().is_some_and(|it| it.contains("left-behind")), "{event}");
        Ok(())
    })?;
    // Another pod may have its address now, so its packets and those to it must be dropped.
    let new = gone.pod("new")?;
    eventually("a new pod has a network", || probe::ping(new.ns(), other.address()))?;
    let node = gone.ns()?;
    let (to_other, to_new) = (Probe::ping(new.ns(), other.address()), Probe::ping(&node, new.address()));
    Probe::ping(pod.ns(), other.address()).ensure_blocked()?;
    Probe::ping(pod.ns(), new.address()).with_control(to_new.clone()).ensure_blocked()?;
    Probe::ping(new.ns(), pod.address()).with_control(to_other).ensure_blocked()?;
    Probe::ping(&node, pod.address()).with_control(to_new).ensure_blocked()?;
    pod.detach(gone).context("the runtime removes the pod")
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn range_that_contains_services_is_refused() {
    run_in_lab(|lab| check_overlap_is_refused(&Agents::start(lab, &["node1"])?, SERVICE_RANGE));
}

/// Without ServiceCIDRs, the agent knows only the address of the API server's Service.
#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn range_that_contains_services_is_refused_on_the_oldest_kubernetes() {
    run_in_lab(|lab| check_overlap_is_refused(&Agents::start_oldest(lab, &["node1"])?, API_SERVICE));
}

fn check_overlap_is_refused(cluster: &Agents, services: &str) -> Result<()> {
    cluster.create_node(0)?;
    cluster.hosts[0].launch(&cluster.options(0)?.range("10.96.0.0/12"))?;
    eventually("the status names the overlap and the remedy", || {
        let waiting = cluster.hosts[0].status(&[])?["waiting_for"].to_string();
        let named = ["10.96.0.0/12", services, "IPALLOC_RANGE"];
        ensure!(named.iter().all(|word| waiting.contains(word)), "{waiting}");
        Ok(())
    })?;
    eventually("the Node and an Event report it", || {
        let node = cluster.plane.kubectl()?.get(&["node", "node1"])?;
        let ready = condition(&node, "WeaveReady").context("no WeaveReady")?;
        ensure!(ready == ("False".to_owned(), "WeaveNotInCluster".to_owned()), "{ready:?}");
        let events = cluster.plane.kubectl()?.list(&["-n", "default", "events"])?;
        ensure!(events.iter().any(|event| event["reason"] == "WeaveNotInCluster"), "{events:?}");
        Ok(())
    })?;
    let found = cluster.plane.kubectl()?.get(&["-n", "kube-system", "cm", "weave-net-universe"])?;
    ensure!(found["data"].is_null(), "a universe was founded");
    Ok(())
}
