//! An operating system for a node, which a test may damage: Debian 13 with its own `/etc`, `/dev` and `/run`.
//!
//! `fetch-system.sh` provides the programs. No daemon runs until the test starts it.

use std::sync::Arc;

use anyhow::{Result, ensure};

use crate::command::{self, Finished};
use crate::host::Host;
use crate::userland::Userland;

/// Creates the files. udev also receives events of the machine's disks, so it keeps only the rules for `.link` files.
const INSTALL: &str = "mount -t sysfs sysfs /sys
for folder in /etc /dev; do mount -t tmpfs -o mode=755 tmpfs $folder; done
mkdir -p /dev/net /dev/shm /etc/systemd/network /etc/udev/rules.d /run/dbus /run/systemd
mknod -m 666 /dev/null c 1 3
mknod -m 666 /dev/urandom c 1 9
mknod /dev/net/tun c 10 200
cp /usr/lib/udev/rules.d/80-net-setup-link.rules /etc/udev/rules.d
mount -t tmpfs tmpfs /usr/lib/udev/rules.d
touch /etc/os-release
systemd-id128 new > /etc/machine-id
systemd-sysusers";

/// Prepares firewalld and ufw. A reload of firewalld fails after 25 s, which a busy machine can exceed. Most of its work is to register
/// 259 services with D-Bus, so only those in use are kept, and the bus has a higher priority than other tests.
const INSTALL_FIREWALLS: &str = "cp -a /usr/etc/* /etc
mount -t tmpfs tmpfs /var/log
mkdir /run/services
cp /usr/lib/firewalld/services/{dhcpv6-client,dns,mdns,netbios-ns,samba-client,ssh}.xml /run/services
mount --bind /run/services /usr/lib/firewalld/services
nice -n -5 dbus-daemon --system --fork";

/// The system of a node. Its programs end when it is dropped.
#[derive(Debug)]
pub struct System {
    /// The node.
    pub host: Arc<Host>,
    userland: Userland,
}

impl System {
    /// Creates the system in the node's network namespace.
    pub fn start(host: Arc<Host>) -> Result<Self> {
        Self::with_programs(host, "system")
    }

    /// Creates a system with firewalld and ufw, which `fetch-firewalls.sh` provides.
    pub fn with_firewalls(host: Arc<Host>) -> Result<Self> {
        let system = Self::with_programs(host, "firewalls")?;
        system.run(INSTALL_FIREWALLS)?;
        Ok(system)
    }

    fn with_programs(host: Arc<Host>, programs: &str) -> Result<Self> {
        let system = Self { userland: Userland::start(&host)?, host };
        system.userland.replace_usr(programs, "trixie")?;
        system.run(INSTALL)?;
        Ok(system)
    }

    /// Runs a shell script, in which `weave` is the node's command. Succeeds whatever the exit code.
    pub fn try_run(&self, script: &str) -> Result<Finished> {
        let [data, bin, conf] = self.host.folder_flags();
        let (program, run_dir) = (self.host.agent_program().display(), self.host.run_dir());
        let script = format!(
            "weave() {{ {program} --run-dir={} \"$@\" {data} $([ $1 != doctor ] || echo {bin} {conf}); }}\n{script}",
            run_dir.display()
        );
        // NetworkManager may set the host name.
        let mut command = self.userland.command("unshare")?;
        command.args(["--uts", "bash", "-ec", &script]);
        command::finish(command, "")
    }

    /// Runs a shell script that must succeed, and returns its output.
    pub fn run(&self, script: &str) -> Result<String> {
        let finished = self.try_run(script)?;
        ensure!(finished.success(), "{script}: {}", finished.output());
        Ok(finished.stdout)
    }

    /// Starts a daemon. Its output goes to the node's log.
    pub fn spawn(&self, line: &str) -> Result<()> {
        self.run(&format!("(exec &>> {}; {line}) &", self.host.log_file().display())).map(drop)
    }
}
