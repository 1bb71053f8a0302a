//! The lab: an underlay, its nodes, and their complete removal.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context as _, Result};

use crate::agent::AgentOptions;
use crate::host::{Host, HostOptions};
use crate::leak;
use crate::ns::{self, Netns};
use crate::probe;
use crate::settings::Settings;
use crate::wait::eventually;

/// The first letters of all names that this package creates.
const PREFIX: &str = "wv";
/// The bridge between the nodes' uplinks.
pub const BRIDGE: &str = "br0";
/// The nodes' default gateway: an address of the underlay namespace.
pub const GATEWAY: &str = "172.30.0.254";
/// Without an address of its own, the bridge takes that of a port, and changes it when that node is powered off.
const GATEWAY_MAC: &str = "02:00:ac:1e:00:fe";
/// An address behind the gateway, outside of the nodes' network.
pub const OUTSIDE: &str = "203.0.113.1";

/// The number of labs that this process has created. It may run several tests at once.
static LABS: AtomicU32 = AtomicU32::new(0);

/// An underlay and its nodes.
#[derive(Debug)]
pub struct Lab {
    tag: String,
    settings: Settings,
    scratch: PathBuf,
    underlay: Netns,
    hosts: Mutex<Vec<Arc<Host>>>,
    kept: bool,
}

impl Lab {
    /// Creates an underlay without nodes, and removes what killed runs have left.
    pub fn new(settings: &Settings) -> Result<Self> {
        leak::sweep(PREFIX, &settings.scratch)?;
        let tag = format!("{PREFIX}{:x}-{}", std::process::id(), LABS.fetch_add(1, Ordering::Relaxed));
        Self::named(&tag, settings)
    }

    /// Creates an underlay with a fixed name. Later runs do not remove it.
    pub fn named(tag: &str, settings: &Settings) -> Result<Self> {
        let tag = tag.to_owned();
        let scratch = settings.scratch.join(&tag);
        std::fs::create_dir_all(&scratch).with_context(|| format!("creating {}", scratch.display()))?;
        let underlay = Netns::create(&format!("{tag}-underlay"))?;
        // These settings exist only with the kernel module br_netfilter, which the demonstration does not need.
        if Path::new("/proc/sys/net/bridge").exists() {
            underlay.sysctl("net.bridge.bridge-nf-call-iptables", "0")?;
            underlay.sysctl("net.bridge.bridge-nf-call-ip6tables", "0")?;
        }
        underlay.sysctl("net.ipv4.ip_forward", "1")?;
        underlay.ip_batch(&format!(
            "link add {BRIDGE} address {GATEWAY_MAC} type bridge mcast_snooping 0\n\
             link set {BRIDGE} up\n\
             addr add {GATEWAY}/24 dev {BRIDGE}\n\
             addr add {OUTSIDE}/32 dev lo\n"
        ))?;
        let settings = settings.clone();
        Ok(Self { tag, settings, scratch, underlay, hosts: Mutex::default(), kept: false })
    }

    /// Removes the processes, namespaces and files of a lab that was kept.
    pub fn remove(tag: &str, settings: &Settings) -> Result<()> {
        for name in ns::names(&format!("{tag}-"))? {
            leak::remove(&name)?;
        }
        let _ = std::fs::remove_dir_all(settings.scratch.join(tag));
        Ok(())
    }

    /// Returns the first part of all names of this lab.
    pub fn tag(&self) -> &str {
        &self.tag
    }

    /// Returns the folder of this lab's files.
    pub const fn scratch(&self) -> &PathBuf {
        &self.scratch
    }

    /// Returns the settings of this run.
    pub const fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns the namespace that connects the nodes.
    pub const fn underlay(&self) -> &Netns {
        &self.underlay
    }

    /// Creates a node with an uplink and without an agent.
    pub fn host(&self, name: &str) -> Result<Arc<Host>> {
        self.host_with(HostOptions::new(name))
    }

