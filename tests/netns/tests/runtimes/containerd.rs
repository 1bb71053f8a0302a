//! Pods that containerd attaches as in a cluster, with its own namespaces, cache and error handling.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use weave_netns::containerd::image;
use weave_netns::lab::error_chain;
use weave_netns::probe::{self, Probe};
use weave_netns::wait::pause;
use weave_netns::{AgentOptions, Host, Lab, eventually, run_in_lab};

use crate::cri::{Containerd, Sandbox, SandboxSpec};

/// A node with an agent and containerd, and its links before the first pod.
struct Node {
    runtime: Containerd,
    links: BTreeSet<String>,
    host: Arc<Host>,
}

impl Node {
    fn new(host: Arc<Host>, image: &Path) -> Result<Self> {
        let runtime = Containerd::start(&host, image)?;
        host.setup_cni()?;
        runtime.wait_network_ready()?;
        Ok(Self { runtime, links: host.links()?, host })
    }

    /// Creates one node with a mesh of its own.
    fn single(lab: &Lab) -> Result<Self> {
        Self::new(lab.single_node()?, &image(lab)?)
    }

    /// Creates two nodes of one mesh.
    fn pair(lab: &Lab) -> Result<[Self; 2]> {
        let (image, hosts) = (image(lab)?, lab.mesh(&["one", "two"])?);
        Ok([Self::new(Arc::clone(&hosts[0]), &image)?, Self::new(Arc::clone(&hosts[1]), &image)?])
    }

    fn stop_and_remove(&self, sandbox: &Sandbox) -> Result<()> {
        self.runtime.stop(sandbox)?;
        self.runtime.remove(sandbox)
    }

    /// Waits until the agent has allocated exactly the addresses that containerd reports for these sandboxes.
    fn wait_addresses(&self, sandboxes: &[&Sandbox]) -> Result<()> {
        let address = |sandbox: &&Sandbox| (sandbox.id().to_owned(), sandbox.address().to_string());
        self.host.wait_allocations(&sandboxes.iter().map(address).collect())
    }

    /// Waits until no pod has an address, a link or a namespace.
    fn wait_empty(&self) -> Result<()> {
        self.host.wait_allocations(&BTreeMap::new())?;
        eventually("all devices of pods are removed", || self.ensure_no_devices())
    }

    fn ensure_no_devices(&self) -> Result<()> {
        let links = self.host.links()?;
        ensure!(links == self.links, "links were {:?} and are {links:?}", self.links);
        let namespaces = self.runtime.namespaces()?;
        ensure!(namespaces.is_empty(), "namespaces are left: {namespaces:?}");
        Ok(())
    }

    fn relaunch_agent(&self) -> Result<()> {
        self.host.relaunch()?;
        self.host.wait_ready()
    }
}

#[test]
#[ignore = "needs containerd: make test-system"]
fn containerd_is_ready_only_after_setup_cni() {
    run_in_lab(|lab| {
        let host = lab.host("node")?;
        let runtime = Containerd::start(&host, &image(lab)?)?;
        let reason = runtime.network_ready()?.err().context("containerd is ready without a network")?;
        ensure!(reason.contains("cni"), "containerd's reason is: {reason}");
        host.launch(&AgentOptions::default())?;
        host.wait_ready()?;
        ensure!(runtime.network_ready()?.is_err(), "containerd is ready before setup-cni");
        let output = host.setup_cni()?;
        ensure!(output.contains("10-weave.conflist"), "setup-cni printed {output}");
        runtime.wait_network_ready()
    });
}

