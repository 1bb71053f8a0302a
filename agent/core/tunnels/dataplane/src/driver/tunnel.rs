//! Starts the engine of the encrypted tunnels (`crate::sleeve`), and receives its events.
//!
//! The device `weave-tun` has up to four queues for streams. An additional *express queue* keeps small
//! packets from waiting behind those streams.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use tokio::sync::mpsc;
use weave_kernel::names;
use weave_kernel::tun::{Steering, Tun, TunError};
use weave_proto::ports::SLEEVE_PORT;

use super::DriverSettings;
use crate::sleeve::{Engine, EngineError, Event, EventSink};

/// Maximum number of received probes in the queue. Others are dropped; their senders repeat them.
const MAX_QUEUED_PROBES: usize = 1024;

/// Why a node has no encrypted tunnels.
#[derive(Debug, thiserror::Error)]
pub enum TunnelError {
    /// The operator has enabled no transport that needs them.
    #[error("not among --methods")]
    Disabled,
    /// The device could not be opened.
    #[error(transparent)]
    Device(#[from] TunError),
    /// Another process has deleted the device.
    #[error("the device weave-tun was removed")]
    DeviceRemoved,
    /// Another socket is bound to the tunnels' own port.
    #[error("{0}: is another agent running, or does something else use UDP {SLEEVE_PORT}?")]
    PortInUse(EngineError),
    /// The engine failed for any other reason.
    #[error(transparent)]
    Engine(EngineError),
}

impl TunnelError {
    /// Classifies an error of [`Engine::start`].
    fn from_engine_start(error: EngineError) -> Self {
        match &error {
            EngineError::Bind { source, .. } if source.kind() == io::ErrorKind::AddrInUse => {
                Self::PortInUse(error)
            }
            EngineError::Bind { .. } | EngineError::Start(_) => Self::Engine(error),
        }
    }
}

/// The running engine of the encrypted tunnels.
pub struct Tunnel {
    pub(super) engine: Engine,
    probes: mpsc::Receiver<Event>,
    /// All other events. They are rare and must not be lost.
    changes: mpsc::UnboundedReceiver<Event>,
    pub(super) queues: u8,
    /// The handle for the BPF program that steers flows to the express queue. `None` if there is no such
    /// queue.
    pub steering: Option<Steering>,
}

impl Tunnel {
    /// Opens the device `weave-tun` and starts the engine's threads.
    ///
    /// # Errors
    /// Returns an error if the device cannot be opened, UDP 6785 cannot be bound, or a thread cannot start.
    pub fn start(settings: &DriverSettings) -> Result<Self, TunnelError> {
        Self::start_with(settings, None)
    }

    /// Like [`Self::start`]. `steering` is that of a deleted device, whose program the new one takes over.
    pub(super) fn start_with(
        settings: &DriverSettings,
        steering: Option<Steering>,
    ) -> Result<Self, TunnelError> {
        let queues = stream_queues() + u8::from(settings.has_express_queue);
        let tun = Tun::open(names::TUN, queues)?;
        for error in &tun.refused {
            tracing::info!(%error, "using the TUN device without an optional setting");
        }
        let steering = if settings.has_express_queue { take_over_steering(steering, &tun) } else { None };

        let (to_probes, probes) = mpsc::channel(MAX_QUEUED_PROBES);
        let (to_changes, changes) = mpsc::unbounded_channel();
        let sink = event_sink(to_probes, to_changes);

        let listen = SocketAddr::new(settings.host.unwrap_or_else(any_address), SLEEVE_PORT);
        let engine =
            Engine::start(settings.name, tun, listen, sink).map_err(TunnelError::from_engine_start)?;
        engine.follow_routes(settings.forwarding.clone());
        if let Some(range) = settings.old_range {
            engine.accept_sources(range);
        }

        tracing::info!("Listening for encrypted packets of pods on UDP {listen}");
        Ok(Self { engine, probes, changes, queues, steering })
    }

    /// Lets records share the port of the links' socket, if this node uses the method `sleeve`.
    pub(super) fn with_link_port(
        self,
        settings: &DriverSettings,
        listen: SocketAddr,
    ) -> Result<Self, TunnelError> {
        if settings.accepts_udp {
            self.engine.share_link_port(listen).map_err(TunnelError::Engine)?;
        }
        Ok(self)
    }

    /// Waits for the engine's next event. Returns `None` if the engine has ended. Cancel-safe.
    pub(super) async fn event(&mut self) -> Option<Event> {
        tokio::select! {
            biased;
            change = self.changes.recv() => change,
            probe = self.probes.recv() => probe,
        }
    }
}

/// Moves the steering program of a deleted device to `tun`. Without one, returns the new device's own handle.
fn take_over_steering(former: Option<Steering>, tun: &Tun) -> Option<Steering> {
    let Some(steering) = former else {
        return tun.steering().unwrap_or_else(|error| {
            tracing::warn!(%error, "requests in encrypted tunnels wait behind streams");
            None
        });
    };
    if let Err(error) = steering.move_to(tun) {
        tracing::warn!(%error, "requests in encrypted tunnels wait behind streams");
    }
    Some(steering)
}

/// Returns a sink that sorts the engine's events into two queues, and never blocks.
fn event_sink(probes: mpsc::Sender<Event>, changes: mpsc::UnboundedSender<Event>) -> EventSink {
    Box::new(move |event| {
        if matches!(event, Event::Probe { .. }) {
            // Fails if the queue is full, or the driver has ended. The peer repeats its probe.
            let _ = probes.try_send(event);
        } else {
            // Fails only if the driver has ended.
            let _ = changes.send(event);
        }
    })
}

/// Returns the number of queues for streams: half of the CPUs, because pods need the others.
/// More than four are not faster.
fn stream_queues() -> u8 {
    const MAX_QUEUES: usize = 4;
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    (processors / 2).clamp(1, MAX_QUEUES) as u8
}

/// Returns the wildcard address: that of both families if an IPv6 socket can be bound, or else that of IPv4.
fn any_address() -> IpAddr {
    match std::net::UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)) {
        Ok(_) => Ipv6Addr::UNSPECIFIED.into(),
        Err(error) => {
            tracing::debug!(%error, "cannot bind an IPv6 socket; tunnels use only IPv4");
            Ipv4Addr::UNSPECIFIED.into()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bind_error(kind: io::ErrorKind) -> EngineError {
        let listen = SocketAddr::from((Ipv4Addr::UNSPECIFIED, SLEEVE_PORT));
        EngineError::Bind { listen, source: io::Error::new(kind, "refused") }
    }

    #[test]
    fn port_in_use_suggests_another_agent() {
        assert_eq!(
            TunnelError::from_engine_start(bind_error(io::ErrorKind::AddrInUse)).to_string(),
            "bind UDP 0.0.0.0:6785: refused: is another agent running, or does something else use UDP 6785?"
        );
    }

    #[test]
    fn other_engine_errors_do_not_blame_the_port() {
        let no_thread = EngineError::Start(io::ErrorKind::OutOfMemory.into());
        for error in [bind_error(io::ErrorKind::AddrNotAvailable), no_thread] {
            let text = error.to_string();
            assert_eq!(TunnelError::from_engine_start(error).to_string(), text);
        }
    }
}
