//! Multicast between two nodes: weave against a hand-made VXLAN that floods, and checks nothing. Also 60 groups against 6.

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
/// The groups of the receiver. Ten times this fits a container's limit of 64.
const USUAL_GROUPS: usize = 6;

pub(crate) fn measure(settings: &Settings, rounds: usize) -> Result<Vec<Row>> {
    let lab = Lab::new(settings)?;
    let network = |name| {
        WeaveNetwork::with(&lab, name, |options| options.flags(&["--multicast", "--multicast-rate=10000000"]))
    };
    let (ours, tenfold) = (network("weave")?, network("tenfold")?);
    let [a, b] = pair(&lab, "hand")?;
    let (from, to) = (flooded_pod(&a, &b, 1)?, flooded_pod(&b, &a, 2)?);
    let to_group = |path| Path { address: GROUP.into(), ..path };
    let paths = [to_group(ours.path()), Path::new(&from, &to, GROUP), to_group(tenfold.path())];
    // The pods stay members between the samples.
    let _members = [join(paths[0].to, USUAL_GROUPS)?, join(paths[2].to, 10 * USUAL_GROUPS)?];

    let samples = take_turns(Measurement::Udp, &paths, &[], rounds)?;

    let (rates, times) = (&samples[0], &samples[1]);
    Ok(vec![
        Row::paired("multicast_pps", "kpps", Goal::AtLeast(0.8), &rates[0], &rates[1]),
        Row::paired("multicast_cpu", "ns", Goal::AtMost(1.42), &times[0], &times[1]),
        Row::paired("multicast_pps_60", "kpps", Goal::AtLeast(0.95), &rates[2], &rates[0]),
    ])
}

/// Makes a pod a member of [`GROUP`] and the following groups, for as long as the returned sockets are open.
fn join(pod: &Netns, groups: usize) -> Result<Vec<UdpSocket>> {
    let join_one = |group: u32| {
        let socket = pod.enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))??;
        socket.join_multicast_v4(&group.into(), &Ipv4Addr::UNSPECIFIED)?;
        Ok(socket)
    };
    (GROUP.to_bits()..).take(groups).map(join_one).collect()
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
