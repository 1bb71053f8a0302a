//! Holds the keys, addresses and counters of one open session.
//!
//! To *seal* a record is to encrypt it, and to *open* a record is to decrypt it. An *epoch* is one generation
//! of the session's keys.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use weave_proto::PeerName;
use weave_sessions::address::RemoteAddress;
use weave_sessions::ports::{PerPort, Port, PortChoice};
use weave_sessions::sessions::{SessionCounts, SessionSettings};
use weave_sleeve::encapsulate::SendParams;
use weave_sleeve::session::{Output, SealEpoch, Session};

use super::counters::Counters;
use super::socket::Destination;
use super::table::{ReceiveKeys, SharedSessionState};

/// What a new session assumes of the peer's ports, until probes show more.
pub(super) struct InitialPorts {
    /// The peer's address for records that share the port of the links.
    pub(super) link_address: RemoteAddress,
    pub(super) selected: Port,
}

/// One open session.
pub(super) struct SessionState {
    pub(super) protocol: Session,
    pub(super) peer: PeerName,
    /// The session index in sent records.
    pub(super) remote_index: u32,
    /// The peer's address for each local port.
    pub(super) remote: PerPort<RemoteAddress>,
    pub(super) port_choice: PortChoice,
    /// The keys for sending, one per queue.
    pub(super) send_keys: Option<Arc<SealEpoch>>,
    /// The keys for receiving, for each epoch that is accepted.
    pub(super) receive_keys: Vec<Arc<ReceiveKeys>>,
    pub(super) status: Arc<SharedSessionState>,
    /// Number of probes that were encrypted with `send_keys`.
    probes: u64,
    /// Number of records with packets that were encrypted with earlier keys.
    sealed_before: u64,
}

impl SessionState {
    /// Derives the first keys from the `exported` secret. `count` are the peer's counters.
    pub(super) fn new(
        settings: SessionSettings,
        ports: InitialPorts,
        exported: &[u8],
        count: Arc<Counters>,
        now: Instant,
    ) -> Self {
        let SessionSettings { peer, remote, config, .. } = settings;
        let mut session = Self {
            protocol: Session::new(config, exported, now),
            peer,
            remote_index: config.remote_index,
            remote: PerPort([remote, ports.link_address]),
            port_choice: PortChoice::new(ports.selected),
            send_keys: None,
            receive_keys: Vec::new(),
            status: Arc::new(SharedSessionState { count, ..Default::default() }),
            probes: 0,
            sealed_before: 0,
        };
        session.apply_outputs();
        session
    }

    /// Changes the keys if they are old or much used. Returns true if it has.
    pub(super) fn on_tick(&mut self, now: Instant) -> bool {
        let busiest = self.send_keys.iter().flat_map(|epoch| &epoch.keys).map(|key| key.used()).max();
        self.protocol.handle_sealed(busiest.unwrap_or(0), now);
        self.protocol.handle_timeout(now);
        self.apply_outputs()
    }

    /// Returns the parameters to encrypt a probe, which uses the first queue. `None` without keys.
    pub(super) fn probe_params<'a>(
        &'a self,
        datagram_len: usize,
        relay_header: &'a [u8],
    ) -> Option<SendParams<'a>> {
        let key = self.send_keys.as_ref()?.keys.first()?;
        let confirmed = self.status.opened_epoch.load(Ordering::Relaxed);
        Some(SendParams { key, confirmed, datagram_len, relay_header })
    }

    /// Notes that a probe was encrypted, so that it does not count as traffic.
    pub(super) const fn on_probe_sealed(&mut self) {
        self.probes += 1;
    }

    pub(super) fn counts(&self) -> SessionCounts {
        SessionCounts {
            sealed_records: self.sealed_records(),
            opened_records: self.status.received.load(Ordering::Relaxed),
            opened_packets: self.status.count.packets_opened.get(),
            relayed: self.status.relayed.load(Ordering::Relaxed),
            sending_epoch: self.protocol.sending_epoch(),
            confirmed_epoch: self.protocol.confirmed_epoch(),
        }
    }

    /// Returns the peer's address on the selected port.
    pub(super) fn destination(&self) -> Destination {
        let port = self.port_choice.selected();
        Destination { port, address: self.remote[port].to_socket_addr() }
    }

    /// Returns whether the session knows the port of the peer's links at this address.
    pub(super) fn has_link_port_at(&self, ip: IpAddr) -> bool {
        self.remote[Port::Link].udp().is_some_and(|address| address.ip() == ip)
    }

    /// Returns how many records with packets were encrypted.
    fn sealed_records(&self) -> u64 {
        let keys = self.send_keys.iter().flat_map(|epoch| &epoch.keys);
        let all: u64 = keys.map(|key| key.used()).sum();
        self.sealed_before + all.saturating_sub(self.probes)
    }

    /// Applies the key changes of the session protocol. Returns true if there were any.
    pub(super) fn apply_outputs(&mut self) -> bool {
        let mut has_changed = false;
        while let Some(output) = self.protocol.poll_output() {
            has_changed = true;
            match output {
                Output::Open(epoch) => self.receive_keys.push(Arc::new(ReceiveKeys::new(epoch))),
                Output::Forget(number) => self.receive_keys.retain(|keys| keys.epoch != number),
                Output::Seal(epoch) => {
                    self.sealed_before = self.sealed_records();
                    self.send_keys = Some(Arc::new(epoch));
                    self.probes = 0;
                }
            }
        }
        has_changed
    }
}
