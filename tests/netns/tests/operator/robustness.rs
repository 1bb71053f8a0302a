//! Invalid input on the agent's sockets.

use std::io::Read as _;
use std::net::{Ipv4Addr, TcpStream, UdpSocket};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use weave_netns::ns::Netns;
use weave_netns::probe::{self, Probe};
use weave_netns::rng::SeededRng;
use weave_netns::wait::deadline;
use weave_netns::{Host, eventually, run_in_lab};

/// How long a client waits after garbage, to which the agent need not respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);
/// Limit for the agent's allocated memory afterwards.
const MAX_MEMORY_KIB: u64 = 32 * 1024;

#[test]
#[ignore = "needs root: make test"]
fn garbage_on_every_socket_changes_nothing() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let external = lab.host("external")?;
        let (one, other) = (hosts[0].pod("one")?, hosts[1].pod("other")?);
        let _server = other.serve()?;
        eventually("the pods connect", || probe::reach(one.ns(), other.service(), "other"))?;
        let mut rng = SeededRng::from_settings(lab.settings(), 3);
        let (target, node) = (&hosts[0], hosts[0].ns()?);
        for port in [6783, 6784, 6785] {
            udp_garbage(&*external.ns()?, (target.address(), port), &mut rng)?;
            udp_garbage(one.ns(), (target.address(), port), &mut rng)?;
        }
        for port in [6782, 6784] {
            tcp_garbage(&node, port, &mut rng)?;
        }
        for socket in ["weave.sock", "cni.sock"] {
            unix_garbage(&target.run_dir().join(socket), &mut rng)
                .with_context(|| format!("writing garbage to {socket}"))?;
        }
        ensure!(target.is_running()?, "garbage ended the agent");
        still_works(target, &one, &other)?;
        let memory = target.allocated_kib()?;
        ensure!(memory < MAX_MEMORY_KIB, "the agent has allocated {memory} KiB");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn http_ports_are_local_and_read_only() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let node = hosts[0].ns()?;
        for port in [6782, 6784] {
            let local = Probe::connect(&node, (Ipv4Addr::LOCALHOST, port).into());
            Probe::connect(lab.underlay(), (hosts[0].address(), port).into())
                .with_control(local)
                .ensure_refused()?;
        }
        for request in ["POST /connect", "DELETE /ip/weave:expose", "PUT /ip/x", "POST /peer/x"] {
            let request = format!(
                "{request} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
            );
            let response = http(&node, 6784, request.as_bytes(), deadline())?;
            let code = response.split_whitespace().nth(1).unwrap_or_default();
            ensure!(code == "404" || code == "405", "{request:?} returned {code}");
        }
        let page = http(
            &node,
            6784,
            b"GET /status HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n",
            deadline(),
        )?;
        ensure!(page.contains("200 OK"), "GET /status returned {page}");
        Ok(())
    });
}

fn still_works(host: &Host, one: &weave_netns::Pod, other: &weave_netns::Pod) -> Result<()> {
    probe::reach(one.ns(), other.service(), "other")?;
    host.status(&[])?;
    let new = host.pod("new")?;
    eventually("a new pod has a network", || probe::reach(new.ns(), other.service(), "other"))?;
    new.detach(host)
}

fn udp_garbage(from: &Netns, to: (Ipv4Addr, u16), rng: &mut SeededRng) -> Result<()> {
    let datagrams: Vec<_> = (0..200)
        .map(|_| {
            let length = usize::try_from(rng.below(1400)).unwrap_or_default();
            let mut bytes = rng.bytes(length);
            // Half of them look like the first packet of a QUIC connection (RFC 9000).
            if let (Some(first), 0) = (bytes.first_mut(), rng.below(2)) {
                *first = 0xc0 | (*first & 0x0f);
            }
            bytes
        })
        .collect();
    from.enter(|| -> Result<()> {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        for datagram in &datagrams {
            // If the port is closed, the next call returns an error.
            let _ = socket.send_to(datagram, to);
        }
        Ok(())
    })?
}

fn tcp_garbage(node: &Netns, port: u16, rng: &mut SeededRng) -> Result<()> {
    let texts = [
        rng.bytes(4000),
        b"GET ".to_vec(),
        vec![b'A'; 200_000],
        b"GET /../../etc/passwd HTTP/1.1\r\n\r\n".to_vec(),
    ];
    for text in &texts {
        http(node, port, text, RESPONSE_TIMEOUT).with_context(|| format!("garbage to TCP {port}"))?;
    }
    Ok(())
}

/// Sends bytes to a local TCP port. Returns the response, which may be empty.
fn http(node: &Netns, port: u16, request: &[u8], timeout: Duration) -> Result<String> {
    node.enter(|| -> Result<String> {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port)).context("connecting")?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        Ok(exchange(&mut stream, request))
    })?
}

fn unix_garbage(socket: &Path, rng: &mut SeededRng) -> Result<()> {
    let mut open = Vec::new();
    for text in [rng.bytes(5000), b"{".to_vec(), b"{}\n".to_vec(), b"null\n".to_vec(), vec![b'['; 2_000_000]]
    {
        let mut stream = UnixStream::connect(socket).context("connecting")?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        stream.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
        exchange(&mut stream, &text);
        // Open connections must not block other clients.
        open.push(stream);
    }
    Ok(())
}

/// Sends bytes and returns the response. Errors are ignored, because the agent may close the connection.
fn exchange(stream: &mut (impl std::io::Read + std::io::Write), text: &[u8]) -> String {
    let _ = stream.write_all(text);
    let mut response = Vec::new();
    let _ = stream.take(1 << 20).read_to_end(&mut response);
    String::from_utf8_lossy(&response).into_owned()
}
