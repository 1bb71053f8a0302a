//! A server with Debian 13 and Docker or podman, which boots with the distribution's own units.
//!
//! ```text
//!   neighbour ── LAN ── eth0 [ server ] eth1 ── second network ── behind
//! ```
//! The neighbour routes all its packets through the server.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use weave_netns::containerd::IMAGE;
use weave_netns::probe::{Probe, Server};
use weave_netns::{HostOptions, containerd};

use super::*;

/// Starts the systemd of $SYSTEM on a copy of its files, whose changes are in the folder $2. The folder $1 appears as /packages.
/// The node has its own /dev and boot ID, and can change no setting of the kernel except those of its network namespace.
pub(super) const BOOT_DEBIAN: &str = r#"set -eu
mount -t tmpfs tmpfs /run
mkdir -p "$2"/{changes,work,docker,containers} /run/root
mount -t overlay -o "lowerdir=$SYSTEM,upperdir=$2/changes,workdir=$2/work" overlay /run/root
cd /run/root
mount -t tmpfs -o mode=755 tmpfs dev
mkdir dev/net dev/pts dev/shm
cp -a --parents /dev/{null,zero,full,random,urandom,tty,net/tun} .
mount -t tmpfs tmpfs run
mount -t proc proc proc
mount --bind proc/sys proc/sys
mount --bind proc/sys/net proc/sys/net
mount -o remount,bind,ro proc/sys
cat /proc/sys/kernel/random/uuid > run/boot-id
mount --bind run/boot-id proc/sys/kernel/random/boot_id
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
# The engines cannot keep their layers on an overlay.
for folder in docker containers; do mount --bind --mkdir "$2/$folder" var/lib/$folder; done
mount --bind "$1" packages
if [ ! -e etc/machine-id ]; then
    systemd-id128 new > etc/machine-id
    echo "$NAME" > etc/hostname
    echo 127.0.0.1 localhost > etc/hosts
    echo nameserver 172.30.0.254 > etc/resolv.conf
fi
pivot_root . root
umount -l /root
mount --make-rshared /
exec env -i container=lxc /usr/lib/systemd/systemd --system"#;

/// The program of all containers. It serves its host name on two ports, and takes a second to stop.
const INSTALL_PROGRAM: &str = r#"mkdir -p /srv && cat > /srv/serve << 'END'
httpd -h /etc -p 80
httpd -h /etc -p 81
trap 'sleep 1; exit' TERM
sleep 100000 &
wait
END"#;

/// The node's control groups may lack the controller for podman's default limit.
const START_PODMAN: &str = r"printf '[containers]\npids_limit = 0\n' > /etc/containers/containers.conf
systemctl enable --now podman-restart.service podman.socket";

/// Delays the agent, so that each unit that does not wait for it is too early. Records the containers that outlive it.
const OBSERVE_AGENT: &str = "mkdir -p /etc/systemd/system/weave.service.d
cat > /etc/systemd/system/weave.service.d/test.conf << 'END'
[Service]
ExecStartPre=sleep 2
ExecStop=-+sh -c 'pgrep --list-full --full ^/bin/sh./srv/serve > /var/log/running-at-stop'
END";

const BEHIND: Ipv4Addr = Ipv4Addr::new(192, 168, 7, 2);
/// A port of the server that its firewall allows.
const OPEN_PORT: u16 = 22;
/// A port of the server that ufw closes.
const OTHER_PORT: u16 = 5432;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Engine {
    Docker,
    Podman,
}

impl Engine {
    pub(super) const fn command(self) -> &'static str {
        match self {
            Self::Docker => "docker",
            Self::Podman => "podman",
        }
    }
}

pub(super) struct ContainerHost {
    /// `None` while the server is off.
    node: Option<SystemdNode>,
    disk: Rc<Disk>,
    packages: PathBuf,
    pub(super) engine: Engine,
    pub(super) host: Arc<Host>,
    pub(super) neighbour: Arc<Host>,
    behind: Arc<Host>,
}

