//! One link: exchanges hellos, then reads and writes messages until one side closes.
//!
//! A *hello* is the first message of each side, and introduces the peer. A *refusal* is the last message, and
//! gives the reason for closing, also at a normal shutdown.
//!
//! ```text
//!   connecting ---- TLS fails, no reply ------------------------------------> failed
//!       | mutual TLS done
//!   hellos ---- refused, malformed, no hello within HELLO_TIMEOUT ----------> failed
//!       | both hellos read, name belongs to key, common wire version
//!      up  ---- LinkUp, then messages in both directions ---- closed -------> down
//! ```
//!
//! One task runs all of this, so that the events of a link are sent in order. It may be cancelled at any
//! `await`: the dropped connection closes.

mod handle;
mod stream;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use quinn::Connection;
use rustls::pki_types::CertificateDer;
use tokio::sync::{mpsc, watch};
use weave_os::random::random_bytes;
use weave_proto::PeerKey;
use weave_proto::codec::{self, Kind};
use weave_proto::peer::{Hello, Message, Refusal, RefusalCode, WireVersion};
use weave_state_files::identity;
use weave_topology::{Direction, LinkId, Reason};

pub(super) use self::handle::LinkHandle;
use self::stream::{LinkEnd, MessageReader, MessageWriter, explain_write, malformed};
use super::event::PeerEvent;
use super::reason::{Stage, explain, refused};
use super::watchdog::Watchdog;
use super::{endpoint, port_test, tls};

/// Time from the first packet to both hellos. A silent connection is closed after 3 s. This limit is for
/// peers that keep the connection alive and send no hello.
pub(super) const HELLO_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection on which both peers have exchanged and checked their hellos.
pub(super) struct EstablishedLink {
    reader: MessageReader,
    writer: MessageWriter,
    /// The key that the peer has proven to hold.
    pub(super) key: PeerKey,
    pub(super) peer_hello: Hello,
    /// The nonce of the hello that this agent has sent.
    pub(super) own_nonce: u64,
    pub(super) handle: Arc<LinkHandle>,
}

/// Opens or accepts the connection's stream and exchanges hellos on it.
pub(super) async fn exchange_hellos(
    connection: Connection,
    watchdog: Arc<Watchdog>,
    direction: Direction,
    hello: &watch::Receiver<Hello>,
) -> Result<EstablishedLink, Reason> {
    let streams = match direction {
        Direction::Outbound => connection.open_bi().await,
        Direction::Inbound => connection.accept_bi().await,
    };
    let (send, recv) = streams.map_err(|error| explain(&error, Stage::Connecting))?;

    let own = Hello { nonce: u64::from_ne_bytes(random_bytes()), ..hello.borrow().clone() };
    let frame = codec::encode(&Message::Hello(own.clone()), own.highest)
        .map_err(|error| Reason::from(format!("cannot encode this peer's hello: {error}")))?;
    let mut writer = MessageWriter::new(connection.clone(), send, own.highest);
    let mut reader = MessageReader::new(connection.clone(), recv);
    let written = writer.write(Kind::Hello, &frame).await;
    written.map_err(|error| explain_write(&connection, &error, Stage::Connecting))?;

    let checked = reader.next().await.and_then(|message| check_hello(&connection, message, &own));
    match checked {
        Ok(VerifiedHello { certificate, key, hello, version }) => {
            reader.establish(version);
            writer.set_version(version);
            let handle = Arc::new(LinkHandle::new(certificate, connection, watchdog));
            Ok(EstablishedLink { reader, writer, key, peer_hello: hello, own_nonce: own.nonce, handle })
        }
        Err(end) => Err(writer.finish(end).await),
    }
}

impl EstablishedLink {
    pub(super) fn remote_addr(&self) -> SocketAddr {
        endpoint::canonical(self.handle.connection.remote_address())
    }

    /// Returns the address at which the other peer has dialled this one. `None` if this peer has dialled.
    pub(super) fn dialled_ip(&self) -> Option<IpAddr> {
        self.handle.connection.local_ip().map(|ip| ip.to_canonical())
    }

    /// Closes the link without reading any message. Returns the reason for this agent's status.
    pub(super) async fn refuse(mut self, refusal: Refusal) -> Reason {
        self.writer.finish(LinkEnd::Refuse(refusal)).await
    }

    /// Reads and writes messages until the link ends. Returns the reason. `listen` is the address of the
    /// endpoint.
    pub(super) async fn run(
        mut self,
        link: LinkId,
        listen: SocketAddr,
        events: &mpsc::Sender<PeerEvent>,
    ) -> Reason {
        let remote = self.remote_addr();
        let test_requested = self.handle.port_test_requested.notified();
        // The test runs at most once, next to the link. Its end must not end the link.
        let test_port = async {
            test_requested.await;
            port_test::run(link, listen, remote, events).await;
            std::future::pending::<LinkEnd>().await
        };
        let end = tokio::select! {
            end = test_port => end,
            end = self.reader.run(link, events) => end,
            end = self.writer.run(&self.handle) => end,
            // The watchdog has closed the connection already.
            reason = self.handle.watchdog.run() => return reason,
            refusal = self.handle.close_requested() => LinkEnd::Refuse(refusal),
        };

        let skipped = self.reader.skipped();
        let dropped = self.handle.dropped();
        if skipped > 0 || dropped > 0 {
            tracing::debug!(skipped, dropped, "link skipped unknown messages or dropped queued ones");
        }
        self.writer.finish(end).await
    }
}

/// The content of a hello that belongs to the peer's certificate.
struct VerifiedHello {
    certificate: CertificateDer<'static>,
    key: PeerKey,
    hello: Hello,
    version: WireVersion,
}

/// Checks the first message of a connection. It must be a hello with the name that belongs to the
/// certificate's key.
fn check_hello(connection: &Connection, message: Message, own: &Hello) -> Result<VerifiedHello, LinkEnd> {
    if let Message::Refusal(refusal) = &message {
        return Err(LinkEnd::Lost(refused(refusal)));
    }
    let Message::Hello(hello) = message else { return Err(malformed("no hello at the start")) };
    let Some((certificate, key)) = tls::peer_certificate(connection) else {
        return Err(malformed("a certificate without an Ed25519 key"));
    };

    let name = identity::name_of(&key);
    if name != hello.name {
        return Err(malformed(&format!("a hello from {} with the key of {name}", hello.name)));
    }

    let Some(version) = codec::negotiate(own.version_range(), hello.version_range()) else {
        let text = format!(
            "no common wire version: {} speaks {} to {}, {} speaks {} to {}; upgrade the older one, one version at a \
             time",
            own.nickname, own.lowest.0, own.highest.0, hello.nickname, hello.lowest.0, hello.highest.0,
        );
        return Err(LinkEnd::Refuse(Refusal { code: RefusalCode::Version, text }));
    };
    Ok(VerifiedHello { certificate, key, hello, version })
}
