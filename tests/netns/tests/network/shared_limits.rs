//! A pod gets only its share of what all pods of a node use, or the status names the pod that uses it up.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use etherparse::{
    Icmpv6Type, IpFragOffset, IpNumber, Ipv4Header, Ipv6FragmentHeader, Ipv6Header, PacketBuilder,
};
use weave_netns::cni::INTERFACE;
use weave_netns::lab::GATEWAY;
use weave_netns::packet::{self, EtherType};
use weave_netns::raw_link::RawLink;
use weave_netns::wait::deadline;
use weave_netns::{AgentOptions, Family, Host, Pod, eventually};

const PORT: u16 = 9999;
/// An address that the node reaches by a device of the test, and that never answers.
const OUTSIDE6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 2, 0, 0, 0, 0, 2);

#[test]
#[ignore = "needs root: make test"]
fn status_names_the_pods_that_use_up_shared_limits() {
    Family::Ipv6.run_in_lab(|lab| {
        let host = lab.host("a")?;
        let root = settings_with_low_limits(&host)?;
        host.launch(&AgentOptions::founder(1, &[]).flag(&format!("--proc-sys={}", root.display())))?;
        host.wait_ready()?;
        host.ns()?.sysctl("net.netfilter.nf_conntrack_udp_timeout", "300")?;
        host.ns()?.sysctl("net.ipv4.ipfrag_time", "300")?;
        host.ns()?.sysctl("net.netfilter.nf_conntrack_frag6_timeout", "1")?;
        let (client, scanner) = (host.pod("client")?, host.pod("scanner")?);
        let (fragmenter, quiet) = (host.pod("fragmenter")?, host.pod("quiet")?);
        let (fragmenter6, sender) = (host.pod("fragmenter6")?, host.pod("sender")?);
        ensure_share_of_narrow_paths(&host, &scanner, &quiet)?;
        use_all_source_ports(&client)?;
        send_incomplete_packets(&host, &fragmenter, &quiet)?;
        send_incomplete_ipv6_packets(&host, &fragmenter6, &quiet)?;

        let socket = scanner.ns().enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))??;
        let stream = sender.ns().enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)))??;
        eventually("each warning names its pod", || {
            for _ in 0..500 {
                stream.send_to(&[0; 1200], (quiet.address(), PORT))?;
            }
            // The kernel asks for each address for three seconds.
            for last in 1..=30 {
                socket.send_to(b"?", (Ipv4Addr::new(10, 33, 0, last), PORT))?;
            }
            let status = host.status(&[])?;
            let warnings = status["warnings"].as_array().context("no warnings")?;
            for (limit, pods) in [
                ("200 tracked connections", &[&client][..]),
                (&format!("source ports for {GATEWAY}:{PORT}"), &[&client]),
                ("table of neighbours", &[&scanner]),
                ("memory for fragments", &[&fragmenter, &fragmenter6]),
                ("memory for IPv6 fragments", &[&fragmenter, &fragmenter6]),
            ] {
                let warning =
                    warnings.iter().map(ToString::to_string).find(|warning| warning.contains(limit));
                let warning = warning.with_context(|| format!("nothing about {limit} in {warnings:?}"))?;
                ensure!(pods.iter().all(|pod| is_named(pod, &warning)), "{warning}");
                ensure!(warning.matches(" at ").count() == pods.len(), "{warning}");
            }
            let senders = status["node"]["top_senders"].to_string();
            ensure!(is_named(&sender, &senders) && !is_named(&quiet, &senders), "{senders}");
            Ok(())
        })
    });
}

fn is_named(pod: &Pod, text: &str) -> bool {
    [':', ',', '"'].iter().any(|end| text.contains(&format!(" at {}{end}", pod.address())))
}

