//! The duration of ADD and DEL: weave against Debian's plugins `bridge` and `host-local`.
//!
//! Both store their allocations on the same disk. Only weave syncs them before it replies. The reference's configuration is
//! that of flannel: the bridge is the gateway, with hairpin mode and without masquerading.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context as _, Result, anyhow, ensure};
use serde_json::{Value, json};
use weave_netns::cni::{self, Call};
use weave_netns::family::IPV6_PREFIX;
use weave_netns::measure::median;
use weave_netns::ns::Netns;
use weave_netns::settings::Settings;
use weave_netns::{AgentOptions, Host, Lab};

use crate::rows::{Goal, Row};

/// The part of the reference's time that weave's ADD may take.
const SHARE: f64 = 0.5;
/// How much longer an ADD may take with addresses of both families.
const IPV6_FACTOR: f64 = 1.12;
/// How much longer than the reference's a DEL may take.
const DEL_FACTOR: f64 = 1.4;
/// The number of successive attachments per round.
const ATTACHMENTS: usize = 12;
/// The number of pods on a full Kubernetes node.
const FULL_NODE: usize = 110;
/// The part of the reference's time that weave may take to attach them in parallel.
const FULL_NODE_SHARE: f64 = 0.42;

/// A plugin with its configuration and its node.
struct Contender {
    host: Arc<Host>,
    plugin: PathBuf,
    plugins: PathBuf,
    conf: Value,
}

impl Contender {
    /// Returns the duration in milliseconds.
    fn call(&self, verb: &str, pod: &Netns) -> Result<f64> {
        let call = Call { path: &self.plugins, ..Call::new(&self.plugin, verb, pod, &self.conf) };
        let node = self.host.ns()?;
        let start = Instant::now();
        call.succeed(&node)?;
        Ok(start.elapsed().as_secs_f64() * 1e3)
    }

    /// Calls the plugin for all pods in parallel. Returns the duration in seconds.
    fn call_in_parallel(&self, verb: &str, pods: &[Netns]) -> Result<f64> {
        let start = Instant::now();
        std::thread::scope(|scope| {
            let calls: Vec<_> = pods.iter().map(|pod| scope.spawn(|| self.call(verb, pod))).collect();
            calls
                .into_iter()
                .try_for_each(|call| call.join().map_err(|_| anyhow!("a call panicked"))?.map(drop))
        })?;
        Ok(start.elapsed().as_secs_f64())
    }
}

pub(crate) fn measure(settings: &Settings, rounds: usize) -> Result<Vec<Row>> {
    let mut settings = settings.clone();
    // The folder for temporary files may be in memory. The binaries' folder is on disk.
    settings.scratch = settings.binaries.join("bench-nodes");
    std::fs::create_dir_all(&settings.scratch).context("creating a folder on disk")?;
    let lab = Lab::new(&settings)?;
    let (ours, reference) = (ours(&lab, "weave", &[])?, reference(&lab)?);
    let [[our_add, our_del], [reference_add, reference_del]] = one_by_one([&ours, &reference], rounds)?;
    let dual_stack = self::ours(&lab, "dual", &[IPV6_PREFIX])?;
    let [[both_add, _], [ipv4_add, _]] = one_by_one([&dual_stack, &ours], rounds)?;
    let mut rows = vec![
        Row::paired("cni_add_p50", "ms", Goal::AtMost(SHARE), &our_add, &reference_add),
        Row::paired("cni_add6_p50", "ms", Goal::AtMost(IPV6_FACTOR), &both_add, &ipv4_add),
        Row::paired("cni_del_p50", "ms", Goal::AtMost(DEL_FACTOR), &our_del, &reference_del),
    ];
    rows.push(full_node(&ours, &reference, rounds)?);
    Ok(rows)
}

/// Returns each round's median times of ADD and DEL for both contenders.
fn one_by_one(contenders: [&Contender; 2], rounds: usize) -> Result<[[Vec<f64>; 2]; 2]> {
    let mut times = [[Vec::new(), Vec::new()], [Vec::new(), Vec::new()]];
    for _ in 0..rounds {
        let mut round = [[Vec::new(), Vec::new()], [Vec::new(), Vec::new()]];
        for _ in 0..ATTACHMENTS {
            for (place, contender) in contenders.into_iter().enumerate() {
                let pod = contender.host.bare_pod("bench")?;
                for (verb, values) in ["ADD", "DEL"].iter().zip(&mut round[place]) {
                    values.push(contender.call(verb, &pod)?);
                }
            }
        }
        for (all, one) in times.iter_mut().flatten().zip(round.iter().flatten()) {
            all.push(median(one));
        }
    }
    Ok(times)
}

fn full_node(ours: &Contender, reference: &Contender, rounds: usize) -> Result<Row> {
    let pods = |contender: &Contender| -> Result<Vec<Netns>> {
        (0..FULL_NODE).map(|_| contender.host.bare_pod("full")).collect()
    };
    let (our_pods, reference_pods) = (pods(ours)?, pods(reference)?);
    let (mut our_times, mut reference_times) = (Vec::new(), Vec::new());
    for _ in 0..rounds.min(5) {
        our_times.push(ours.call_in_parallel("ADD", &our_pods)?);
        ours.call_in_parallel("DEL", &our_pods)?;
        reference_times.push(reference.call_in_parallel("ADD", &reference_pods)?);
        reference.call_in_parallel("DEL", &reference_pods)?;
    }
    Ok(Row::paired("cni_add_110", "s", Goal::AtMost(FULL_NODE_SHARE), &our_times, &reference_times))
}

fn ours(lab: &Lab, name: &str, flags: &[&str]) -> Result<Contender> {
    let host = lab.host(name)?;
    host.launch(&AgentOptions::founder(1, &[]).flags(flags))?;
    host.wait_ready()?;
    let conf = cni::weave_conf("1.0.0", &host);
    let plugin = lab.settings().binary("weave-net")?;
    Ok(Contender { host, plugin, plugins: PathBuf::from("/nonexistent"), conf })
}

fn reference(lab: &Lab) -> Result<Contender> {
    let host = lab.host("reference")?;
    let plugins = lab.settings().plugins.clone();
    let plugin = plugins.join("bridge");
    ensure!(plugin.is_file(), "{} is missing: install containernetworking-plugins", plugin.display());
    let conf = reference_conf(&host.data_dir());
    Ok(Contender { host, plugin, plugins, conf })
}

fn reference_conf(store: &Path) -> Value {
    json!({
        "cniVersion": "1.0.0", "name": "cbr0", "type": "bridge", "bridge": "cni0",
        "isGateway": true, "isDefaultGateway": true, "hairpinMode": true, "ipMasq": false,
        "ipam": { "type": "host-local", "subnet": "10.244.0.0/16", "dataDir": store },
    })
}
