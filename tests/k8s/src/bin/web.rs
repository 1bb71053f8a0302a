//! The server and client in the pods of the tests.
//!
//! | command | what it does |
//! |---|---|
//! | `web` | serves HTTP. `/clientip` responds with the client's address, all other paths with the host name |
//! | `web get HOST:PORT PATH` | prints the body of a response |
//! | `web connect HOST:PORT` | opens a TCP connection |

#![expect(clippy::print_stdout, reason = "the tests read the output")]

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{Ipv6Addr, TcpListener, TcpStream, ToSocketAddrs as _};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};

/// The same as `weave_k8s::http_client::HTTP_PORT`. Without that library, the image stays small.
const PORT: u16 = 8080;
/// Timeout of `get`, long enough for a busy machine.
const GET_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of `connect`. Tests wait this long for each connection that a policy denies.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

fn main() -> Result<()> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        [] => serve(),
        ["get", server, path] => get(server, path),
        ["connect", server] => connect(server, CONNECT_TIMEOUT).map(drop),
        _ => bail!("usage: web [get HOST:PORT PATH | connect HOST:PORT]"),
    }
}

fn serve() -> Result<()> {
    // This socket accepts both families.
    let listener = TcpListener::bind((Ipv6Addr::UNSPECIFIED, PORT))?;
    println!("listening on port {PORT}");
    loop {
        let (stream, _) = listener.accept()?;
        std::thread::spawn(move || respond(&stream));
    }
}

/// Responds to requests until the client closes the connection.
fn respond(mut stream: &TcpStream) -> Result<()> {
    let mut body = String::new();
    for line in BufReader::new(stream).lines() {
        let line = line?;
        if line.starts_with("GET /clientip ") {
            body = stream.peer_addr()?.ip().to_canonical().to_string();
        } else if line.starts_with("GET ") {
            body = std::fs::read_to_string("/proc/sys/kernel/hostname")?.trim().to_owned();
        } else if line.is_empty() {
            let response = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
            stream.write_all(response.as_bytes())?;
        }
    }
    Ok(())
}

fn get(server: &str, path: &str) -> Result<()> {
    let mut stream = connect(server, GET_TIMEOUT)?;
    stream.set_read_timeout(Some(GET_TIMEOUT))?;
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: {server}\r\n\r\n").as_bytes())?;
    stream.shutdown(std::net::Shutdown::Write)?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    println!("{}", response.split_once("\r\n\r\n").context("the response has no body")?.1);
    Ok(())
}

fn connect(server: &str, timeout: Duration) -> Result<TcpStream> {
    let address = server.to_socket_addrs()?.next().context("the name has no address")?;
    Ok(TcpStream::connect_timeout(&address, timeout)?)
}
