//! Follows the pages of docs/tasks in the README's locked mesh, and checks the effect of their steps with packets.
//!
//! A step is a line `COMMAND # on nodeN`. Each text in double quotes in its comment must be in the output. The command must
//! succeed, unless the comment says `exit status 1`. A query is repeated until all that holds, and any other command runs once.

use std::fs;
use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context as _, Result, ensure};
use weave_netns::capture::Capture;
use weave_netns::host::UPLINK;
use weave_netns::ns::Netns;
use weave_netns::{Lab, eventually, probe, run_in_lab};

use crate::datagrams::{Delivery, PAYLOAD, ensure_none_arrives};
use crate::installation::{Shell as _, ensure_pods_communicate};
use crate::machine::Machine;
use crate::readme::{self, PLUGINS, README};

const ENCRYPTION: &str = include_str!("../../../../docs/tasks/encryption.md");
const IPV6: &str = include_str!("../../../../docs/tasks/ipv6.md");
const LOCKED_MESH: &str = include_str!("../../../../docs/tasks/locked-mesh.md");
const MULTICAST: &str = include_str!("../../../../docs/tasks/multicast.md");
const POLICIES: &str = include_str!("../../../../docs/tasks/container-policies.md");
const RECOVER: &str = include_str!("../../../../docs/tasks/recover.md");

/// Separates a step's command from the number of its node.
const ON_NODE: &str = " # on node";

/// Founds a mesh of node1, node2 and so on with the commands of the README.
fn found_mesh(lab: &Lab, size: usize) -> Result<Vec<Machine>> {
    let mut nodes = Vec::new();
    for number in 1..=size {
        nodes.push(Machine::new(lab, &format!("node{number}"))?);
    }
    readme::follow(&mut nodes, README)?;
    Ok(nodes)
}

/// Runs the first block of steps below a heading.
fn follow(nodes: &mut [Machine], page: &str, heading: &str) -> Result<()> {
    run_blocks(nodes, &blocks_below(page, heading)?[..1])
}

/// Runs all blocks of steps below a heading, as in a numbered list.
fn follow_all(nodes: &mut [Machine], page: &str, heading: &str) -> Result<()> {
    run_blocks(nodes, &blocks_below(page, heading)?)
}

/// Returns the blocks of steps below a heading. Fails if there are none.
fn blocks_below<'a>(page: &'a str, heading: &str) -> Result<Vec<&'a str>> {
    let (_, rest) =
        page.split_once(&format!("## {heading}\n")).with_context(|| format!("no heading {heading}"))?;
    let section = rest.split("\n##").next().unwrap_or_default();
    let blocks: Vec<_> = section.split("```").filter(|block| block.contains(ON_NODE)).collect();
    ensure!(!blocks.is_empty(), "no steps below {heading}");
    Ok(blocks)
}

fn run_blocks(nodes: &mut [Machine], blocks: &[&str]) -> Result<()> {
    let mut printed = String::new();
    for line in blocks.iter().flat_map(|block| block.trim_end().lines().skip(1)) {
        let (command, comment) = line.split_once(ON_NODE).with_context(|| format!("{line} names no node"))?;
        let command = command.trim();
        let number: usize = comment[..1].parse()?;
        let node = &mut nodes[number - 1];
        if command.starts_with("weave launch --token ") {
            node.join(command, &printed)?;
        } else if command == "weave launch" {
            node.launch(command)?;
        } else if is_query(command) {
            printed = eventually(line, || run_step(node, command, comment))?;
        } else {
            printed = run_step(node, command, comment)?;
        }
    }
    Ok(())
}

fn is_query(command: &str) -> bool {
    let arguments: Vec<_> = command.split_whitespace().skip(1).collect();
    matches!(
        arguments[..],
        ["admin"] | ["check" | "nodes" | "prime" | "status" | "trace", ..] | ["policy", "show" | "why", ..]
    )
}

/// Runs a command, checks what its comment promises, and returns its output.
fn run_step(node: &Machine, command: &str, comment: &str) -> Result<String> {
    let printed = node.run_expecting(command, i32::from(comment.contains("exit status 1")))?;
    for quoted in comment.split('"').skip(1).step_by(2) {
        ensure!(printed.contains(quoted), "{command} does not print {quoted:?}:\n{printed}");
    }
    Ok(printed)
}

/// Returns the network namespace of a container that `ip netns add` has created.
fn container(node: &Machine, name: &str) -> Result<Netns> {
    Netns::at(&node.path(&format!("/run/netns/{name}")), name)
}

