//! Tests of links over TCP.

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::*;

/// Makes a peer accept TCP connections. Returns its target.
pub(super) async fn listen(peer: &Peer) -> Target {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let target = format!("tcp://{}", listener.local_addr().unwrap()).parse().unwrap();
    peer.net.use_tcp(Some(listener), ProxySettings::default());
    target
}

#[tokio::test]
async fn link_over_tcp_carries_messages_and_ends_with_its_connection() {
    let (mut a, mut b) = (Peer::start("secret").await, Peer::start("secret").await);

    a.net.dial_tcp(DialId(1), listen(&b).await);
    let (at_a, at_b) = (a.link_up().await, b.link_up().await);

    assert!(at_a.is_tcp && at_b.is_tcp);
    assert_eq!((at_a.key, at_b.key), (b.identity.key(), a.identity.key()));
    a.net.send(at_a.link, Message::Digest(digest(7)));
    assert_eq!(b.message().await, Message::Digest(digest(7)));
    drop(b);
    assert_eq!(a.link_down().await.text, "the TCP connection has ended");
}

#[tokio::test]
async fn both_ends_of_a_tcp_connection_report_another_secret() {
    let (mut a, mut b) = (Peer::start("secret one").await, Peer::start("secret two").await);

    a.net.dial_tcp(DialId(1), listen(&b).await);

    assert!(a.dial_failed().await.is_other_secret());
    assert!(b.refused().await.is_other_secret());
}

#[tokio::test]
async fn strangers_on_the_tcp_port_are_limited_and_not_reported() {
    let (mut a, mut b) = (Peer::start("secret").await, Peer::start("secret").await);
    let target = listen(&b).await;
    let addr = target.literal(0).unwrap();
    let connect = async || {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind((Ipv4Addr::new(127, 0, 0, 2), 0).into()).unwrap();
        socket.connect(addr).await.unwrap()
    };
    let is_closed =
        async |stream: &mut TcpStream| timeout(deadline(), stream.read_to_end(&mut Vec::new())).await.is_ok();

    let mut browser = connect().await;
    browser.write_all(b"GET / HTTP/1.1\r\n\r\n").await.unwrap();
    assert!(is_closed(&mut browser).await);
    let (mut silent, began) = (Vec::new(), Instant::now());
    for _ in 0..200 {
        silent.push(connect().await);
    }
    // Another source has its own budget. The listener accepts in order, so it has decided on all strangers before this link.
    a.net.dial_tcp(DialId(1), target);
    b.link_up().await;
    a.link_up().await;

    let is_open = |stream: &&TcpStream| {
        stream.try_read(&mut [0]).is_err_and(|it| it.kind() == std::io::ErrorKind::WouldBlock)
    };
    let open = silent.iter().filter(is_open).count();
    // The budget of a source grows with each second.
    let seconds = usize::try_from(began.elapsed().as_secs() + 1).unwrap().max(3);
    assert!(open <= 64 + 16 * seconds, "{open} connections of one source are open after {seconds} s");
    for stream in &mut silent {
        assert!(is_closed(stream).await);
    }
    assert!(b.events.try_recv().is_err());
}

#[tokio::test]
async fn answer_of_a_proxy_is_explained() {
    let mut a = Peer::start("secret").await;
    let proxy = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let url = format!("http://ann:hunter2@{}", proxy.local_addr().unwrap());
    a.net.use_tcp(None, ProxySettings { url, ..ProxySettings::default() });
    let endless = format!("HTTP/1.1 200 OK\r\nX: {}", "x".repeat(20_000));
    for (answer, expected) in [
        ("HTTP/1.1 403 No\r\nServer: x\r\n\r\n", "allow CONNECT to hub.invalid:443"),
        ("SSH-2.0-x\r\n", "no HTTP response"),
        (&endless, "no HTTP response"),
        ("HTTP/1.0 407 No\r\n\r\n", "check the user and the password"),
    ] {
        a.net.dial_tcp(DialId(1), "tcp://hub.invalid:443".parse().unwrap());
        let (mut stream, _) = proxy.accept().await.unwrap();
        stream.write_all(answer.as_bytes()).await.unwrap();

        let reason = a.dial_failed().await.text;
        assert!(reason.contains(expected) && !reason.contains("hunter2"), "{reason}");
    }
}

#[tokio::test]
async fn proxy_sees_the_targets_host_as_the_server_name() {
    let (mut a, b) = (Peer::start("secret").await, Peer::start("secret").await);
    let mut hub = TcpStream::connect(listen(&b).await.authority()).await.unwrap();
    let proxy = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    a.net.use_tcp(
        None,
        ProxySettings { url: proxy.local_addr().unwrap().to_string(), ..ProxySettings::default() },
    );
    a.net.dial_tcp(DialId(1), "tcp://hub.invalid:443".parse().unwrap());

    let (mut client, _) = proxy.accept().await.unwrap();
    let (mut request, mut acceptor) = (Vec::new(), rustls::server::Acceptor::default());
    while !request.ends_with(b"\r\n\r\n") {
        request.push(client.read_u8().await.unwrap());
    }
    client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
    let hello = loop {
        let mut bytes = Vec::new();
        assert!(client.read_buf(&mut bytes).await.unwrap() > 0);
        hub.write_all(&bytes).await.unwrap();
        acceptor.read_tls(&mut bytes.as_slice()).unwrap();
        if let Some(hello) = acceptor.accept().unwrap() {
            break hello;
        }
    };

    assert_eq!(hello.client_hello().server_name(), Some("hub.invalid"));
    tokio::select! {
        ended = tokio::io::copy_bidirectional(&mut client, &mut hub) => panic!("{ended:?}"),
        link = a.link_up() => assert_eq!(link.key, b.identity.key()),
    }
}
