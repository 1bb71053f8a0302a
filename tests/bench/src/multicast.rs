//! Multicast between two nodes: weave against a hand-made VXLAN that floods, and checks nothing.

use std::net::{Ipv4Addr, UdpSocket};

use anyhow::Result;
use weave_netns::host::UPLINK;
use weave_netns::measure::Path;
use weave_netns::ns::Netns;
use weave_netns::settings::Settings;
use weave_netns::{Host, Lab, reference};

use crate::dataplane::{Measurement, WeaveNetwork, load_nat, pair, take_turns};
use crate::rows::{Goal, Row};

const GROUP: Ipv4Addr = Ipv4Addr::new(239, 1, 2, 3);

pub(crate) fn measure(settings: &Settings, rounds: usize) -> Result<Vec<Row>> {
    let lab = Lab::new(settings)?;
    let ours = WeaveNetwork::with(&lab, "weave", |options| {
        options.flags(&["--multicast", "--multicast-rate=10000000"])
    })?;
    let [a, b] = pair(&lab, "hand")?;
    let (from, to) = (flooded_pod(&a, &b, 1)?, flooded_pod(&b, &a, 2)?);
    let paths = [Path { address: GROUP.into(), ..ours.path() }, Path::new(&from, &to, GROUP)];
    // The pod stays a member between the samples.
    let member = paths[0].to.enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))??;
    member.join_multicast_v4(&GROUP, &Ipv4Addr::UNSPECIFIED)?;

    let samples = take_turns(Measurement::Udp, &paths, &[], rounds)?;

    let rows = [("multicast_pps", "kpps", Goal::AtLeast(0.8)), ("multicast_cpu", "ns", Goal::None)];
    Ok(rows
        .into_iter()
        .zip(samples)
        .map(|((name, unit, goal), it)| Row::paired(name, unit, goal, &it[0], &it[1]))
        .collect())
}

/// Creates a pod on a bridge whose VXLAN sends each frame to the other node.
fn flooded_pod(host: &Host, other: &Host, number: u8) -> Result<Netns> {
    let (node, pod) = (host.ns()?, host.bare_pod("pod")?);
    node.ip_batch(&format!(
        "link add flood mtu 1450 up type bridge mcast_snooping 0\n\
         link add vx mtu 1450 master flood up type vxlan id 1 dstport 8472 remote {} dev {UPLINK} nolearning\n\
         link add port mtu 1450 master flood up type veth peer name eth0 mtu 1450 netns {}\n",
        other.address(),
        pod.name()
    ))?;
    pod.ip_batch(&format!(
        "addr add 10.244.0.{number}/24 dev eth0\nlink set eth0 up\nroute add default dev eth0\n"
    ))?;
    load_nat(&node, reference::UNIVERSE).map(|()| pod)
}
