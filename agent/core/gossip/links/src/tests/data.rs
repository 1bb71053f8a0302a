//! Tests of connections for pods' packets.

use bytes::Bytes;
use weave_topology::{Direction, Reason};

use super::*;

struct DataPeer {
    peer: Peer,
    data: mpsc::UnboundedReceiver<DataConnectionEvent>,
}

impl DataPeer {
    async fn start(text: &str) -> Self {
        let (events, data) = mpsc::unbounded_channel();
        let tune: fn(&mut quinn::TransportConfig, Protocol) = |config, _| {
            config.datagram_receive_buffer_size(Some(100_000));
        };
        let listen = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 0);
        let settings = Settings { listen, data: Some(DataConfig { tune, max_udp_payload: 8972, events }) };
        let identity = Identity::generate(PeerUid(1)).unwrap();
        Self { peer: Peer::with(identity, text, settings).await, data }
    }

    async fn event(&mut self) -> DataConnectionEvent {
        timeout(deadline(), self.data.recv()).await.expect("an event in time").expect("a running peer")
    }

    async fn up(&mut self) -> (PeerName, bool, quinn::Connection) {
        match self.event().await {
            DataConnectionEvent::Up { peer, direction, connection, .. } => {
                (peer, direction == Direction::Outbound, connection)
            }
            DataConnectionEvent::Failed { reason, .. } => panic!("{reason}"),
        }
    }

    async fn failed(&mut self) -> Reason {
        match self.event().await {
            DataConnectionEvent::Failed { reason, .. } => reason,
            DataConnectionEvent::Up { peer, .. } => panic!("a connection with {peer}"),
        }
    }
}

#[tokio::test]
async fn data_connection_identifies_both_peers_and_carries_datagrams() {
    let (mut a, mut b) = (DataPeer::start("secret").await, DataPeer::start("secret").await);

    a.peer.net.data_dialer().open(b.peer.addr(), b.peer.identity.key());
    let ((at_a, a_dialled, a_end), (at_b, b_dialled, b_end)) = (a.up().await, b.up().await);

    assert_eq!((at_a, at_b), (b.peer.identity.name(), a.peer.identity.name()));
    assert!(a_dialled && !b_dialled);
    for (from, to) in [(&a_end, &b_end), (&b_end, &a_end)] {
        from.send_datagram(Bytes::from_static(b"a packet")).unwrap();
        assert_eq!(timeout(deadline(), to.read_datagram()).await.unwrap().unwrap(), b"a packet".as_slice());
    }
}

#[tokio::test]
async fn data_connection_takes_tcp_if_the_link_does() {
    let (mut a, mut b) = (DataPeer::start("secret").await, DataPeer::start("secret").await);
    a.peer.net.dial_tcp(DialId(1), tcp::listen(&b.peer).await);
    let link = a.peer.link_up().await;

    a.peer.net.data_dialer().open(link.addr, link.key);

    let DataConnectionEvent::Up { key, protocol, connection, .. } = a.event().await else {
        panic!("no connection")
    };
    assert_eq!((key, protocol), (b.peer.identity.key(), Protocol::Tcp));
    connection.send_datagram(Bytes::from_static(b"a packet")).unwrap();
    let (.., other_end) = b.up().await;
    assert_eq!(
        timeout(deadline(), other_end.read_datagram()).await.unwrap().unwrap(),
        b"a packet".as_slice()
    );
}

#[tokio::test]
async fn link_and_data_connection_can_be_made_at_once() {
    let (mut a, mut b) = (DataPeer::start("secret").await, DataPeer::start("secret").await);

    a.peer.net.data_dialer().open(b.peer.addr(), b.peer.identity.key());
    connect(&mut a.peer, &mut b.peer).await;

    a.up().await;
    b.up().await;
}

#[tokio::test]
async fn data_connection_to_an_unexpected_peer_fails() {
    let (mut a, b) = (DataPeer::start("secret").await, DataPeer::start("secret").await);
    let other = Identity::generate(PeerUid(1)).unwrap();

    a.peer.net.data_dialer().open(b.peer.addr(), other.key());

    let reason = a.failed().await;
    assert!(reason.text.contains("another peer answers at"), "{reason}");
}

#[tokio::test]
async fn data_connection_with_another_secret_fails() {
    let (mut a, mut b) = (DataPeer::start("secret one").await, DataPeer::start("secret two").await);

    a.peer.net.data_dialer().open(b.peer.addr(), b.peer.identity.key());

    let reason = a.failed().await;
    assert!(reason.text.contains("another mesh secret"), "{reason}");
    assert!(b.data.try_recv().is_err());
}

#[tokio::test]
async fn peer_without_data_settings_refuses_data_connections_but_keeps_links() {
    let (mut a, mut b) = (DataPeer::start("secret").await, Peer::start("secret").await);
    connect(&mut a.peer, &mut b).await;

    a.peer.net.data_dialer().open(b.addr(), b.identity.key());

    a.failed().await;
    b.refused().await;
    connect(&mut a.peer, &mut b).await;
}