    /// Creates a node without an agent.
    pub fn host_with(&self, options: HostOptions) -> Result<Arc<Host>> {
        let mut hosts = self.hosts.lock().unwrap_or_else(PoisonError::into_inner);
        let index = u8::try_from(hosts.len() + 1).context("too many hosts for one lab")?;
        let host = Arc::new(Host::new(self, index, options)?);
        hosts.push(Arc::clone(&host));
        Ok(host)
    }

    /// Creates a node whose agent forms a mesh of its own, and waits until it is ready.
    pub fn single_node(&self) -> Result<Arc<Host>> {
        let host = self.host("node")?;
        host.launch(&AgentOptions::default())?;
        host.wait_ready()?;
        Ok(host)
    }

    /// Creates nodes whose agents found a mesh together, and waits until each is connected to every other.
    pub fn mesh(&self, names: &[&str]) -> Result<Vec<Arc<Host>>> {
        self.mesh_with(names, |options| options)
    }

    /// As [`Self::mesh`], with agent options that `choose` changes.
    pub fn mesh_with(
        &self,
        names: &[&str],
        choose: impl Fn(AgentOptions) -> AgentOptions,
    ) -> Result<Vec<Arc<Host>>> {
        let hosts: Vec<_> = names.iter().map(|name| self.host(name)).collect::<Result<_>>()?;
        for host in &hosts {
            let others = others(&hosts, host);
            host.launch(&choose(AgentOptions::founder(names.len(), &others)))?;
        }
        for host in &hosts {
            host.wait_ready()?;
            host.wait_connected(&others(&hosts, host))?;
        }
        Ok(hosts)
    }

    /// Returns all nodes.
    pub fn hosts(&self) -> Vec<Arc<Host>> {
        self.hosts.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Blocks all packets between two groups of nodes, in addition to earlier cuts, until [`Self::heal`].
    pub fn cut(&self, these: &[&Host], those: &[&Host]) -> Result<()> {
        self.filter_between(these, those, "drop")
    }

    /// Drops `percent` of the packets between two groups of nodes, in each direction, until [`Self::heal`].
    pub fn lose(&self, percent: u8, these: &[&Host], those: &[&Host]) -> Result<()> {
        self.filter_between(these, those, &format!("numgen random mod 100 < {percent} drop"))
    }

    /// Reverts all calls of [`Self::cut`] and [`Self::lose`].
    pub fn heal(&self) -> Result<()> {
        self.underlay.nft("table bridge cut\ndelete table bridge cut\n").map(drop)
    }

    /// Applies nftables rules of the family `bridge`, one per line, to packets between nodes. Replaces the rules that were
    /// added under the same name.
    pub fn add_rules(&self, name: &str, rules: &str) -> Result<()> {
        self.underlay
            .nft(&format!(
                "table bridge {name}\ndelete table bridge {name}\ntable bridge {name} {{\n chain forward {{\n\
                 type filter hook forward priority 0;\n{rules}\n }}\n}}\n"
            ))
            .map(drop)
    }

    /// Removes the rules that [`Self::add_rules`] has added under this name.
    pub fn remove_rules(&self, name: &str) -> Result<()> {
        self.underlay.nft(&format!("delete table bridge {name}\n")).map(drop)
    }

    /// Fails if a probe was expected to be blocked, and nothing has shown that it could have got through. See [`probe`].
    pub fn ensure_probes_controlled(&self) -> Result<()> {
        // The namespace of a runtime's container does not have the name of its lab.
        let own = format!("{}-", self.tag);
        probe::ensure_controlled(|namespace| namespace.starts_with(&own) || !namespace.starts_with(PREFIX))
    }

    /// Ends all processes, and deletes all namespaces and files of this lab.
    ///
    /// # Errors
    /// Returns an error that names what is left.
    pub fn tear_down(&mut self) -> Result<()> {
        let hosts = std::mem::take(self.hosts.get_mut().unwrap_or_else(PoisonError::into_inner));
        let pids: Vec<_> = hosts.iter().flat_map(|host| host.pids()).collect();
        hosts.iter().for_each(|host| host.tear_down());
        drop(hosts);
        for name in ns::names(&format!("{}-", self.tag))? {
            let _ = ns::delete(&name);
        }
        let _ = std::fs::remove_dir_all(&self.scratch);
        eventually("the lab is removed", || leak::check(&self.tag, &self.scratch, &pids))
    }

    /// Prevents that the nodes are removed when this lab is dropped.
    pub fn keep(&mut self) {
        self.kept = true;
        self.underlay.keep();
        for host in self.hosts() {
            host.keep();
        }
    }

    /// Returns the ends of the logs, and the kernel's network state, of all nodes.
    pub fn diagnosis(&self) -> String {
        self.hosts().iter().map(|host| host.diagnosis()).collect::<Vec<_>>().join("\n")
    }

    fn filter_between(&self, these: &[&Host], those: &[&Host], verdict: &str) -> Result<()> {
        let set = |hosts: &[&Host]| {
            hosts.iter().map(|host| host.address().to_string()).collect::<Vec<_>>().join(", ")
        };
        let (these, those) = (set(these), set(those));
        self.underlay
            .nft(&format!(
                "table bridge cut {{\n chain forward {{\n  type filter hook forward priority 0;\n\
                 ip saddr {{ {these} }} ip daddr {{ {those} }} {verdict}\n\
                 ip saddr {{ {those} }} ip daddr {{ {these} }} {verdict}\n }}\n}}\n"
            ))
            .map(drop)
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if !self.kept {
            let _ = self.tear_down();
        }
    }
}

/// Returns all of `hosts` except `one`.
pub fn others<'a>(hosts: &'a [Arc<Host>], one: &Host) -> Vec<&'a Host> {
    hosts.iter().map(Arc::as_ref).filter(|host| host.name() != one.name()).collect()
}

