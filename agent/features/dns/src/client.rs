//! Sends DNS queries: those that the forwarder passes to the host's resolvers, and those of `lookup`.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::path::Path;
use std::time::Duration;

use hickory_proto::op::{Message, Query, ResponseCode};
use hickory_proto::rr::{Name, RecordType};
use resolv_conf::ScopedIp;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::PORT;

/// How long [`lookup`] waits. The server may ask three resolvers.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);
/// The most resolvers that are used, as in the C library.
const MAX_RESOLVERS: usize = 3;
/// Length of the ID with which a message begins, in bytes.
const ID_LEN: usize = 2;
/// Where the agent answers the node's own programs, with `--host-dns`.
pub(crate) const HOST_ADDRESS: IpAddr = IpAddr::V4(weave_kernel::names::HOST_DNS_ADDRESS);

/// How a query travels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Udp,
    Tcp,
}

/// Returns the resolvers in a file like `/etc/resolv.conf`. Like the C library, it skips invalid lines, and
/// returns the host itself if the file names no resolver.
///
/// # Errors
/// Returns an error if the file cannot be read.
pub fn resolvers(path: &Path) -> io::Result<Vec<SocketAddr>> {
    let text = std::fs::read(path)?;
    let without_bom = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&text);
    let (mut config, _skipped_lines) = resolv_conf::Config::parse_with_errors(without_bom);
    // The entry of `--host-dns` is the agent itself.
    config.nameservers.retain(|server| *server != ScopedIp::from(HOST_ADDRESS));
    Ok(config.get_nameservers_or_local().into_iter().take(MAX_RESOLVERS).map(socket_address).collect())
}

fn socket_address(resolver: ScopedIp) -> SocketAddr {
    match resolver {
        ScopedIp::V6(address, Some(device)) => SocketAddrV6::new(address, PORT, 0, scope_id(&device)).into(),
        ScopedIp::V4(_) | ScopedIp::V6(_, None) => SocketAddr::new(resolver.into(), PORT),
    }
}

/// Returns the index of the device after the `%` of an IPv6 address. If the lookup fails, it returns 0, which
/// means no scope. The other resolvers of the file then stay usable.
fn scope_id(device: &str) -> u32 {
    if let Ok(index) = device.parse() {
        return index;
    }
    weave_kernel::sys::device_index(device).unwrap_or_else(|error| {
        tracing::trace!(device, %error, "cannot find the device of a resolver");
        0
    })
}

/// Sends a request, and waits for the answer without a timeout. Each request has its own socket, and so a
/// random port. Over UDP, datagrams with another ID are ignored.
pub(crate) async fn exchange(
    server: SocketAddr,
    request: &[u8],
    transport: Transport,
) -> io::Result<Vec<u8>> {
    match transport {
        Transport::Udp => exchange_udp(server, request).await,
        Transport::Tcp => exchange_tcp(server, request).await,
    }
}

async fn exchange_tcp(server: SocketAddr, request: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server).await?;
    write_message(&mut stream, request).await?;
    read_message(&mut stream).await
}

async fn exchange_udp(server: SocketAddr, request: &[u8]) -> io::Result<Vec<u8>> {
    let any: IpAddr =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(request).await?;

    // Some resolvers send more than the request allows. The client gets all of it, as it would without this
    // server.
    let mut answer = Vec::with_capacity(u16::MAX.into());
    loop {
        answer.clear();
        socket.recv_buf(&mut answer).await?;
        if is_answer_to(&answer, request) {
            return Ok(answer);
        }
    }
}

/// Returns whether a datagram has the ID of the request, and anything after it.
fn is_answer_to(datagram: &[u8], request: &[u8]) -> bool {
    datagram.len() > ID_LEN && datagram.get(..ID_LEN) == request.get(..ID_LEN)
}

/// Encodes a recursive query with a random ID.
pub(crate) fn query(name: Name, kind: RecordType) -> io::Result<Vec<u8>> {
    let mut request = Message::query();
    request.add_query(Query::query(name, kind)).metadata.recursion_desired = true;
    request.to_vec().map_err(io::Error::other)
}

/// Reads a message that begins with its length (RFC 1035 section 4.2.2).
pub(crate) async fn read_message(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    Ok(message)
}

pub(crate) async fn write_message(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    let len = u16::try_from(message.len()).map_err(io::Error::other)?;
    stream.write_all(&[&len.to_be_bytes(), message].concat()).await
}

/// Asks a server for the addresses of a name, those of IPv4 first.
///
/// # Errors
/// Returns an error if the name is invalid, or the server does not answer or reports a failure.
pub async fn lookup(server: IpAddr, name: &str) -> io::Result<Vec<IpAddr>> {
    let server = (server, PORT).into();
    lookup_with(name, |request| async move { exchange(server, &request, Transport::Tcp).await }).await
}

/// Like [`lookup`], but `ask` returns the response to each encoded query.
pub(crate) async fn lookup_with<F: Future<Output = io::Result<Vec<u8>>>>(
    name: &str,
    ask: impl Fn(Vec<u8>) -> F,
) -> io::Result<Vec<IpAddr>> {
    let labels = name.strip_suffix('.').unwrap_or(name).split('.');
    let name = Name::from_labels(labels.map(str::as_bytes))
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;

    let mut addresses = Vec::new();
    for kind in [RecordType::A, RecordType::AAAA] {
        let request = query(name.clone(), kind)?;
        let answer = timeout(LOOKUP_TIMEOUT, ask(request)).await??;
        let answer = Message::from_vec(&answer).map_err(io::Error::other)?;
        let code = answer.metadata.response_code;
        if !matches!(code, ResponseCode::NoError | ResponseCode::NXDomain) {
            return Err(io::Error::other(format!("the server answers: {code}")));
        }
        addresses.extend(answer.answers.iter().filter_map(|record| record.data.ip_addr()));
    }
    Ok(addresses)
}