impl ContainerHost {
    /// Boots a server that has the name of its engine. `packages` has the result of [`prepare_packages`].
    pub(super) fn start(lab: &Lab, engine: Engine, packages: &Path) -> Result<Self> {
        let name = engine.command();
        let host = lab.host(name)?;
        let neighbour = lab.host(&format!("next-to-{name}"))?;
        neighbour.ns()?.ip(&format!("route replace default via {}", host.address()))?;
        let behind = lab.host_with(HostOptions::new(&format!("behind-{name}")).without_uplink())?;
        let disk = Rc::new(large_disk(&host)?);
        let mut server =
            Self { node: None, disk, packages: packages.to_owned(), engine, host, neighbour, behind };
        server.boot()?;
        server.run(INSTALL_PROGRAM)?;
        server.run(match engine {
            Engine::Docker => {
                "rm -r /usr/bin/podman /usr/lib/podman && systemctl enable --now docker.service"
            }
            Engine::Podman => START_PODMAN,
        })?;
        server.run(&format!("{name} load --input /packages/image.tar"))?;
        Ok(server)
    }

    /// Starts with forwarding off and an empty firewall. Returns when systemd has reached `multi-user.target`.
    pub(super) fn boot(&mut self) -> Result<()> {
        let (server, behind) = (self.host.ns()?, self.behind.ns()?);
        server.sysctl("net.ipv4.ip_forward", "0")?;
        server.sysctl("net.ipv6.conf.all.forwarding", "0")?;
        server.ip(&format!("link add eth1 up type veth peer name eth0 netns {}", behind.name()))?;
        server.ip("address add 192.168.7.1/24 dev eth1")?;
        behind.ip_batch(&format!(
            "address add {BEHIND}/24 dev eth0\nlink set eth0 up\nroute add default via 192.168.7.1\n"
        ))?;
        server.wait_for_links()?;
        // The uplink has a new MAC address.
        self.neighbour.ns()?.ip("neighbour flush all")?;

        let system = Settings::read()?.cache.join("weave-host-trixie/root");
        ensure!(system.is_dir(), "programs are missing: run tests/netns/fetch-host.sh");
        let disk = Rc::clone(&self.disk);
        self.node = Some(SystemdNode::run_script(&self.host, BOOT_DEBIAN, &system, &self.packages, disk)?);
        Ok(())
    }

    /// Lets systemd stop all units.
    pub(super) fn shut_down(&mut self) -> Result<()> {
        self.run("rm -f /var/log/running-at-stop && systemctl start --no-block --job-mode=replace-irreversibly poweroff.target")?;
        let node = self.node.as_mut().context("the server is off")?;
        eventually("the server has shut down", || node.unshare.try_wait()?.context("systemd runs"))?;
        self.cut_power()
    }

    /// Kills all processes. Only the disk remains.
    pub(super) fn cut_power(&mut self) -> Result<()> {
        self.node = None;
        self.host.ns()?.ip("link delete eth1")?;
        self.host.power_off()?;
        self.host.power_on()
    }

    /// Checks that no container was running when the last shutdown stopped the agent.
    pub(super) fn ensure_agent_stopped_last(&self) -> Result<()> {
        let running = self.run("cat /var/log/running-at-stop")?;
        ensure!(
            running.is_empty(),
            "the agent of {} has stopped before containers:\n{running}",
            self.host.name()
        );
        Ok(())
    }

    /// Enables ufw with its defaults, as an operator does who needs SSH.
    pub(super) fn enable_ufw(&self) -> Result<()> {
        self.run(&format!("ufw allow {OPEN_PORT}/tcp && ufw --force enable && systemctl enable ufw"))
            .map(drop)
    }

    /// Installs the package, which does not start the agent.
    pub(super) fn install_package(&self) -> Result<()> {
        self.run(OBSERVE_AGENT)?;
        self.run("dpkg -i /packages/0.0.1.deb").map(drop)
    }

    /// Creates the network `weave`.
    pub(super) fn create_network(&self) -> Result<()> {
        self.run(match self.engine {
            Engine::Docker => "docker network create --driver weave --ipam-driver weave weave",
            Engine::Podman => "podman network create --driver weave weave",
        })
        .map(drop)
    }

    /// Starts a container with `--restart always`.
    pub(super) fn start_container(&self, name: &str, options: &str) -> Result<()> {
        let engine = self.engine.command();
        self.run(&format!("{engine} run --detach --restart always {options} {}", arguments(name))).map(drop)
    }

    /// Writes a Quadlet, and starts it.
    pub(super) fn start_quadlet(&self, name: &str, network: &str) -> Result<()> {
        let file = format!(
            "[Container]\nContainerName={name}\nHostName={name}\nNetwork={network}\nImage={IMAGE}\nVolume=/srv:/srv\n\
             Entrypoint=/bin/sh\nExec=/srv/serve\n[Install]\nWantedBy=multi-user.target"
        );
        self.run(&format!(
            "mkdir -p /etc/containers/systemd && echo '{file}' > /etc/containers/systemd/{name}.container && \
             systemctl daemon-reload && systemctl start {name}"
        ))
        .map(drop)
    }

