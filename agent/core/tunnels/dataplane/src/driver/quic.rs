//! Opens and closes the connections of the method `quic`, as [`weave_sessions::quic_connector`] decides.
//!
//! These connections carry records, and are separate from the links. The forwarding table says which peers
//! need one.

use std::collections::BTreeMap;
use std::time::Instant;

use tokio::sync::mpsc;
use weave_links::{DataConnectionEvent, DataDialer, Protocol};
use weave_os::task::Task;
use weave_proto::PeerName;
use weave_sessions::quic_connector::{QuicAction, Urgency};
use weave_topology::Direction;

use super::{Driver, role};
use crate::sleeve::QuicConnection;

/// Opens QUIC connections for records, and reports them.
pub struct QuicDialer {
    /// Dials connections.
    pub dialer: DataDialer,
    /// Reports opened connections and failed attempts.
    pub events: mpsc::UnboundedReceiver<DataConnectionEvent>,
}

/// An open connection. It stops receiving when it is dropped.
pub(super) struct TunnelConnection {
    pub(super) quic: QuicConnection,
    _task: Task,
}

impl Driver {
    /// Handles a new connection or a failed attempt.
    pub(super) fn on_connection_event(&mut self, event: DataConnectionEvent) {
        let now = Instant::now();
        match event {
            DataConnectionEvent::Up { peer, direction, protocol, connection, .. } => {
                match self.attach_connection(peer, connection, protocol) {
                    Some(attached) => {
                        let dialled = direction == Direction::Outbound;
                        tracing::info!(%peer, dialled, "QUIC connection for packets is up");
                        self.quic_connector.on_opened(peer, role(direction), attached, now);
                    }
                    None => {
                        let reason = "encrypted tunnels are disabled on this node".to_owned();
                        self.quic_connector.on_dial_failed(peer, reason, now);
                    }
                }
            }
            DataConnectionEvent::Failed { peer, reason } => {
                tracing::info!(%peer, reason = reason.text, "cannot open a QUIC connection for packets");
                self.quic_connector.on_dial_failed(peer, reason.text, now);
            }
        }
        self.run_quic_actions(now);
        self.mark_dirty();
    }

    /// Disables the method `quic`.
    pub(super) fn on_quic_listener_ended(&mut self) {
        self.quic = None;
        self.mark_dirty();
    }

    /// Lets the engine use a new connection. Without an engine, drops the connection and returns `None`.
    fn attach_connection(
        &self,
        peer: PeerName,
        connection: quinn::Connection,
        protocol: Protocol,
    ) -> Option<TunnelConnection> {
        let Ok(tunnel) = &self.tunnel else { return None };
        let (quic, task) = tunnel.engine.attach_quic(peer, connection, protocol);
        Some(TunnelConnection { quic, _task: task })
    }

    pub(super) fn on_quic_lost(&mut self, lost: &QuicConnection, reason: &str) {
        tracing::info!(peer = %lost.peer(), reason, "QUIC connection for packets is lost");
        let now = Instant::now();
        self.quic_connector.on_lost(|connection| connection.quic == *lost, reason, now);
        self.run_quic_actions(now);
        self.mark_dirty();
    }

    /// Reads from the forwarding table which peers need a connection.
    pub(super) fn update_wanted_quic(&mut self, now: Instant) {
        let mut wanted = BTreeMap::new();
        for request in &self.table.quic_requests {
            let urgency = if request.immediate { Urgency::Immediate } else { Urgency::Delayed };
            wanted.insert(request.peer, urgency);
        }
        self.quic_connector.set_wanted(&wanted, now);
        self.run_quic_actions(now);
    }

    /// Dials and closes the connections that are due.
    pub(super) fn run_quic_actions(&mut self, now: Instant) {
        let Some(QuicDialer { dialer, .. }) = &self.quic else { return };
        if self.tunnel.is_err() {
            return;
        }
        for action in self.quic_connector.poll_actions(now) {
            match action {
                QuicAction::Dial(addr, key) => dialer.open(addr, key),
                QuicAction::Close(connection, reason) => {
                    let reason = reason.as_str();
                    tracing::info!(peer = %connection.quic.peer(), reason, "closing QUIC connection for packets");
                    connection.quic.close(reason);
                }
            }
        }
    }

    /// Returns the connection to send to a peer on.
    pub(super) fn quic_connection(&self, peer: PeerName) -> Option<&QuicConnection> {
        self.quic_connector.connection_to(peer).map(|connection| &connection.quic)
    }
}
