//! A DNS server and a client for policies with domain names. Both encode their messages by hand (RFC 1035).
//!
//! The server knows every name whose first label is a number. That number selects the [`address`]. The second label can ask
//! for a special answer:
//!
//! | second label | answer |
//! |---|---|
//! | `short` | has the TTL 0 |
//! | `many` | also has the 200 addresses before that one, so it needs several packets |
//! | `twice` | follows one with another ID, which has the next address |
//! | `bare` | has only an alias: the same number below `target.test` |
//! | `at` | has the address whose bytes are the third label, in hexadecimal digits ([`name_at`]) |

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use serde_json::json;

use crate::api_server::ApiServer;
use crate::ns::Netns;
use crate::wait::{deadline, eventually, pause};

/// The IPv4 addresses in the server's answers.
pub const IPV4_HOSTS: &str = "198.18.0.0/16";
/// The IPv6 addresses in the server's answers.
pub const IPV6_HOSTS: &str = "2001:db8:9::/112";

const ALIAS: &str = "host.cdn.test";
const PORT: u16 = 53;
const HEADER_LEN: usize = 12;
/// The types of DNS records.
const A: u8 = 1;
const CNAME: u8 = 5;
const AAAA: u8 = 28;
/// The DNS record with which a message says that answers by UDP can have 8,192 bytes (EDNS, RFC 6891).
const OPT: [u8; 11] = [0, 0, 41, 0x20, 0, 0, 0, 0, 0, 0, 0];
/// The place of the low byte of the number of additional DNS records.
const ADDITIONAL_COUNT: usize = 11;
/// How long a client waits before it asks again, as the C library does.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// How long the server may take to notice a connection, or that it must end.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the address of the names with this number.
pub fn address(number: u16, is_ipv6: bool) -> IpAddr {
    let [high, low] = number.to_be_bytes();
    if is_ipv6 { [0x2001, 0xdb8, 9, 0, 0, 0, 0, number].into() } else { [198, 18, high, low].into() }
}

/// Returns a name below `domain` that has this address.
pub fn name_at(address: IpAddr, domain: &str) -> String {
    let digits = match address {
        IpAddr::V4(it) => format!("{:x}", it.to_bits()),
        IpAddr::V6(it) => format!("{:x}", it.to_bits()),
    };
    format!("0.at.{digits}.{domain}")
}

/// Sets the policy that lets the pods `confined` and `confined2` reach only DNS servers, and the names in `domains`.
pub fn confine(api: &ApiServer, domains: &str) {
    let metadata = json!({ "namespace": "lab", "name": "confine", "annotations": { "weave-net/egress-domains": domains } });
    let spec = json!({
        "podSelector": { "matchExpressions": [{ "key": "app", "operator": "In", "values": ["confined", "confined2"] }] },
        "policyTypes": ["Egress"],
        "egress": [{ "ports": [{ "port": PORT, "protocol": "UDP" }, { "port": PORT }] }],
    });
    api.put("networkpolicies", json!({ "metadata": metadata, "spec": spec }));
}

/// The server, for UDP and TCP. It ends when dropped.
#[derive(Debug)]
pub struct Resolver {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Resolver {
    /// Serves on port 53 of an address.
    pub fn start(namespace: &Netns, address: IpAddr) -> Result<Self> {
        let socket = namespace.enter(|| UdpSocket::bind((address, PORT)))??;
        let listener = namespace.enter(|| TcpListener::bind((address, PORT)))??;
        socket.set_read_timeout(Some(POLL_INTERVAL))?;
        listener.set_nonblocking(true)?;
        let stop = Arc::new(AtomicBool::new(false));
        let repeat = |serve: Box<dyn Fn() -> Result<()> + Send>| {
            let stop = Arc::clone(&stop);
            std::thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    // An error means that no client has come, or that it is gone.
                    let _ = serve();
                }
            })
        };
        let threads = vec![
            repeat(Box::new(move || serve_datagram(&socket))),
            repeat(Box::new(move || serve_connection(&listener))),
        ];
        Ok(Self { stop, threads })
    }
}

