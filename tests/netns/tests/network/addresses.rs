//! No address is allocated twice: during a partition, after a crash, and when the range is full.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use weave_netns::lab::others;
use weave_netns::probe;
use weave_netns::rng::SeededRng;
use weave_netns::wait::{pause, until};
use weave_netns::{AgentOptions, Host, Pod, eventually, run_in_lab};

/// The container ids of all nodes by address.
#[derive(Default)]
struct Register(Mutex<BTreeMap<String, String>>);

impl Register {
    /// Adds a new pod. Fails if another pod has its address.
    fn add(&self, pod: &Pod) -> Result<()> {
        let mut containers = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let before = containers.insert(pod.address().to_string(), pod.container().to_owned());
        ensure!(before.is_none(), "{} was allocated to {} and {before:?}", pod.address(), pod.container());
        Ok(())
    }

    /// Removes a pod before its DEL, because other pods may get the address from then on.
    fn remove(&self, pod: &Pod) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).remove(&pod.address().to_string());
    }
}

#[test]
#[ignore = "needs root: make test STAGE=long"]
fn long_partition_under_load_causes_no_duplicate_address() {
    run_in_lab(|lab| {
        let hosts = lab.mesh_with(&["a", "b", "c", "d"], |options| options.range("10.32.0.0/24"))?;
        let (register, ending) = (Register::default(), AtomicBool::new(false));
        let seed = SeededRng::from_settings(lab.settings(), 1).next();
        let attached = Vec::from_iter(hosts.iter().map(|_| AtomicUsize::new(0)));
        std::thread::scope(|scope| {
            let loads: Vec<_> = hosts
                .iter()
                .zip(&attached)
                .zip(0_u64..)
                .map(|((host, attached), number)| {
                    let (register, ending) = (&register, &ending);
                    scope.spawn(move || load(host, register, SeededRng::new(seed ^ number), attached, ending))
                })
                .collect();
            let counts = || Vec::from_iter(attached.iter().map(|count| count.load(Ordering::Relaxed)));
            // Lets the load run for a period, and until each node has attached `more` pods.
            let load_for = |seconds, more: usize| {
                let before = counts();
                pause(Duration::from_secs(seconds));
                let has_more =
                    |now: &Vec<_>| now.iter().zip(&before).all(|(now, before)| *now >= before + more);
                until(&format!("each node attaches {more} pods after {before:?}"), || Ok(counts()), has_more)
                    .map(drop)
            };
            let started = load_for(2, 4);
            let cut = lab.cut(&[&hosts[0], &hosts[1]], &[&hosts[2], &hosts[3]]).and_then(|()| load_for(6, 7));
            let healed = lab.heal().and_then(|()| load_for(4, 2));
            ending.store(true, Ordering::Relaxed);
            for load in loads {
                load.join().map_err(|_| anyhow!("a load panicked"))??;
            }
            started.and(cut).and(healed)
        })?;
        for host in &hosts {
            host.wait_connected(&others(&hosts, host))?;
            host.wait_ready()?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn agent_killed_at_random_points_keeps_all_allocations() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let host = &hosts[0];
        let mut rng = SeededRng::from_settings(lab.settings(), 7);
        let mut pods = vec![host.pod("first")?];
        for round in 0..10 {
            let delay = Duration::from_millis(rng.below(120));
            let (attached, killed) = std::thread::scope(|scope| {
                let adding =
                    [0, 1, 2].map(|number| scope.spawn(move || host.pod(&format!("r{round}n{number}"))));
                pause(delay);
                let killed = host.kill_agent();
                // An ADD fails if the agent is killed meanwhile. A runtime would call DEL and try again.
                let attached: Vec<_> = adding.into_iter().filter_map(|add| add.join().ok()?.ok()).collect();
                (attached, killed)
            });
            killed?;
            pods.extend(attached);
            host.relaunch()?;
            host.wait_ready()?;
            let allocations = host.allocations()?;
            for pod in &pods {
                let (container, address) = (pod.container(), pod.address().to_string());
                ensure!(
                    allocations.get(container) == Some(&address),
                    "{address} of {container} is lost after a kill in round {round} ({delay:?})"
                );
            }
            let next = host.pod(&format!("r{round}after"))?;
            let address = next.address();
            ensure!(pods.iter().all(|pod| pod.address() != address), "{address} was allocated twice");
            pods.push(next);
        }
        let far = hosts[1].pod("far")?;
        for pod in &pods {
            eventually("every pod is connected", || probe::ping(pod.ns(), far.address()))?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn reboot_keeps_name_and_ranges_and_frees_addresses_of_lost_pods() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let identity = |host: &Host| -> Result<_> {
            let ipam = host.status(&["ipam"])?;
            Ok((host.status(&[])?["name"].clone(), ipam["universe"].clone(), ipam["entries"].clone()))
        };
        let before = identity(&hosts[0])?;
        let pods: Vec<Pod> =
            (0..5).map(|number| hosts[0].pod(&format!("p{number}"))).collect::<Result<_>>()?;
        drop(pods);
        hosts[0].power_off()?;
        hosts[0].power_on()?;
        hosts[0].relaunch()?;
        hosts[0].wait_ready()?;
        let after = identity(&hosts[0])?;
        ensure!(after == before, "{before:?} became {after:?}");
        hosts[0].wait_allocations(&BTreeMap::new())?;
        let (fresh, other) = (hosts[0].pod("fresh")?, hosts[1].pod("other")?);
        eventually("a new pod is connected", || probe::ping(fresh.ns(), other.address()))
    });
}

#[test]
#[ignore = "needs root: make test"]
fn full_range_refuses_pods_and_names_the_remedy() {
    run_in_lab(|lab| {
        let hosts = lab.mesh_with(&["a", "b"], |options| options.range("10.32.0.0/27"))?;
        let register = Register::default();
        let mut count = 0;
        // The agent would free the address of a pod that is dropped.
        let mut pods = Vec::new();
        // The first node gets the free space of the second and fills the range alone.
        let refusal = loop {
            match hosts[0].pod(&format!("p{count}")) {
                Ok(pod) => {
                    register.add(&pod)?;
                    pods.push(pod);
                }
                Err(refusal) => break refusal,
            }
            count += 1;
            ensure!(count <= 32, "{count} addresses were allocated from a range of 32");
        };
        ensure!(count >= 24, "only {count} of 32 addresses were allocated: {refusal:#}");
        let error = format!("{refusal:#}");
        ensure!(error.contains("--ipalloc-range"), "the error names no remedy: {error}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn address_freed_in_a_full_range_is_reused() {
    run_in_lab(|lab| {
        let host = lab.host("alone")?;
        host.launch(&AgentOptions::default().range("10.32.0.0/29"))?;
        host.wait_ready()?;
        let mut pods = Vec::new();
        while let Ok(pod) = host.pod(&format!("p{}", pods.len())) {
            pods.push(pod);
            ensure!(pods.len() <= 8, "{} addresses were allocated from a range of 8", pods.len());
        }
        let last = pods.pop().context("no address was allocated")?;
        let address = last.address();
        last.detach(&host)?;
        let again = eventually("the address is free", || host.pod("again"))?;
        ensure!(again.address() == address, "{} was allocated instead of {address}", again.address());
        Ok(())
    });
}

/// Attaches and detaches pods of one node, and counts them in `attached`. A refused ADD is not an error.
fn load(
    host: &Host,
    register: &Register,
    mut rng: SeededRng,
    attached: &AtomicUsize,
    ending: &AtomicBool,
) -> Result<()> {
    let mut pods: Vec<Pod> = Vec::new();
    while !ending.load(Ordering::Relaxed) {
        if pods.len() < 12 && (pods.len() < 4 || rng.below(2) == 0) {
            if let Ok(pod) = host.pod(&format!("p{}", attached.load(Ordering::Relaxed))) {
                register.add(&pod)?;
                pods.push(pod);
                attached.fetch_add(1, Ordering::Relaxed);
            }
        } else {
            let index = usize::try_from(rng.below(pods.len() as u64))?;
            let pod = pods.swap_remove(index);
            register.remove(&pod);
            pod.detach(host)?;
        }
    }
    Ok(())
}
