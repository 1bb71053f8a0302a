//! A node as an emulated machine with Debian's kernel, its modules and default settings, cgroup v2, and an emulated NIC.
//!
//! The machine has `weave`, `weave-net` and the packages of `fetch-vm.sh`. It runs the scripts that it receives by TCP.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};

use crate::api_server::write_account;
use crate::command::{self, ChildGuard};
use crate::lab::{BRIDGE, GATEWAY, Lab};
use crate::wait::{deadline, eventually};

/// The folder of the Kubernetes service account in the machine.
pub const ACCOUNT: &str = "/account";
const SHELL_PORT: u16 = 23;
/// The last line of the output of a script that has succeeded.
const SUCCESS: &str = "script succeeded\n";

/// The first process. Container runtimes cannot leave the initial file system, so it mounts that over itself.
const INIT: &str = r#"#!/bin/busybox sh
export PATH=/usr/sbin:/usr/bin
if [ "$1" != mounted ]; then
    /bin/busybox --install -s /usr/bin
    mkdir -p /mnt /proc /sys /dev /run /tmp
    mount --bind / /mnt; cd /mnt; mount --move . /
    exec chroot . /init mounted
fi
mount -t proc proc /proc; mount -t sysfs sysfs /sys; mount -t devtmpfs dev /dev; mount -t tmpfs run /run
mount -t cgroup2 cgroup /sys/fs/cgroup
# On Debian, systemd creates this file. Opening it loads the module.
mkdir /dev/net; mknod /dev/net/tun c 10 200
modprobe virtio_pci; modprobe "$driver"
/usr/sbin/sysctl --quiet --system
ip link set lo up; ip link set eth0 up
ip address add "$address/24" dev eth0
ip route add default via "$gateway"
exec nc -ll -p "$port" -e /bin/busybox sh -e
"#;

/// The processor of a virtual machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Architecture {
    /// x86-64.
    Amd64,
    /// 64-bit Arm.
    Arm64,
}

impl Architecture {
    const fn debian_name(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    const fn rust_name(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }

    /// Returns the folder of weave's programs for this processor.
    fn binaries(self, lab: &Lab) -> PathBuf {
        let native = &lab.settings().binaries;
        if self.rust_name() == std::env::consts::ARCH {
            return native.clone();
        }
        native.with_file_name(format!("{}-unknown-linux-gnu", self.rust_name())).join("release")
    }
}

/// The model of an emulated NIC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Nic {
    /// That of KVM.
    Virtio,
    /// Intel 82540EM.
    E1000,
    /// Intel 82576. QEMU 10 leaves the checksums inside of tunnels wrong.
    Igb,
    /// That of VMware.
    Vmxnet3,
}

impl Nic {
    const fn driver(self) -> &'static str {
        match self {
            Self::Virtio => "virtio_net",
            Self::E1000 => "e1000",
            Self::Igb => "igb",
            Self::Vmxnet3 => "vmxnet3",
        }
    }

    /// Returns QEMU's options for this NIC on a TAP device.
    fn qemu_options(self, tap: &str, mac: &str) -> String {
        let backend = format!("-netdev tap,id=card,ifname={tap},script=no,downscript=no");
        let card = format!("netdev=card,romfile=,mac={mac}");
        // Without the virtio header, the emulated NIC does the offloaded work itself.
        match self {
            Self::Virtio => format!("{backend} -device virtio-net-pci,{card}"),
            Self::E1000 | Self::Vmxnet3 => format!("{backend},vnet_hdr=off -device {},{card}", self.driver()),
            Self::Igb => format!(
                "{backend},vnet_hdr=off -machine q35 -device pcie-root-port,id=rp1 -device igb,bus=rp1,{card}"
            ),
        }
    }
}

/// What a machine is made of.
#[derive(Debug, Clone, Copy)]
pub struct Platform {
    /// Only amd64 has all kernels and NICs.
    pub architecture: Architecture,
    /// The Debian release whose kernel runs: `trixie` has Linux 6.12, and `bookworm` 6.1.
    pub suite: &'static str,
    /// The model of `eth0`.
    pub nic: Nic,
}

/// A running machine. It is switched off when dropped.
#[derive(Debug)]
pub struct Vm<'a> {
    lab: &'a Lab,
    name: String,
    address: Ipv4Addr,
    folder: PathBuf,
    _qemu: ChildGuard,
}