impl Drop for Resolver {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}

fn serve_datagram(socket: &UdpSocket) -> Result<()> {
    let mut buffer = [0; 512];
    let (length, client) = socket.recv_from(&mut buffer)?;
    for answer in answers(&buffer[..length])? {
        socket.send_to(&answer, client)?;
    }
    Ok(())
}

fn serve_connection(listener: &TcpListener) -> Result<()> {
    let (mut stream, _) = listener.accept().inspect_err(|_| pause(POLL_INTERVAL))?;
    let question = read_message(&mut stream)?;
    answers(&question)?.iter().try_for_each(|answer| write_message(&mut stream, answer))
}

/// Returns the messages that the server sends for a question of [`question`].
fn answers(question: &[u8]) -> Result<Vec<Vec<u8>>> {
    // The length before each label is a control character, or a blank.
    let text = String::from_utf8_lossy(question.get(HEADER_LEN + 1..).context("no question")?);
    let mut labels = text.split(|it| it <= ' ');
    let number: u16 = labels.next().context("no name")?.parse()?;
    Ok(match labels.next() {
        Some("short") => vec![answer(question, number..=number, 0)],
        Some("many") => vec![answer(question, number - 200..=number, 300)],
        Some("bare") => vec![aliased_answer(question, &format!("{number}.target.test"), &[], 300)],
        Some("at") => {
            let bits = u128::from_str_radix(labels.next().context("no address")?, 16)?;
            let address =
                u32::try_from(bits).map_or_else(|_| bits.to_be_bytes().into(), |it| it.to_be_bytes().into());
            vec![aliased_answer(question, ALIAS, &[address], 300)]
        }
        Some("twice") => {
            let mut unasked = answer(question, number + 1..=number + 1, 300);
            unasked[0] ^= 0xff;
            vec![unasked, answer(question, number..=number, 300)]
        }
        _ => vec![answer(question, number..=number, 300)],
    })
}

/// Returns an answer with the addresses of these numbers, in the family that the question asks for.
fn answer(question: &[u8], numbers: std::ops::RangeInclusive<u16>, ttl: u32) -> Vec<u8> {
    let is_ipv6 = split_opt(question).0.ends_with(&[AAAA, 0, 1]);
    aliased_answer(question, ALIAS, &Vec::from_iter(numbers.map(|number| address(number, is_ipv6))), ttl)
}

/// Returns an answer with an alias, and then the alias's addresses. It repeats the question's [`OPT`].
fn aliased_answer(question: &[u8], alias: &str, addresses: &[IpAddr], ttl: u32) -> Vec<u8> {
    let (question, opt) = split_opt(question);
    // A name can be a pointer to an earlier one: 0xc0 and its offset.
    let record = |owner: usize, kind: u8, data: &[u8]| {
        [&[0xc0, owner as u8, 0, kind, 0, 1][..], &ttl.to_be_bytes(), &[0, data.len() as u8], data].concat()
    };
    let mut message = question.to_vec();
    // This sets the flag of responses, and the number of DNS records.
    (message[2], message[7]) = (0x81, 1 + addresses.len() as u8);
    let alias = encode_name(alias);
    message.extend(record(HEADER_LEN, CNAME, &alias));
    let alias_offset = message.len() - alias.len();
    for address in addresses {
        message.extend(match address {
            IpAddr::V4(address) => record(alias_offset, A, &address.octets()),
            IpAddr::V6(address) => record(alias_offset, AAAA, &address.octets()),
        });
    }
    message.extend(opt);
    message
}

/// Splits off the [`OPT`] at the end of a message, if it has one.
fn split_opt(message: &[u8]) -> (&[u8], &[u8]) {
    let opt_len = if message.get(ADDITIONAL_COUNT) == Some(&1) { OPT.len() } else { 0 };
    message.split_at(message.len().saturating_sub(opt_len))
}

fn question(id: u16, name: &str, is_ipv6: bool) -> Vec<u8> {
    let header = [&id.to_be_bytes()[..], &[1, 0, 0, 1, 0, 0, 0, 0, 0, 0]].concat();
    [header, encode_name(name), vec![0, if is_ipv6 { AAAA } else { A }, 0, 1]].concat()
}