/// Has a router report 400 MTUs to one pod, which is more than the node notes in all, and then one to another pod.
fn ensure_share_of_narrow_paths(host: &Host, busy: &Pod, quiet: &Pod) -> Result<()> {
    let (node, router) = (host.ns()?, host.bare_pod("router")?);
    node.ip_batch(&format!(
        "link add out0 type veth peer name in0 netns {}\nlink set out0 up\naddr add 2001:db8:2::1/64 dev out0 nodad\n",
        router.name()
    ))?;
    router.ip("link set in0 up")?;
    node.wait_for_links()?;
    let (own, mac) = (router.mac("in0")?, node.mac("out0")?);
    node.ip(&format!("neigh add {OUTSIDE6} dev out0 lladdr {}", weave_netns::ns::format_mac(own)))?;
    let (link, mut buffer) = (RawLink::listen(&router, "in0")?, [0; 2048]);
    for (pod, mtus) in [(busy, 1300..1700), (quiet, 1280..1281)] {
        let socket = pod.ns().enter(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)))??;
        socket.send_to(b"narrow", (OUTSIDE6, PORT))?;
        let quote = loop {
            let frame = link.receive(deadline(), &mut buffer)?.context("the datagram is lost")?;
            if frame.ends_with(b"narrow") {
                break frame[14..].to_vec();
            }
        };
        for mtu in mtus {
            let builder =
                PacketBuilder::ethernet2(own, mac).ipv6(OUTSIDE6.octets(), quote[8..24].try_into()?, 64);
            let mut error = Vec::new();
            builder.icmpv6(Icmpv6Type::PacketTooBig { mtu }).write_to_vec(&mut error, &quote)?;
            link.send(&error)?;
        }
    }
    eventually("the node learns the MTU of the second pod", || {
        let route = node.ip(&format!("route get {OUTSIDE6}"))?;
        ensure!(route.contains("mtu 1280"), "{route}");
        Ok(())
    })
}

/// Returns a directory like `/proc/sys` with low limits for connections and neighbours. The real ones belong to the whole machine.
fn settings_with_low_limits(host: &Host) -> Result<PathBuf> {
    let root = host.folder().join("sysctls");
    let (real, net) = (Path::new("/proc/sys/net"), root.join("net"));
    fs::create_dir_all(net.join("netfilter"))?;
    fs::create_dir_all(net.join("ipv4/neigh/default"))?;
    let in_ipv4 = ["ipv4/conf", "ipv4/ip_forward", "ipv4/ipfrag_high_thresh"];
    for name in ["ipv6", "bridge", "netfilter/nf_conntrack_count"].into_iter().chain(in_ipv4) {
        std::os::unix::fs::symlink(real.join(name), net.join(name))?;
    }
    fs::write(net.join("netfilter/nf_conntrack_max"), "200")?;
    fs::write(net.join("ipv4/neigh/default/gc_thresh3"), "40")?;
    Ok(root)
}

/// Sends one datagram from each of 54,000 ports to the same host outside the overlay.
fn use_all_source_ports(pod: &Pod) -> Result<()> {
    pod.ns().enter(|| {
        for port in 10_000..64_000 {
            UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port))?.send_to(b"?", (GATEWAY, PORT))?;
        }
        Ok(())
    })?
}

/// Sends the first fragments of 4,000 packets, which is more than the kernel's 4 MiB for them.
fn send_incomplete_packets(host: &Host, from: &Pod, to: &Pod) -> Result<()> {
    const PAYLOAD_LEN: u16 = 1200;
    let (device, bridge, own) = (RawLink::open(from.ns(), INTERFACE)?, host.ns()?.mac("weave")?, from.mac()?);
    let mut header =
        Ipv4Header::new(PAYLOAD_LEN, 64, IpNumber::UDP, from.address().octets(), to.address().octets())?;
    header.dont_fragment = false;
    header.more_fragments = true;
    for identification in 1..=4000 {
        header.identification = identification;
        let mut fragment = Vec::new();
        header.write(&mut fragment)?;
        fragment.extend([0; PAYLOAD_LEN as usize]);
        device.send(&packet::ethernet(bridge, own, EtherType::IPV4, &fragment))?;
    }
    Ok(())
}

/// Sends the first fragments of 100 IPv6 packets.
fn send_incomplete_ipv6_packets(host: &Host, from: &Pod, to: &Pod) -> Result<()> {
    const PAYLOAD_LEN: u16 = 1200;
    let (device, bridge, own) = (RawLink::open(from.ns(), INTERFACE)?, host.ns()?.mac("weave")?, from.mac()?);
    let (IpAddr::V6(source), IpAddr::V6(destination)) = (from.ip(), to.ip()) else { bail!("no IPv6") };
    let header = Ipv6Header {
        payload_length: 8 + PAYLOAD_LEN,
        next_header: IpNumber::IPV6_FRAGMENTATION_HEADER,
        hop_limit: 64,
        source: source.octets(),
        destination: destination.octets(),
        ..Ipv6Header::default()
    };
    for identification in 1..=100 {
        let first = Ipv6FragmentHeader::new(IpNumber::UDP, IpFragOffset::ZERO, true, identification);
        let fragment = [&header.to_bytes()[..], &first.to_bytes(), &[0; PAYLOAD_LEN as usize]].concat();
        device.send(&packet::ethernet(bridge, own, EtherType::IPV6, &fragment))?;
    }
    Ok(())
}
