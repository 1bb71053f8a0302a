//! The server that replies to probes and flows with its name and the client's address.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context as _, Result};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::net::sockopt::set_socket_recv_buffer_size_force;

use crate::ns::Netns;
use crate::wait::pause;

/// How long a server may take to notice that it must end.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A TCP and UDP server in a namespace. It ends when dropped.
#[derive(Debug)]
pub struct Server {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Result<()>>>,
}

/// A server's greeting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// The server's name.
    pub server: String,
    /// The client's address, as the server sees it.
    pub client: SocketAddr,
}

impl Server {
    /// Serves on all IPv4 addresses of the namespace. The server sends a greeting with its name and the client's address to each
    /// TCP client and for each datagram. Then it echoes the received bytes.
    pub fn start(namespace: &Netns, name: &str, port: u16) -> Result<Self> {
        Self::start_at(namespace, name, (Ipv4Addr::UNSPECIFIED, port).into())
    }

    /// As [`Self::start`], on one address. In a namespace with several addresses, this address is then also the source of
    /// replies by UDP.
    pub fn start_at(namespace: &Netns, name: &str, address: SocketAddr) -> Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let listener = namespace
            .enter(|| TcpListener::bind(address))?
            .with_context(|| format!("listening on TCP {address} in {}", namespace.name()))?;
        let socket = namespace
            .enter(|| UdpSocket::bind(address))?
            .with_context(|| format!("listening on UDP {address} in {}", namespace.name()))?;
        enlarge_receive_buffer(&socket);
        let (tcp_name, udp_name) = (name.to_owned(), name.to_owned());
        let (tcp_stop, udp_stop) = (Arc::clone(&stop), Arc::clone(&stop));
        let threads = vec![
            namespace.spawn(move || serve_tcp(&listener, &tcp_name, &tcp_stop))?,
            namespace.spawn(move || serve_udp(&socket, &udp_name, &udp_stop))?,
        ];
        Ok(Self { stop, threads })
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// Lets a socket queue seconds of small datagrams, so that a thread that has to wait for the CPU loses none.
pub(super) fn enlarge_receive_buffer(socket: &UdpSocket) {
    // The demonstration may run in a user namespace, where this is not permitted.
    let _ = set_socket_recv_buffer_size_force(socket, 8 << 20);
}

fn serve_tcp(listener: &TcpListener, name: &str, stop: &Arc<AtomicBool>) -> Result<()> {
    listener.set_nonblocking(true)?;
    let mut clients = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        match listener.accept() {
            Ok((stream, client)) => {
                let (stop, greeting) = (Arc::clone(stop), greeting(name, client));
                clients.push(std::thread::spawn(move || echo(stream, &greeting, &stop)));
            }
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                let _ = poll(&mut [PollFd::new(listener, PollFlags::IN)], Some(&POLL_INTERVAL.try_into()?));
            }
            // The client has given up, or the namespace is being deleted.
            Err(_) => pause(POLL_INTERVAL),
        }
    }
    for client in clients {
        let _ = client.join();
    }
    Ok(())
}

fn echo(mut stream: TcpStream, greeting: &str, stop: &AtomicBool) {
    let prepared = stream
        .set_nonblocking(false)
        .and_then(|()| stream.set_nodelay(true))
        .and_then(|()| stream.set_read_timeout(Some(POLL_INTERVAL)))
        .and_then(|()| stream.write_all(greeting.as_bytes()));
    let mut buffer = [0; 4096];
    while prepared.is_ok() && !stop.load(Ordering::Relaxed) {
        match stream.read(&mut buffer) {
            Ok(0) => return,
            Ok(length) if stream.write_all(&buffer[..length]).is_err() => return,
            Ok(_) => {}
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
            Err(_) => return,
        }
    }
}

fn serve_udp(socket: &UdpSocket, name: &str, stop: &AtomicBool) -> Result<()> {
    socket.set_read_timeout(Some(POLL_INTERVAL))?;
    let mut buffer = [0; 2048];
    while !stop.load(Ordering::Relaxed) {
        if let Ok((length, client)) = socket.recv_from(&mut buffer) {
            let mut answer = greeting(name, client).into_bytes();
            answer.extend_from_slice(&buffer[..length]);
            let _ = socket.send_to(&answer, client);
        }
    }
    Ok(())
}

fn greeting(name: &str, client: SocketAddr) -> String {
    format!("{name} {client}\n")
}

pub(super) fn read_greeting(stream: &mut TcpStream) -> Result<Answer> {
    let mut text = Vec::new();
    let mut byte = [0];
    while byte != *b"\n" {
        stream.read_exact(&mut byte).context("waiting for the greeting")?;
        text.extend_from_slice(&byte);
    }
    parse_greeting(&String::from_utf8_lossy(&text))
}

pub(super) fn parse_greeting(text: &str) -> Result<Answer> {
    let line = text.lines().next().unwrap_or_default();
    let (server, client) = line.split_once(' ').with_context(|| format!("{line:?} is not a greeting"))?;
    let client = client.parse().with_context(|| format!("{client:?} is not an address"))?;
    Ok(Answer { server: server.to_owned(), client })
}