    /// Waits until exactly these containers run.
    pub(super) fn wait_running(&self, names: &[&str]) -> Result<()> {
        eventually(&format!("{} runs {names:?}", self.host.name()), || {
            let shown = self.run(&format!("{} ps --format '{{{{.Names}}}}'", self.engine.command()))?;
            let running = BTreeSet::from_iter(shown.lines());
            ensure!(running == BTreeSet::from_iter(names.iter().copied()), "it runs {running:?}");
            Ok(())
        })
    }

    /// Returns the address of a container that is in one network.
    pub(super) fn address(&self, name: &str) -> Result<Ipv4Addr> {
        let format = "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}";
        let shown = self.run(&format!("{} inspect --format '{format}' {name}", self.engine.command()))?;
        shown.trim().parse().with_context(|| format!("{name} has the address {shown:?}"))
    }

    /// Sorts the TCP servers on and behind this server by whether the neighbour reaches them. Tries each listening port at each
    /// of the server's addresses, the host in the second network, and both ports of each of the `containers`.
    pub(super) fn scan(&self, containers: &[&str]) -> Result<Scan> {
        let (server, neighbour) = (self.host.ns()?, self.neighbour.ns()?);
        let _servers = [
            Server::start(&server, "open", OPEN_PORT)?,
            Server::start(&server, "other", OTHER_PORT)?,
            Server::start(&*self.behind.ns()?, "behind", OPEN_PORT)?,
        ];
        let mut targets = BTreeSet::from([SocketAddr::from((BEHIND, OPEN_PORT))]);
        for name in containers {
            let address = self.address(name)?;
            targets.extend([80, 81].map(|port| SocketAddr::from((address, port))));
        }
        for target in &targets {
            eventually("the server itself connects", || Probe::connect(&server, *target).reply())?;
        }

        let addresses = server.ip("-4 -oneline address show scope global")?;
        let listeners = server.run("ss --no-header --listening --tcp --numeric not src 127.0.0.0/8")?;
        for address in fourth_column(&addresses) {
            let address: Ipv4Addr = address.split('/').next().context("no address")?.parse()?;
            for listener in fourth_column(&listeners) {
                let port = listener.rsplit(':').next().context("no port")?.parse()?;
                targets.insert((address, port).into());
                // The agent's rules lead port 53 to this listener.
                if port == 253 {
                    targets.insert((address, 53).into());
                }
            }
        }

        std::thread::scope(|scope| {
            let probes = targets.iter().map(|target| (*target, Probe::connect(&neighbour, *target)));
            let sent =
                Vec::from_iter(probes.map(|(target, probe)| (target, scope.spawn(move || probe.send()))));
            let mut scan = Scan::default();
            for (target, thread) in sent {
                let outcome = thread.join().ok().context("a probe has panicked")??;
                if outcome.is_reply() { &mut scan.open } else { &mut scan.closed }.insert(target);
            }
            Ok(scan)
        })
    }

    /// Returns the end of the journal, for a failure's message.
    pub(super) fn journal(&self) -> String {
        let shown = self.run(r"journalctl --boot --no-hostname | grep -vE '\.(scope|mount)' | tail -n 80; weave status 2>&1; true");
        format!(
            "==== journal of {}\n{}",
            self.host.name(),
            shown.unwrap_or_else(|error| format!("{error:#}"))
        )
    }
}

impl Shell for ContainerHost {
    fn run(&self, line: &str) -> Result<String> {
        self.node.as_ref().context("the server is off")?.run(line)
    }
}

/// The result of [`ContainerHost::scan`].
#[derive(Debug, Default)]
pub(super) struct Scan {
    pub(super) open: BTreeSet<SocketAddr>,
    pub(super) closed: BTreeSet<SocketAddr>,
}

/// Builds the package and the containers' image. Returns their folder.
pub(super) fn prepare_packages(lab: &Lab) -> Result<PathBuf> {
    let folder = build_packages(lab, &["0.0.1.deb"])?;
    std::fs::rename(containerd::image(lab)?, folder.join("image.tar"))?;
    Ok(folder)
}

/// Returns the last arguments of `docker run` and `podman run` for a container.
pub(super) fn arguments(name: &str) -> String {
    format!("--name {name} --hostname {name} --volume /srv:/srv --entrypoint /bin/sh {IMAGE} /srv/serve")
}

fn fourth_column(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter_map(|line| line.split_whitespace().nth(3))
}