fn encode_name(name: &str) -> Vec<u8> {
    name.split('.').chain([""]).flat_map(|label| [&[label.len() as u8], label.as_bytes()].concat()).collect()
}

fn read_message(stream: &mut TcpStream) -> Result<Vec<u8>> {
    stream.set_read_timeout(Some(deadline()))?;
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut message = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut message)?;
    Ok(message)
}

fn write_message(stream: &mut TcpStream, message: &[u8]) -> Result<()> {
    Ok(stream.write_all(&[&(message.len() as u16).to_be_bytes(), message].concat())?)
}

/// Returns the address in the last DNS record of an answer.
fn last_address(answer: &[u8], is_ipv6: bool) -> Result<IpAddr> {
    let (answer, _) = split_opt(answer);
    let address = if is_ipv6 {
        answer.last_chunk::<16>().map(|&it| it.into())
    } else {
        answer.last_chunk::<4>().map(|&it| it.into())
    };
    address.context("the answer is too short")
}

/// Asks one server by UDP, always from the same port. It asks for addresses of the server's family.
#[derive(Debug)]
pub struct Client {
    socket: UdpSocket,
    last_id: u16,
    uses_edns: bool,
}

impl Client {
    /// Opens the socket in a namespace.
    pub fn new(namespace: &Netns, server: IpAddr) -> Result<Self> {
        let any: IpAddr =
            if server.is_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
        let socket = namespace.enter(|| UdpSocket::bind((any, 0)))??;
        socket.connect((server, PORT))?;
        socket.set_read_timeout(Some(RETRY_INTERVAL))?;
        Ok(Self { socket, last_id: 0, uses_edns: false })
    }

    /// Makes the questions announce large answers by EDNS.
    #[must_use]
    pub fn with_edns(self) -> Self {
        Self { uses_edns: true, ..self }
    }

    /// Returns the last address of the answer to one question, however slow the machine is.
    ///
    /// # Errors
    /// Returns an error if the question is refused or lost. It counts as lost once a later question has had an answer.
    pub fn resolve(&mut self, name: &str) -> Result<IpAddr> {
        let first = self.last_id.wrapping_add(1);
        let answer = eventually(&format!("{name} gets an answer"), || match self.ask(name, first) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => Err(anyhow!("silence")),
            received => Ok(received),
        })?;
        let answer = answer.with_context(|| format!("resolving {name}"))?;
        ensure!(answer.starts_with(&first.to_be_bytes()), "the question for {name} is lost");
        last_address(&answer, self.socket.peer_addr()?.is_ipv6())
    }

    /// Sends a question, and returns the next answer to one of the questions since the ID `first`.
    fn ask(&mut self, name: &str, first: u16) -> std::io::Result<Vec<u8>> {
        let is_ipv6 = self.socket.peer_addr()?.is_ipv6();
        self.last_id = self.last_id.wrapping_add(1);
        let mut question = question(self.last_id, name, is_ipv6);
        if self.uses_edns {
            question[ADDITIONAL_COUNT] = 1;
            question.extend(OPT);
        }
        self.socket.send(&question)?;
        let mut buffer = [0; 8192];
        loop {
            let length = self.socket.recv(&mut buffer)?;
            let id = u16::from_be_bytes([buffer[0], buffer[1]]);
            if id.wrapping_sub(first) <= self.last_id.wrapping_sub(first) {
                return Ok(buffer[..length].to_vec());
            }
        }
    }
}

/// Like [`Client::resolve`], by TCP.
pub fn resolve_by_tcp(namespace: &Netns, server: IpAddr, name: &str) -> Result<IpAddr> {
    let mut stream =
        namespace.enter(|| TcpStream::connect_timeout(&SocketAddr::new(server, PORT), deadline()))??;
    write_message(&mut stream, &question(1, name, server.is_ipv6()))?;
    last_address(&read_message(&mut stream)?, server.is_ipv6())
}
