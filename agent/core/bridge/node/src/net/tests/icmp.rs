//! A pod's ICMP errors pass only if they are about packets that were sent to it.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

use etherparse::{Icmpv4Type, Ipv4Header, PacketBuilder};
use rustix::net::{AddressFamily, SendFlags, SocketType, ipproto};
use weave_lab::wait::deadline;

use crate::firewall::DropReason;
use crate::net::lab::*;

const TOO_BIG: (u8, u8) = (3, 4);
/// The MTU that the errors name. Some kernels learn none below 1280 bytes.
const PATH_MTU: u32 = 1300;

fn octets(address: &str) -> [u8; 4] {
    address.parse::<Ipv4Addr>().unwrap().octets()
}

/// Returns an error for `to` about its echo reply to `about`, which has the identifier 1.
fn error((type_u8, code_u8): (u8, u8), to: &str, about: &str) -> Vec<u8> {
    let mut quote = Vec::new();
    PacketBuilder::ipv4(octets(to), octets(about), 64)
        .icmpv4_echo_reply(1, 1)
        .write(&mut quote, &[])
        .unwrap();
    let kind = Icmpv4Type::Unknown { type_u8, code_u8, bytes5to8: PATH_MTU.to_be_bytes() };
    [&etherparse::Icmpv4Header::with_checksum(kind, &quote).to_bytes()[..], &quote].concat()
}

/// Sends an ICMP message from 10.33.0.2, with these IP options, in fragments of at most `size` bytes.
fn send(pod: &Host, to: &str, message: &[u8], options: &[u8], size: usize) {
    let socket =
        pod.inside(|| rustix::net::socket(AddressFamily::INET, SocketType::RAW, Some(ipproto::RAW))).unwrap();
    for (number, part) in message.chunks(size).enumerate() {
        let mut header = Ipv4Header::new(0, 64, 1.into(), octets("10.33.0.2"), octets(to)).unwrap();
        (header.identification, header.dont_fragment) = (7, false);
        header.options = options.try_into().unwrap();
        header.more_fragments = (number + 1) * size < message.len();
        header.fragment_offset = u16::try_from(number * size / 8).unwrap().try_into().unwrap();
        let packet = [&header.to_bytes()[..], part].concat();
        rustix::net::sendto(&socket, &packet, SendFlags::empty(), &SocketAddr::new(ip(to), 0)).unwrap();
    }
}

#[test]
#[ignore = "needs root: make test"]
fn errors_about_packets_of_others_are_dropped() {
    let _lab = lab();
    let Pair { one: (host, node, pod), two: (other, _other_node, _other_pod) } = pair();
    let mut sent = 0;
    let mut assert_dropped = |to: &str, message: Vec<u8>, options: &[u8], size| {
        send(&pod, to, &message, options, size);
        sent += 1;
        let counted = || block_on(node.counters()).unwrap()[&DropReason::ForgedIcmp].packets;
        until(&format!("{message:?} to {to} is dropped as number {sent}"), counted, |count| *count == sent);
    };
    for netfilter in [false, true] {
        bridge_netfilter(&host, netfilter);
        for (to, about) in
            [("192.168.77.1", "192.168.77.2"), ("192.168.77.2", "192.168.77.1"), ("10.34.0.2", "10.33.0.3")]
        {
            for kind in [TOO_BIG, (3, 3), (11, 0), (12, 0)] {
                assert_dropped(to, error(kind, to, about), &[], 64);
            }
            assert_dropped(to, error(TOO_BIG, to, about), &[1; 8], 64);
            assert_dropped(to, error(TOO_BIG, to, about), &[], 8);
            assert_dropped(to, error((5, 1), to, "10.33.0.2"), &[], 64);
        }
        // The quote is true, but masquerading would put the node's address into it.
        assert!(pod.ping("-e 1 192.168.77.2"));
        assert_dropped("192.168.77.2", error(TOO_BIG, "192.168.77.2", "10.33.0.2"), &[], 64);
    }
    assert!(!host.run("ip route get 192.168.77.2").contains("mtu"));
    assert!(!other.run("ip route get 192.168.77.1").contains("mtu"));
}

#[test]
#[ignore = "needs root: make test"]
fn errors_about_own_packets_arrive_also_through_services() {
    let _lab = lab();
    let Pair { one: (host, node, pod), two: (other, _other_node, other_pod) } = pair();
    let neighbour = crate::net::lab::pod(&host, &node, &port("vethwetwo", "10.33.0.3"));
    host.shell(
        "nft 'table ip proxy { chain prerouting { type nat hook prerouting priority -100; udp dport 80 dnat to 10.33.0.2:9; }; }'",
    );
    pod.run("sysctl -qw net.ipv4.icmp_ratemask=0");
    for netfilter in [false, true] {
        bridge_netfilter(&host, netfilter);
        for (client, to, port) in [
            (&host, "10.33.0.2", 9),
            (&other_pod, "10.33.0.2", 9),
            (&neighbour, "10.96.0.1", 80),
            (&other, "192.168.77.1", 80),
        ] {
            let socket = client.inside(|| UdpSocket::bind((IpAddr::from([0; 4]), 0))).unwrap();
            socket.set_read_timeout(Some(deadline())).unwrap();
            socket.connect((to, port)).unwrap();
            socket.send(b"?").unwrap();
            assert_eq!(
                socket.recv(&mut [0]).unwrap_err().kind(),
                ErrorKind::ConnectionRefused,
                "{to}:{port}"
            );
        }
    }
    // A pod with a VPN has a smaller MTU than its interface.
    send(&pod, "10.34.0.2", &error(TOO_BIG, "10.34.0.2", "10.33.0.2"), &[1; 8], 8);
    until(
        "the other pod lowers its MTU",
        || other_pod.run("ip route get 10.33.0.2"),
        |seen| seen.contains(&format!("mtu {PATH_MTU}")),
    );
}