impl<'a> Vm<'a> {
    /// Switches a machine on. Its card is in the underlay, and `number` is the last byte of its address.
    pub fn start(lab: &'a Lab, platform: Platform, number: u8) -> Result<Self> {
        let Platform { architecture, suite, nic } = platform;
        let (name, debian_name) = (format!("vm{number}"), architecture.debian_name());
        let cache = lab.settings().cache.join(format!("weave-vm-{debian_name}"));
        ensure!(cache.join("complete").exists(), "run tests/netns/fetch-vm.sh {debian_name}");
        let [a, b, c, _] = GATEWAY.parse::<Ipv4Addr>()?.octets();
        let (address, folder) = (Ipv4Addr::new(a, b, c, number), lab.scratch().join(&name));
        write_initrd(&folder, &cache.join(suite), &architecture.binaries(lab))?;
        lab.underlay()
            .ip_batch(&format!("tuntap add {name} mode tap\nlink set {name} master {BRIDGE} up\n"))?;

        let mut qemu = qemu_command(&cache.join("qemu/root"), architecture)?;
        let console = if architecture == Architecture::Amd64 { "ttyS0" } else { "ttyAMA0" };
        // The kernel passes the options that it does not know to the first process, as variables.
        let variables =
            format!("address={address} gateway={GATEWAY} port={SHELL_PORT} driver={}", nic.driver());
        qemu.args(["-m", "1536", "-nodefaults", "-display", "none", "-no-reboot"])
            .args(["-serial", &format!("file:{}", folder.join("console").display())])
            .args(nic.qemu_options(&name, &format!("02:00:00:00:00:{number:02x}")).split(' '))
            .args([
                "-append",
                &format!("console={console} quiet panic=-1 no_timer_check cryptomgr.notests {variables}"),
            ])
            .arg("-kernel")
            .arg(cache.join(suite).join("vmlinuz"))
            .arg("-initrd")
            .arg(folder.join("initrd"))
            .stdin(Stdio::null());
        let qemu = ChildGuard(lab.underlay().start(qemu)?);
        Ok(Self { lab, name, address, folder, _qemu: qemu })
    }

    /// Returns the machine's name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the address of its card.
    pub const fn address(&self) -> Ipv4Addr {
        self.address
    }

    /// Waits until the machine runs scripts.
    pub fn wait_booted(&self) -> Result<()> {
        eventually("the machine has booted", || self.run("true").map(drop)).with_context(|| self.console())
    }

    /// Returns the output of the kernel, and of programs that write to `/dev/console`.
    pub fn console(&self) -> String {
        fs::read_to_string(self.folder.join("console")).unwrap_or_default()
    }

    /// Runs a shell script, which ends at its first error. Returns its output.
    pub fn run(&self, script: &str) -> Result<String> {
        let mut stream = self.lab.underlay().enter(|| TcpStream::connect((self.address, SHELL_PORT)))??;
        stream.set_read_timeout(Some(deadline()))?;
        stream.write_all(format!("{{ {script}\n}} < /dev/null 2>&1\necho {SUCCESS}").as_bytes())?;
        stream.shutdown(Shutdown::Write)?;
        let mut output = String::new();
        stream
            .read_to_string(&mut output)
            .with_context(|| format!("`{script}` on {}: {output}", self.name))?;
        let succeeded = output.strip_suffix(SUCCESS).map(|output| output.trim().to_owned());
        succeeded.with_context(|| format!("`{script}` failed on {}: {output}", self.name))
    }
}

/// Writes the machine's file system to `folder/initrd`. The kernel unpacks archives that follow each other.
fn write_initrd(folder: &Path, kernel: &Path, binaries: &Path) -> Result<()> {
    let root = folder.join("root");
    let (programs, account) = (root.join("usr/bin"), root.join(ACCOUNT.trim_start_matches('/')));
    fs::create_dir_all(&programs)?;
    fs::create_dir_all(&account)?;
    write_account(&account)?;
    for name in ["weave", "weave-net"] {
        let program = binaries.join(name);
        fs::copy(&program, programs.join(name))
            .with_context(|| format!("{} is missing: run `make test-vm`", program.display()))?;
    }
    fs::write(root.join("init"), INIT)?;
    fs::set_permissions(root.join("init"), fs::Permissions::from_mode(0o755))?;
    let pack = r#"cd "$1/root" && find . | busybox cpio -o -H newc | cat "$2/../root.cpio" "$2/modules.cpio" - > ../initrd"#;
    let mut shell = command::words("sh", ["-c", pack, "sh"]);
    shell.arg(folder).arg(kernel);
    command::succeed(shell, "").map(drop)
}

/// Returns the command that runs the downloaded QEMU with its own libraries.
fn qemu_command(root: &Path, architecture: Architecture) -> Result<Command> {
    let libraries = root.join(format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH));
    let is_loader = |entry: &fs::DirEntry| entry.file_name().to_string_lossy().starts_with("ld-linux");
    let loader = fs::read_dir(&libraries)?.flatten().find(is_loader).context("QEMU has no dynamic loader")?;
    let mut qemu = Command::new(loader.path());
    qemu.env("QEMU_MODULE_DIR", libraries.join("qemu")).arg("--library-path").arg(&libraries);
    qemu.arg(root.join(format!("usr/bin/qemu-system-{}", architecture.rust_name())));
    qemu.arg("-L").arg(root.join("usr/share/qemu")).arg("-L").arg(root.join("usr/share/seabios"));
    match architecture {
        Architecture::Amd64 => qemu.args(["-cpu", "max"]),
        Architecture::Arm64 => qemu.args(["-machine", "virt", "-cpu", "neoverse-n1"]),
    };
    Ok(qemu)
}
