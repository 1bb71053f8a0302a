//! Named network namespaces, and threads and programs inside them.
//!
//! Unlike `ip netns exec`, this module does not mount `/sys` again. So `/sys/class/net` shows the devices of the machine.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::thread;

use anyhow::{Context as _, Result, anyhow, ensure};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::command::{self, Finished};
use crate::wait::eventually;

/// The folder in which `ip netns` stores the names.
pub const NAMES: &str = "/run/netns";

/// A network namespace. It is deleted when dropped, unless it is kept.
#[derive(Debug)]
pub struct Netns {
    name: String,
    path: PathBuf,
    file: File,
    kept: bool,
}

impl Netns {
    /// Creates a namespace and sets its loopback device up.
    pub fn create(name: &str) -> Result<Self> {
        command::succeed(command::line(&format!("ip netns add {name}")), "")?;
        let mut namespace = Self::at(&PathBuf::from(NAMES).join(name), name)?;
        namespace.kept = false;
        namespace.ip("link set lo up")?;
        Ok(namespace)
    }

    /// Opens a namespace that another program owns. `name` appears in error messages.
    pub fn at(path: &Path, name: &str) -> Result<Self> {
        let file = File::open(path).with_context(|| format!("opening namespace {}", path.display()))?;
        Ok(Self { name: name.to_owned(), path: path.to_owned(), file, kept: true })
    }

    /// Returns the name that `ip netns` shows.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the path that a container runtime passes to a CNI plugin.
    pub fn path(&self) -> PathBuf {
        self.path.clone()
    }

    /// Prevents that the namespace is deleted when this guard is dropped.
    pub const fn keep(&mut self) {
        self.kept = true;
    }

    /// Runs `work` on a thread inside the namespace, and returns its result.
    pub fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> Result<T> {
        thread::scope(|scope| {
            scope
                .spawn(|| {
                    self.move_thread_in()?;
                    Ok(work())
                })
                .join()
                .map_err(|_| anyhow!("a thread in namespace {} panicked", self.name))?
        })
    }

    /// Moves the calling thread into the namespace for good.
    pub fn move_thread_in(&self) -> Result<()> {
        move_in(&self.file).with_context(|| format!("entering namespace {}", self.name))
    }