fn attach(node: &Machine, name: &str, options: &str) -> Result<Netns> {
    node.run(&format!("ip netns add {name} && weave attach {options} {name}"))?;
    container(node, name)
}

/// Returns a container's first address in the family `inet` or `inet6`.
fn address(container: &Netns, family: &str) -> Result<IpAddr> {
    let shown = container.ip("address show dev ethwe scope global")?;
    let word = shown.split([' ', '/']).skip_while(|word| *word != family).nth(1);
    Ok(word.with_context(|| format!("no {family} in {shown}"))?.parse()?)
}

/// A datagram from one container to another.
#[derive(Clone, Copy)]
struct Datagram<'a> {
    from: &'a Netns,
    to: &'a Netns,
    destination: IpAddr,
}

impl<'a> Datagram<'a> {
    fn ipv4(from: &'a Netns, to: &'a Netns) -> Result<Self> {
        Ok(Self { from, to, destination: address(to, "inet")? })
    }

    fn open(self) -> Result<Delivery<'a>> {
        Delivery::open(self.from, self.to, self.destination)
    }

    fn wait_delivered(self) -> Result<()> {
        self.open()?.wait()
    }

    /// Waits until this datagram is lost although `allowed` arrives, so that the restart of an agent does not count.
    fn wait_dropped(self, allowed: Self) -> Result<()> {
        eventually("a datagram is dropped", || {
            allowed.wait_delivered()?;
            ensure_none_arrives(&[self.open()?])
        })
    }
}

/// Delivers a datagram from node1 to node2, and returns whether the network between them could read it.
fn is_readable(nodes: &[Machine], datagram: Datagram<'_>) -> Result<bool> {
    const END: &str = "end-of-the-capture";
    let sender = nodes[0].host.ns()?;
    let receiver = nodes[1].host.ns()?;
    let capture = Capture::contents(&receiver, UPLINK, "udp")?;
    let has_captured = |text: &str| capture.lines().iter().any(|line| line.contains(text));
    datagram.wait_delivered()?;
    eventually("the capture has a later packet", || {
        probe::send_udp(&sender, (nodes[1].host.address(), 9), END.as_bytes())?;
        ensure!(has_captured(END), "{:?}", capture.lines());
        Ok(())
    })?;
    Ok(has_captured(PAYLOAD))
}

fn wait_offline(survivor: &Machine, name: &str) -> Result<()> {
    eventually("the lost node is offline", || {
        let listed = survivor.run("weave nodes")?;
        ensure!(listed.lines().any(|line| line.starts_with(name) && line.contains("offline")), "{listed}");
        Ok(())
    })
}