/// Runs a test in a lab of its own. Prints a diagnosis if it fails.
///
/// # Panics
/// Panics without root privileges, and if the test fails or leaves anything behind.
pub fn run_in_lab(test: impl FnOnce(&Lab) -> Result<()>) {
    run_with(Settings::read(), test);
}

#[expect(clippy::panic, reason = "the test runner expects panics")]
pub(crate) fn run_with(settings: Result<Settings>, test: impl FnOnce(&Lab) -> Result<()>) {
    if let Err(error) = settings.and_then(|settings| attempt(&settings, test)) {
        panic!("{}", error_chain(&error));
    }
}

/// Returns an error and its causes, one per line, without a backtrace.
pub fn error_chain(error: &anyhow::Error) -> String {
    error.chain().map(ToString::to_string).collect::<Vec<_>>().join("\n  because: ")
}

/// Returns the first lines of an error and of each cause. The context of an error may be a long diagnosis.
fn summary(error: &anyhow::Error) -> String {
    const LINES: usize = 12;
    let causes =
        error.chain().rev().map(|cause| cause.to_string().lines().take(LINES).collect::<Vec<_>>().join("\n"));
    causes.collect::<Vec<_>>().join("\n  in: ")
}

#[expect(clippy::print_stderr, reason = "prints why a test failed")]
fn attempt(settings: &Settings, test: impl FnOnce(&Lab) -> Result<()>) -> Result<()> {
    crate::require_root("sudo make test")?;
    let mut lab = Lab::new(settings)?;
    let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| test(&lab)))
        .unwrap_or_else(|_| Err(anyhow::anyhow!("the test panicked; its message is above")))
        .and_then(|()| lab.ensure_probes_controlled());
    if let Err(error) = &result {
        // The cause comes first, because a log may be cut.
        eprintln!("FAILED: {}\n{}", summary(error), lab.diagnosis());
    }
    let removed = lab.tear_down();
    result.and(removed)
}