    /// Starts a thread inside the namespace.
    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T> + Send + 'static,
    ) -> Result<thread::JoinHandle<Result<T>>> {
        let file = self.file.try_clone().context("duplicating a namespace's file")?;
        Ok(thread::spawn(move || {
            move_in(&file)?;
            work()
        }))
    }

    /// Starts a program inside the namespace.
    pub fn start(&self, mut command: Command) -> Result<Child> {
        self.enter(move || {
            let program = command.get_program().to_string_lossy().into_owned();
            command.spawn().with_context(|| format!("starting {program}"))
        })?
    }

    /// Runs [`command::finish`] inside the namespace.
    pub fn finish(&self, command: Command, input: &str) -> Result<Finished> {
        self.enter(|| command::finish(command, input))?
    }

    /// Runs [`command::succeed`] inside the namespace.
    pub fn succeed(&self, command: Command, input: &str) -> Result<String> {
        self.enter(|| command::succeed(command, input))?
            .with_context(|| format!("in namespace {}", self.name))
    }

    /// Runs a command line inside the namespace, and returns its output.
    pub fn run(&self, line: &str) -> Result<String> {
        self.succeed(command::line(line), "")
    }

    /// Runs `ip` with a line of arguments.
    pub fn ip(&self, line: &str) -> Result<String> {
        self.run(&format!("ip {line}"))
    }

    /// Runs `ip -batch` with many lines of arguments.
    pub fn ip_batch(&self, lines: &str) -> Result<String> {
        self.succeed(command::line("ip -batch -"), lines)
    }

    /// Loads a ruleset file with `nft`.
    pub fn nft(&self, rules: &str) -> Result<String> {
        self.succeed(command::line("nft -f -"), rules)
    }

    /// Writes a sysctl, for example `net.ipv4.ip_forward`. Interface names with dots are not supported.
    pub fn sysctl(&self, name: &str, value: &str) -> Result<()> {
        let file = sysctl_file(name);
        self.enter(|| std::fs::write(&file, value))?.with_context(|| format!("writing {value} to {file}"))
    }

    /// Reads a sysctl.
    pub fn read_sysctl(&self, name: &str) -> Result<String> {
        let file = sysctl_file(name);
        let value =
            self.enter(|| std::fs::read_to_string(&file))?.with_context(|| format!("reading {file}"))?;
        Ok(value.trim().to_owned())
    }

    /// Returns whether a device exists.
    pub fn has_link(&self, link: &str) -> Result<bool> {
        Ok(self.finish(command::line(&format!("ip link show dev {link}")), "")?.success())
    }

    /// Waits until every veth and bridge that has a carrier can send.
    ///
    /// When one end of a veth is set up, a work queue of the kernel starts the other end, then its port, and then the bridge.
    /// Until then, they drop all frames, and a lost ARP request is repeated only after a second. So call this for the namespace
    /// of the end that was set up first, and for that of a bridge.
    pub fn wait_for_links(&self) -> Result<()> {
        eventually(&format!("the links of {} can send", self.name), || {
            // A bridge that has never lost its carrier sends in the state UNKNOWN. A veth does not.
            for (kind, ready) in [("veth", &["state UP"][..]), ("bridge", &["state UP", "state UNKNOWN"])] {
                let links = self.ip(&format!("-o link show up type {kind}"))?;
                for link in links.lines().filter(|link| link.contains("LOWER_UP")) {
                    ensure!(ready.iter().any(|state| link.contains(state)), "{link}");
                }
            }
            Ok(())
        })
    }

    /// Returns the MAC address of a device.
    pub fn mac(&self, link: &str) -> Result<[u8; 6]> {
        let text = self.link_attribute(link, "link/ether")?;
        let bytes: Result<Vec<_>, _> = text.split(':').map(|byte| u8::from_str_radix(byte, 16)).collect();
        let mac = bytes.ok().and_then(|bytes| bytes.try_into().ok());
        mac.with_context(|| format!("{text:?} is not a MAC address"))
    }

    /// Returns the MTU of a device.
    pub fn mtu(&self, link: &str) -> Result<u32> {
        Ok(self.link_attribute(link, "mtu")?.parse()?)
    }

    /// Returns the word after `name` in what `ip link show` prints.
    fn link_attribute(&self, link: &str, name: &str) -> Result<String> {
        let shown = self.ip(&format!("-o link show dev {link}"))?;
        let value = shown.split_whitespace().skip_while(|word| *word != name).nth(1);
        value.map(str::to_owned).with_context(|| format!("no {name} in {shown}"))
    }
}

impl Drop for Netns {
    fn drop(&mut self) {
        if !self.kept {
            let _ = delete(&self.name);
        }
    }
}

/// Returns the sorted names of all namespaces that start with `prefix`.
pub fn names(prefix: &str) -> Result<Vec<String>> {
    let entries = match std::fs::read_dir(NAMES) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.with_context(|| format!("reading {NAMES}"))?,
    };
    let mut names: Vec<_> = entries
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
        .filter(|name| name.starts_with(prefix))
        .collect();
    names.sort();
    Ok(names)
}

/// Deletes a namespace by name.
pub fn delete(name: &str) -> Result<()> {
    command::succeed(command::line(&format!("ip netns delete {name}")), "").map(drop)
}

/// Returns a MAC address as text, for example `02:00:00:00:00:09`.
pub fn format_mac(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

fn sysctl_file(name: &str) -> String {
    format!("/proc/sys/{}", name.replace('.', "/"))
}

/// Moves the calling thread into a namespace.
fn move_in(file: &File) -> Result<()> {
    move_into_link_name_space(file.as_fd(), Some(LinkNameSpaceType::Network)).context("setns")
}
