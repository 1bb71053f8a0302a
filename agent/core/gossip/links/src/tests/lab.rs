//! Peers for tests, and one that breaks the protocol.

use weave_topology::{LinkUp, Reason};

use super::*;

/// A peer with access to its inputs and events.
pub(super) struct Peer {
    pub(super) net: PeerNet,
    pub(super) identity: Identity,
    pub(super) hello: watch::Sender<Hello>,
    pub(super) events: mpsc::Receiver<PeerEvent>,
}

impl Peer {
    pub(super) async fn start(text: &str) -> Self {
        Self::listening(text, SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 0)).await
    }

    pub(super) async fn listening(text: &str, listen: SocketAddr) -> Self {
        Self::restart(Identity::generate(PeerUid(1)).unwrap(), text, listen).await
    }

    pub(super) async fn restart(identity: Identity, text: &str, listen: SocketAddr) -> Self {
        Self::with(identity, text, Settings { listen, data: None }).await
    }

    pub(super) async fn with(identity: Identity, text: &str, settings: Settings) -> Self {
        let (hello, hello_receiver) = watch::channel(hello_of(&identity));
        let (event_sender, events) = mpsc::channel(8);
        let end = Instant::now() + deadline();
        loop {
            let (hello_receiver, event_sender) = (hello_receiver.clone(), event_sender.clone());
            let net = PeerNet::bind(
                settings.clone(),
                identity.clone(),
                secrets(text),
                hello_receiver,
                event_sender,
            );
            match net.await {
                Ok(net) => return Self { net, identity, hello, events },
                // quinn closes the socket of a dropped endpoint a moment later.
                Err(BindError::Socket { .. }) if Instant::now() < end => tokio::task::yield_now().await,
                Err(error) => panic!("{error}"),
            }
        }
    }

    pub(super) fn addr(&self) -> SocketAddr {
        self.net.local_addr().unwrap()
    }

    pub(super) async fn event(&mut self) -> PeerEvent {
        timeout(deadline(), self.events.recv()).await.expect("an event in time").expect("a running peer")
    }

    pub(super) async fn link_up(&mut self) -> LinkUp {
        let event = self.event().await;
        let PeerEvent::LinkUp(up) = event else { panic!("expected a link, got {event:?}") };
        *up
    }

    pub(super) async fn link_ups(&mut self, count: usize) -> usize {
        for _ in 0..count {
            self.link_up().await;
        }
        count
    }

    pub(super) async fn link_down(&mut self) -> Reason {
        let event = self.event().await;
        let PeerEvent::LinkDown { reason, .. } = event else {
            panic!("expected a link's end, got {event:?}")
        };
        reason
    }

    pub(super) async fn link_down_of(&mut self, which: LinkId) -> Reason {
        loop {
            let event = self.event().await;
            let PeerEvent::LinkDown { link, reason } = event else {
                panic!("expected a link's end, got {event:?}")
            };
            if link == which {
                return reason;
            }
        }
    }

    pub(super) async fn message(&mut self) -> Message {
        let event = self.event().await;
        let PeerEvent::Message { message, .. } = event else { panic!("expected a message, got {event:?}") };
        message
    }

    pub(super) async fn dial_failed(&mut self) -> Reason {
        let event = self.event().await;
        let PeerEvent::DialFailed { reason, .. } = event else { panic!("expected a failure, got {event:?}") };
        reason
    }

    pub(super) async fn refused(&mut self) -> Reason {
        let event = self.event().await;
        let PeerEvent::Refused { reason, .. } = event else { panic!("expected a refusal, got {event:?}") };
        reason
    }
}

pub(super) async fn connect(a: &mut Peer, b: &mut Peer) -> (LinkId, LinkId) {
    a.net.dial(DialId(1), b.addr());
    (a.link_up().await.link, b.link_up().await.link)
}

/// A peer with the cluster secret that can send anything.
pub(super) struct MisbehavingPeer {
    pub(super) identity: Identity,
    pub(super) connection: quinn::Connection,
    pub(super) stream: quinn::SendStream,
    pub(super) _recv: quinn::RecvStream,
    pub(super) _endpoint: quinn::Endpoint,
}

impl MisbehavingPeer {
    pub(super) async fn connect(to: &Peer, text: &str) -> Self {
        let identity = Identity::generate(PeerUid(1)).unwrap();
        let trust = derive_trust(secrets(text), identity.clone()).await.unwrap();
        let listen = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 0);
        let socket = endpoint::socket(listen).and_then(QuicSocket::new).unwrap();
        let endpoint = endpoint::open(socket, &trust, &identity, None).unwrap();
        let connecting = endpoint.connect_with(
            endpoint::client_config(Arc::clone(&trust.client)),
            to.addr(),
            tls::SERVER_NAME,
        );
        let connection = connecting.unwrap().await.unwrap();
        let (stream, recv) = connection.open_bi().await.unwrap();
        Self { identity, connection, stream, _recv: recv, _endpoint: endpoint }
    }

    pub(super) fn hello(&self) -> Message {
        Message::Hello(hello_of(&self.identity))
    }

    pub(super) async fn send(&mut self, message: &Message) {
        self.stream.write_all(&codec::encode(message, SUPPORTED_VERSIONS.1).unwrap()).await.unwrap();
    }

    pub(super) async fn closed_with(&self) -> u32 {
        let error = timeout(deadline(), self.connection.closed()).await.expect("closed in time");
        let quinn::ConnectionError::ApplicationClosed(close) = error else { panic!("closed by {error:?}") };
        u32::try_from(VarInt::into_inner(close.error_code)).unwrap()
    }
}

pub(super) fn secrets(text: &str) -> Secrets {
    Secrets::from_lines(text, "a test").unwrap()
}

pub(super) fn hello_of(identity: &Identity) -> Hello {
    weave_lab::hello(identity.name(), identity.uid())
}

pub(super) fn digest(ipam: u64) -> Digest {
    let version = GossipVersion(1);
    let name = PeerName::from_bits([2, 0, 0, 0, 0, 9]);
    Digest { advertisements: vec![VersionStamp { name, uid: PeerUid(1), version }], ipam }
}

/// Returns an advertisement with 40 links.
pub(super) fn advertisement(peer: u8, version: u64) -> Advertisement {
    let link = |other: u8| weave_proto::peer::AdvertisedLink {
        peer: PeerName::from_bits([2, 0, 0, 0, 1, other]),
        addr: SocketAddr::new(Ipv4Addr::new(10, 0, 0, other).into(), 6783),
        outbound: true,
    };
    Advertisement {
        name: PeerName::from_bits([2, 0, 0, 0, 0, peer]),
        key: PeerKey([peer; 32]),
        uid: PeerUid(1),
        version: GossipVersion(version),
        nickname: Nickname::lossy("a-host"),
        overlay: None,
        free: 0,
        features: Features::default(),
        links: (0..40).map(link).collect(),
        signature: None,
    }
}