#[test]
#[ignore = "needs containerd: make test-system"]
fn sandboxes_on_two_nodes_are_connected_and_removed_completely() {
    run_in_lab(|lab| {
        let [one, two] = &Node::pair(lab)?;
        let left = one.runtime.run(&SandboxSpec::new("left"))?;
        let right = two.runtime.run(&SandboxSpec::new("right"))?;
        one.wait_addresses(&[&left])?;
        two.wait_addresses(&[&right])?;
        let (_left, _right) = (left.serve()?, right.serve()?);
        eventually("the pods reach each other", || {
            probe::reach(left.ns(), right.service(), "right")?;
            probe::reach(right.ns(), left.service(), "left")
        })?;
        for (node, sandbox) in [(one, &left), (two, &right)] {
            node.runtime.stop(sandbox)?;
            node.runtime.stop(sandbox).context("the second StopPodSandbox")?;
            node.wait_addresses(&[]).context("after StopPodSandbox")?;
            node.runtime.remove(sandbox)?;
            ensure!(!node.runtime.knows(sandbox), "containerd has a status for a removed sandbox");
            node.wait_empty()?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs containerd: make test-system"]
fn host_ports_and_bandwidth_limits_work() {
    run_in_lab(|lab| {
        let [one, two] = Node::pair(lab)?;
        let spec = SandboxSpec::new("web")
            .host_port(8080)
            .annotation("kubernetes.io/ingress-bandwidth", "50M")
            .annotation("kubernetes.io/egress-bandwidth", "50M");
        let (web, client) = (one.runtime.run(&spec)?, two.runtime.run(&SandboxSpec::new("client"))?);
        let _server = web.serve()?;
        let port = (one.host.address(), 8080).into();
        let (near, far) = (one.host.ns()?, two.host.ns()?);
        for from in [&*far, client.ns(), lab.underlay(), web.ns(), &*near] {
            let answer = eventually("the host port replies", || probe::ask_tcp(from, port))?;
            ensure!(answer.server == "web", "{} was answered by {}", from.name(), answer.server);
        }
        let limits = near.run("tc qdisc show")?;
        let is_limited = |line: &str| line.contains("tbf") && line.contains("dev vethwepl");
        ensure!(limits.lines().any(is_limited), "no limit for packets to the pod:\n{limits}");
        ensure!(limits.matches("tbf").count() == 2, "no limit for packets from the pod:\n{limits}");
        one.stop_and_remove(&web)?;
        Probe::tcp(&far, port).ensure_refused()?;
        two.stop_and_remove(&client)?;
        one.wait_empty()?;
        two.wait_empty()
    });
}

#[test]
#[ignore = "needs containerd: make test-system"]
fn forty_sandboxes_are_created_and_removed_in_parallel() {
    const PODS: usize = 40;
    run_in_lab(|lab| {
        let node = Node::single(lab)?;
        let create = |number| node.runtime.run(&SandboxSpec::new(&format!("pod{number}")));
        let sandboxes = in_parallel(PODS, 0..PODS, create, || Ok(()))?;
        let addresses: BTreeSet<_> = sandboxes.iter().map(Sandbox::address).collect();
        ensure!(addresses.len() == PODS, "{} addresses for {PODS} pods", addresses.len());
        for sandbox in &sandboxes {
            probe::ping(&*node.host.ns()?, sandbox.address())?;
            probe::ping(sandbox.ns(), sandboxes[0].address())?;
        }
        in_parallel(PODS, sandboxes.iter(), |sandbox| node.stop_and_remove(sandbox), || Ok(()))?;
        node.wait_empty()
    });
}

#[test]
#[ignore = "needs containerd: make test-system"]
fn sandboxes_stopped_while_the_agent_is_killed_free_their_addresses() {
    run_in_lab(|lab| {
        let node = Node::single(lab)?;
        for delay in [0, 30, 60] {
            let context = || format!("the agent was killed after {delay} ms");
            let run = |name| node.runtime.run(&SandboxSpec::new(name));
            let (during, after) = ([run("a")?, run("b")?], run("c")?);
            in_parallel(
                2,
                during.iter(),
                |sandbox| node.runtime.stop(sandbox),
                || {
                    pause(Duration::from_millis(delay));
                    node.host.kill_agent()
                },
            )
            .with_context(context)?;
            node.runtime.stop(&after)?;
            for sandbox in during.iter().chain([&after]) {
                node.runtime.remove(sandbox)?;
            }
            node.relaunch_agent()?;
            node.wait_empty().with_context(context)?;
            let log = node.host.log();
            let is_done = |line: &str| line.contains("performed a DEL") && line.contains(after.id());
            ensure!(log.lines().any(is_done), "the agent has not performed the pending DEL:\n{log}");
        }
        let again = node.runtime.run(&SandboxSpec::new("again"))?;
        probe::ping(&*node.host.ns()?, again.address())?;
        node.stop_and_remove(&again)
    });
}

#[test]
#[ignore = "needs containerd: make test-system"]
fn sandbox_without_an_agent_fails_with_a_reason_and_leaves_nothing() {
    run_in_lab(|lab| {
        let node = Node::single(lab)?;
        node.host.kill_agent()?;
        let error = node.runtime.run(&SandboxSpec::new("early")).err().context("a pod without an agent")?;
        let error = error_chain(&error);
        ensure!(error.contains("cni.sock") && error.contains("is the agent running"), "{error}");
        node.ensure_no_devices()?;
        node.relaunch_agent()?;
        node.wait_empty()?;
        let late = node.runtime.run(&SandboxSpec::new("late"))?;
        node.wait_addresses(&[&late])?;
        node.stop_and_remove(&late)?;
        node.wait_empty()
    });
}

#[test]
#[ignore = "needs containerd: make test-system"]
fn only_sandboxes_that_started_before_the_kill_have_addresses() {
    run_in_lab(|lab| {
        let node = Node::single(lab)?;
        for delay in [60, 120, 180] {
            let run = |number| Ok(node.runtime.run(&SandboxSpec::new(&format!("pod{number}"))).ok());
            let started = in_parallel(4, 0..4, run, || {
                pause(Duration::from_millis(delay));
                node.host.kill_agent()
            })?;
            let started: Vec<_> = started.into_iter().flatten().collect();
            node.relaunch_agent()?;
            node.wait_addresses(&started.iter().collect::<Vec<_>>())?;
            for sandbox in &started {
                probe::ping(&*node.host.ns()?, sandbox.address())?;
                node.stop_and_remove(sandbox)?;
            }
            node.wait_empty().with_context(|| format!("the agent was killed after {delay} ms"))?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs containerd: make test-system STAGE=long"]
fn long_two_hundred_sandboxes_leave_nothing_although_agents_are_killed() {
    const ROUNDS: usize = 4;
    const PODS: usize = 50;
    const THREADS: usize = 8;
    run_in_lab(|lab| {
        let node = Node::single(lab)?;
        let before = node.host.wait_unchanged()?;
        let restart_agent = || {
            pause(Duration::from_millis(150));
            node.host.kill_agent()?;
            node.relaunch_agent()
        };
        for round in 0..ROUNDS {
            // A kubelet repeats requests that fail while the agent is down.
            let create = |number| {
                let spec = SandboxSpec::new(&format!("pod{round}-{number}"));
                eventually("the sandbox is created", || node.runtime.run(&spec))
            };
            let sandboxes = in_parallel(THREADS, 0..PODS, create, restart_agent)?;
            node.wait_addresses(&sandboxes.iter().collect::<Vec<_>>())?;
            let remove = |sandbox| node.stop_and_remove(sandbox);
            in_parallel(THREADS, sandboxes.iter(), remove, restart_agent)?;
            node.wait_empty().with_context(|| format!("round {round}"))?;
        }
        node.host.wait_fingerprint(&before)
    });
}

#[test]
#[ignore = "needs containerd: make test-system"]
fn sandbox_whose_namespace_has_no_path_is_detached() {
    run_in_lab(|lab| {
        let node = Node::single(lab)?;
        let sandbox = node.runtime.run(&SandboxSpec::new("lost"))?;
        node.runtime.lose_namespace(&sandbox)?;
        node.stop_and_remove(&sandbox)?;
        node.wait_empty()?;
        ensure!(!sandbox.ns().has_link("eth0")?, "the pod still has its interface");
        Ok(())
    });
}

/// Calls `work` for each item on several threads, and `meanwhile` on the calling thread. Returns all results in any order.
fn in_parallel<I: Send, T: Send>(
    threads: usize,
    items: impl Iterator<Item = I> + Send,
    work: impl Fn(I) -> Result<T> + Sync,
    meanwhile: impl FnOnce() -> Result<()>,
) -> Result<Vec<T>> {
    let items = Mutex::new(items);
    let next = || items.lock().unwrap_or_else(PoisonError::into_inner).next();
    std::thread::scope(|scope| {
        let run = || std::iter::from_fn(&next).map(&work).collect::<Result<Vec<_>>>();
        let threads: Vec<_> = (0..threads).map(|_| scope.spawn(run)).collect();
        let other_result = meanwhile();
        let results: Result<Vec<_>> = threads
            .into_iter()
            .map(|thread| thread.join().map_err(|_| anyhow!("a thread panicked"))?)
            .collect();
        other_result?;
        Ok(results?.into_iter().flatten().collect())
    })
}
