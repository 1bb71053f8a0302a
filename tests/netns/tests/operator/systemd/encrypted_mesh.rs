//! An operator founds a mesh with a release, and then types only what the README and the program print.
//! The mesh stays encrypted through an update, a new node and reboots.

use weave_netns::lab::BRIDGE;
use weave_netns::program::Version;
use weave_netns::recording::{self, Recording};
use weave_netns::wait::until;

use super::*;

const README: &str = include_str!("../../../../../README.md");
pub(super) const INSTALL: &str = include_str!("../../../../../docs/start/install.md");
const TODAY: &str = Version::Today.number();
/// Pings with the bytes of `PODBYTES`.
const PING: &str = "ping -n -q -p 504f444259544553";

/// Returns the command that begins with these words, from the README or the page on packages to which it refers.
pub(super) fn readme(start: &str) -> Result<&'static str> {
    README
        .lines()
        .chain(INSTALL.lines())
        .map(str::trim_start)
        .find(|line| line.starts_with(start))
        .with_context(|| format!("the README lacks {start}"))
}

/// Builds today's package, and that of a release with its own scripts and unit. Returns their folder.
fn build_both_packages(lab: &Lab, host: &Host) -> Result<PathBuf> {
    const EXTRACT: &str = r#"cd "$1/../.."
        git -c "safe.directory=$PWD" archive "$(cat "tests/releases/$2/commit.txt")" deploy CHANGELOG.md LICENSE | tar -x -C "$3""#;
    let number = Version::Released.number();
    let folder = lab.scratch().join("packages");
    std::fs::create_dir(&folder)?;
    let mut extract = command::words("sh", ["-ec", EXTRACT, "extract", env!("CARGO_MANIFEST_DIR"), number]);
    extract.arg(&folder);
    command::succeed(extract, "")?;
    host.install(Version::Released, Version::Released)?;
    let released = host.agent_program().with_file_name(".");
    build_package(&folder.join("deploy/package/build.sh"), &released, &folder, &format!("{number}.deb"))?;
    build_package(Path::new(BUILD), &lab.settings().binaries, &folder, &format!("{TODAY}.deb"))?;
    Ok(folder)
}

fn install(node: &SystemdNode, version: &str) -> Result<()> {
    node.run(&readme("dpkg -i")?.replace("weave_*", &format!("/packages/{version}"))).map(drop)
}

fn wait_ready(node: &SystemdNode) -> Result<()> {
    eventually("the agent is ready", || node.ensure_ready())
}

/// Joins with the output of `weave token`.
fn join(node: &SystemdNode, printed: &str) -> Result<()> {
    let token = printed.split_whitespace().last().context("no token")?;
    node.run(&readme("echo WEAVE_TOKEN")?.replace("weave-invite-…", token))?;
    node.run(readme("systemctl enable --now weave  ")?)?;
    wait_ready(node)
}

/// Attaches the node's container, and returns its address.
fn attach(node: &SystemdNode) -> Result<String> {
    Ok(node.run(readme("ip netns add blue")?)?.trim().to_owned())
}

/// Waits until each container reaches all others. Each then goes on sending until its node is switched off.
fn send_between(nodes: &[SystemdNode], addresses: &[String]) -> Result<()> {
    for node in nodes {
        for address in addresses {
            let ping = format!("ip netns exec blue {PING} {address}");
            eventually("the containers connect", || node.run(&format!("{ping} -c 1 -W 1")))?;
            node.run(&format!("{ping} -i 0.05 -w 300 &> /dev/null &"))?;
        }
    }
    Ok(())
}

/// Returns what `weave status` quotes in its line with this text.
fn advice(node: &SystemdNode, text: &str) -> Result<Vec<String>> {
    eventually(text, || {
        let status = node.run("weave status 2>&1 || true")?;
        let (_, rest) = status.split_once(text).with_context(|| status.clone())?;
        Ok(rest.lines().take(1).flat_map(|it| it.split('`')).skip(1).step_by(2).map(str::to_owned).collect())
    })
}

/// Follows the advice for a stopped agent, and for one that was started by hand and so lacks its variables.
fn follow_advice(node: &SystemdNode) -> Result<()> {
    let is_encrypting = "weave status --strict && weave status | grep 'Encryption: enabled'";
    node.run("systemctl stop weave")?;
    node.run(&advice(node, "is it running?")?.join(" && "))?;
    eventually("the agent encrypts", || node.run(is_encrypting))?;

    node.run("systemctl stop weave; sed -i /^WEAVE_ENCRYPT/d /etc/weave/weave.env; weave launch &> /run/terminal &")?;
    eventually("the agent keeps its encryption", || node.run(is_encrypting))?;
    node.run("grep 'keeping --encrypt' /run/terminal && grep 'systemctl enable --now weave' /run/terminal")?;
    node.run("weave stop; systemctl enable --now weave")?;
    wait_ready(node)?;
    eventually("the agent encrypts again", || node.run(is_encrypting)).map(drop)
}

#[test]
#[ignore = "needs systemd: make test-system"]
fn packets_stay_encrypted_through_update_and_reboot() {
    run_in_lab(|lab| {
        let hosts = [lab.host("first")?, lab.host("second")?, lab.host("third")?];
        let packages = build_both_packages(lab, &hosts[0])?;
        let file = lab.scratch().join("wire.pcap");
        let wire = Recording::start(lab.underlay(), BRIDGE, "ip or ip6", &file)?;
        let mut nodes =
            hosts.iter().map(|host| SystemdNode::start(host, &packages)).collect::<Result<Vec<_>>>()?;
        nodes.iter().try_for_each(|node| install(node, Version::Released.number()))?;

        nodes[0].run("echo WEAVE_ENCRYPT=true >> /etc/weave/weave.env")?;
        join(&nodes[1], &nodes[0].run("systemctl enable --now weave && weave prime && weave token")?)?;
        let mut addresses = vec![attach(&nodes[0])?, attach(&nodes[1])?];
        send_between(&nodes[..2], &addresses)?;

        nodes.iter().try_for_each(|node| install(node, TODAY))?;
        for node in &nodes[..2] {
            eventually("the new agents are connected", || {
                node.run(&format!(
                    "weave version | grep 'agent {TODAY}' && weave status connections | grep established"
                ))
            })?;
        }
        join(&nodes[2], &nodes[1].run("weave token")?)?;
        addresses.push(attach(&nodes[2])?);
        send_between(&nodes, &addresses)?;

        nodes[2].run("sed -i /^WEAVE_TOKEN/d /etc/weave/weave.env")?;
        for (index, host) in hosts.iter().enumerate() {
            let node = nodes.remove(index).reboot(host, &packages)?;
            wait_ready(&node)?;
            addresses[index] = attach(&node)?;
            nodes.insert(index, node);
        }
        send_between(&nodes, &addresses)?;
        eventually("all paths are encrypted", || {
            let checked = nodes[0].run(readme("weave check")?)?;
            ensure!(
                checked.contains("6 paths must be encrypted") && checked.contains("All is well"),
                "{checked}"
            );
            Ok(())
        })?;

        // This packet of a node shows that the capture is complete, and finds readable bytes.
        nodes[1].run(&format!("ping -c 1 -p 4e4f444542595445 {}", hosts[2].address()))?;
        let count = || Ok(recording::count(&std::fs::read(&file)?, b"NODEBYTE"));
        until("the capture has the node's packet", count, |count| *count > 0)?;
        let bytes = wire.finish()?;
        ensure!(recording::count(&bytes, b"PODBYTES") == 0, "packets of containers were readable");
        follow_advice(&nodes[0])
    });
}
