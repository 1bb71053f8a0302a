use std::net::UdpSocket;

use super::*;

#[test]
fn einval_disables_gso_only_if_single_datagrams_succeed() {
    let receiver = UdpSocket::bind("127.0.0.1:0").unwrap();
    // No path carries a datagram of 66,000 bytes.
    for (segment, too_long, keeps_gso) in [(66_000, 1, true), (1000, 0, false)] {
        let socket = Socket::bind("127.0.0.1:0".parse().unwrap(), 0).unwrap();
        socket.fault.store(libc::EINVAL, Ordering::Relaxed);
        let (datagrams, count) = (vec![0; segment + 10], Counters::default());
        let batch = Batch { datagrams: &datagrams, segment, traffic_class: 0 };
        socket.send(
            &Destination { port: Port::Sleeve, address: receiver.local_addr().unwrap() },
            &[batch],
            &count,
        );
        assert_eq!(
            (count.too_long_to_send.get(), socket.uses_gso()),
            (too_long, keeps_gso),
            "{segment} bytes"
        );
    }
}

#[test]
fn link_port_passes_records_to_queues_and_others_to_quic() {
    use rustix::net::{RecvFlags, sockopt};

    let [quic, sender] = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
    sockopt::set_socket_reuseport(&quic, true).unwrap();
    let shared = quic.local_addr().unwrap();
    let assert_arrives = |datagram: &[u8], at: BorrowedFd<'_>| {
        sender.send_to(datagram, shared).unwrap();
        rustix::io::ioctl_fionbio(at, false).unwrap();
        sockopt::set_socket_timeout(at, sockopt::Timeout::Recv, Some(weave_lab::wait::deadline())).unwrap();
        let mut buffer = [0; 8];
        let (len, _) = rustix::net::recv(at, &mut buffer, RecvFlags::empty()).unwrap();
        assert_eq!(&buffer[..len], datagram);
    };
    // The second round is that of an engine that has started again.
    for (queues, expected) in [(3, [0, 1, 2, 1]), (1, [0; 4])] {
        let sockets = Vec::from_iter(
            (0..queues).map(|queue| Socket::bind("127.0.0.1:0".parse().unwrap(), queue).unwrap()),
        );
        sockets.iter().for_each(|socket| socket.share_link_port(shared, queues.into()).unwrap());
        for (queue, socket) in (0..).zip(expected) {
            assert_arrives(&[0x10, 0, queue], sockets[socket].fd(Port::Link));
            assert_arrives(&[0x50, 0, queue], quic.as_fd());
            assert_arrives(&[0x90, 0, queue], quic.as_fd());
        }
        assert_arrives(&[], quic.as_fd());
        assert!(UdpSocket::bind(shared).is_err());
    }
}