#[test]
#[ignore = "needs root: make test"]
fn steps_switch_encryption_off_and_on() {
    run_in_lab(|lab| {
        let mut nodes = found_mesh(lab, 2)?;
        let sender = attach(&nodes[0], "sender", "")?;
        let receiver = attach(&nodes[1], "receiver", "")?;
        let datagram = Datagram::ipv4(&sender, &receiver)?;
        ensure!(!is_readable(&nodes, datagram)?, "the README's mesh is not encrypted");

        follow(&mut nodes, ENCRYPTION, "Switch it off")?;
        eventually("encryption ends", || {
            ensure!(is_readable(&nodes, datagram)?, "the datagram is encrypted");
            Ok(())
        })?;

        follow(&mut nodes, ENCRYPTION, "In a locked mesh")?;
        follow(&mut nodes, ENCRYPTION, "Check the result")?;
        ensure!(!is_readable(&nodes, datagram)?, "the datagram is not encrypted");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn steps_switch_ipv6_on_and_off() {
    run_in_lab(|lab| {
        let mut nodes = found_mesh(lab, 2)?;
        follow(&mut nodes, IPV6, "In a locked mesh")?;
        follow(&mut nodes, IPV6, "Check the result")?;
        let sender = attach(&nodes[0], "sender", "")?;
        let six = container(&nodes[1], "six")?;
        let ipv4 = Datagram::ipv4(&sender, &six)?;
        let ipv6 = Datagram { destination: address(&six, "inet6")?, ..ipv4 };
        ipv6.wait_delivered()?;

        follow(&mut nodes, IPV6, "Switch it off")?;
        ipv6.wait_dropped(ipv4)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn steps_switch_multicast_on_and_off() {
    run_in_lab(|lab| {
        let mut nodes = found_mesh(lab, 2)?;
        follow(&mut nodes, MULTICAST, "Switch it on")?;
        follow(&mut nodes, MULTICAST, "Check the result")?;
        let sender = attach(&nodes[0], "sender", "")?;
        let radio = container(&nodes[1], "radio")?;
        let unicast = Datagram::ipv4(&sender, &radio)?;
        let multicast = Datagram { destination: Ipv4Addr::new(239, 1, 2, 3).into(), ..unicast };
        multicast.wait_delivered()?;

        follow(&mut nodes, MULTICAST, "Switch it off")?;
        multicast.wait_dropped(unicast)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn steps_apply_and_remove_policies() {
    const FILE: &str = "/etc/weave/policies/applications.yaml";
    run_in_lab(|lab| {
        let mut nodes = found_mesh(lab, 2)?;
        let start = format!("yaml\n# {FILE}\n");
        let manifests = POLICIES.split("```").find_map(|block| block.strip_prefix(start.as_str()));
        nodes[0].run("mkdir -p /etc/weave/policies")?;
        fs::write(nodes[0].path(FILE), manifests.context("the page lacks the file")?)?;
        follow(&mut nodes, POLICIES, "In a locked mesh")?;
        follow(&mut nodes, POLICIES, "Check the result")?;
        let db = container(&nodes[0], "db")?;
        let web = container(&nodes[1], "web")?;
        let cart = attach(&nodes[1], "cart", "--label works.weave.namespace=shop")?;
        let from_blog = Datagram::ipv4(&web, &db)?;
        from_blog.wait_dropped(Datagram::ipv4(&cart, &db)?)?;

        follow(&mut nodes, POLICIES, "Remove the policies")?;
        from_blog.wait_delivered()
    });
}

#[test]
#[ignore = "needs the standard CNI plugins: make test-system"]
fn steps_recover_a_revoked_node_and_a_damaged_disk() {
    run_in_lab(|lab| {
        let mut nodes = found_mesh(lab, 3)?;
        follow_all(&mut nodes, LOCKED_MESH, "Remove a node")?;
        for heading in ["Start as a new node", "A disk is damaged or was deleted"] {
            follow_all(&mut nodes, RECOVER, heading)?;
            ensure_pods_communicate([&nodes[1], &nodes[2]], PLUGINS).context(heading)?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn steps_recover_from_the_loss_of_most_nodes() {
    run_in_lab(|lab| {
        let mut nodes = found_mesh(lab, 3)?;
        nodes[1].switch_off();
        nodes[2].switch_off();
        wait_offline(&nodes[0], "node2")?;
        wait_offline(&nodes[0], "node3")?;
        follow_all(&mut nodes, RECOVER, "Most nodes are lost")?;
        let sender = attach(&nodes[0], "sender", "")?;
        let receiver = attach(&nodes[0], "receiver", "")?;
        Datagram::ipv4(&sender, &receiver)?.wait_delivered()
    });
}

#[test]
#[ignore = "needs the standard CNI plugins: make test-system"]
fn steps_replace_a_lost_admin_node() {
    const BACKUP: &str = "/opt/admin.key";
    run_in_lab(|lab| {
        let mut nodes = found_mesh(lab, 3)?;
        follow(&mut nodes, LOCKED_MESH, "Back up the key")?;
        fs::copy(nodes[0].path(BACKUP), nodes[1].path(BACKUP))?;
        // Until the two have a link of their own, they depend on node1.
        eventually("node2 has a link with node3", || {
            nodes[1].run("weave status connections | grep 'established.*(node3)'")
        })?;
        nodes[0].switch_off();
        wait_offline(&nodes[1], "node1")?;
        follow_all(&mut nodes, RECOVER, "Let a member take over")?;
        nodes[1].run("weave invite")?;
        ensure_pods_communicate([&nodes[1], &nodes[2]], PLUGINS)
    });
}

#[test]
#[ignore = "needs the standard CNI plugins: make test-system"]
fn steps_restore_the_admin_node_on_a_new_machine() {
    const BACKUP: &str = "/opt/admin.key";
    run_in_lab(|lab| {
        let mut nodes = found_mesh(lab, 2)?;
        follow(&mut nodes, LOCKED_MESH, "Back up the key")?;
        let new = Machine::new(lab, "new")?;
        new.run("install -m 755 weave weave-net /usr/local/bin/ && weave setup-cni")?;
        fs::copy(nodes[0].path(BACKUP), new.path(BACKUP))?;
        nodes[0] = new;
        follow_all(&mut nodes, RECOVER, "The admin node is lost")?;
        nodes[0].run("weave invite")?;
        ensure_pods_communicate([&nodes[0], &nodes[1]], PLUGINS)
    });
}
