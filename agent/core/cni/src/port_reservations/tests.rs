use std::io::Read as _;
use std::net::{TcpListener, TcpStream, UdpSocket};

use super::*;

const LOCALHOST: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

fn binding(host_ports: Option<RangeInclusive<u16>>) -> PortBinding {
    PortBinding { protocol: PortProtocol::Tcp, host_address: Some(LOCALHOST), host_ports, container_port: 80 }
}

fn choose(bindings: &[PortBinding], mapped: MappedPorts) -> Result<(Reservation, HostPorts), String> {
    Reservation::choose(bindings.to_vec(), vec![[10, 32, 0, 2].into()], mapped)
        .map_err(|error| error.to_string())
}

fn server() -> (TcpListener, u16) {
    let server = TcpListener::bind((LOCALHOST, 0)).unwrap();
    let port = server.local_addr().unwrap().port();
    (server, port)
}

#[test]
fn chosen_port_is_closed_to_other_programs_until_it_is_freed() {
    let udp = PortBinding { protocol: PortProtocol::Udp, ..binding(None) };
    let (reservation, ports) = choose(&[binding(None), udp], MappedPorts::default()).unwrap();
    let [tcp, udp] = [0, 1].map(|index| (LOCALHOST, ports.mappings[index].host_port));
    assert!(TcpListener::bind(tcp).is_err() && UdpSocket::bind(udp).is_err());
    drop(reservation);
    assert!(TcpListener::bind(tcp).is_ok() && UdpSocket::bind(udp).is_ok());
}

#[test]
fn taken_port_is_an_error_that_names_its_holder() {
    let (_server, port) = server();
    let fixed = [binding(Some(port..=port))];
    let error = choose(&fixed, MappedPorts::default()).unwrap_err();
    assert_eq!(
        error,
        format!(
            "cannot publish 127.0.0.1:{port}->80/tcp: it is already allocated to another program of the node"
        )
    );

    let mut mapped = MappedPorts::default();
    let everywhere = PortMapping {
        protocol: PortProtocol::Tcp,
        host_address: None,
        host_port: port - 1,
        container_port: 1,
        count: 3,
    };
    mapped.add(&everywhere, "the container web");
    assert_eq!(mapped.holder(&PortMapping { protocol: PortProtocol::Udp, ..everywhere }), None);
    let error = choose(&[binding(Some(port - 1..=port + 1))], mapped).unwrap_err();
    assert!(error.ends_with("of the node are all in use"), "{error}");
}

#[test]
fn port_of_an_ended_server_is_reserved_despite_time_wait() {
    let (server, port) = server();
    let mut client = TcpStream::connect((LOCALHOST, port)).unwrap();
    drop(server.accept().unwrap());
    assert_eq!(client.read(&mut [0]).unwrap(), 0);
    drop((client, server));

    let _reserved = choose(&[binding(Some(port..=port))], MappedPorts::default()).unwrap();
    assert!(TcpListener::bind((LOCALHOST, port)).is_err());
}

#[test]
fn stored_port_is_reserved_once_its_holder_has_ended() {
    let (server, host_port) = server();
    let mapping = PortMapping {
        protocol: PortProtocol::Tcp,
        host_address: Some(LOCALHOST),
        host_port,
        container_port: 80,
        count: 1,
    };
    let ports = HostPorts { addresses: vec![[10, 32, 0, 2].into()], mappings: vec![mapping] };
    let mut reservation = Reservation::default();
    assert!(reservation.complete(&ports).is_err());
    drop(server);
    reservation.complete(&ports).unwrap();
    reservation.complete(&ports).unwrap();
    assert!(TcpListener::bind((LOCALHOST, host_port)).is_err());
}

#[test]
fn binding_for_ipv6_fails_only_without_one_for_ipv4() {
    let ipv6 = PortBinding { host_address: Some(Ipv6Addr::LOCALHOST.into()), ..binding(None) };
    let error = choose(std::slice::from_ref(&ipv6), MappedPorts::default()).unwrap_err();
    assert!(error.contains("use an IPv4 address"), "{error}");
    let (_, ports) = choose(&[ipv6, binding(None)], MappedPorts::default()).unwrap();
    assert_eq!(Vec::from_iter(ports.mappings.iter().map(|mapping| mapping.host_address)), [Some(LOCALHOST)]);
}

#[test]
fn consecutive_ports_become_one_range() {
    let single = |(host_port, container_port)| PortMapping {
        protocol: PortProtocol::Udp,
        host_address: None,
        host_port,
        container_port,
        count: 1,
    };
    let merged = merge_ranges([(9002, 82), (9000, 80), (9003, 90), (9001, 81)].map(single).into());
    assert_eq!(
        Vec::from_iter(merged.iter().map(ToString::to_string)),
        ["9000-9002->80-82/udp", "9003->90/udp"]
    );
}
