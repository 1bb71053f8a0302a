//! Sends datagrams from every pod to three ports of every other pod, and records which arrive.
//!
//! Nothing replies. So no flow becomes established, and the policies decide about every datagram.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::pod::Pod;
use crate::wait::pause;

/// The policy opens this port to all pods.
pub(super) const OPEN_PORT: u16 = 7100;
/// The policy opens this port to the pods of one colour.
pub(super) const GUARDED_PORT: u16 = 7101;
/// No policy opens this port.
pub(super) const CLOSED_PORT: u16 = 7102;
const PORTS: [u16; 3] = [OPEN_PORT, GUARDED_PORT, CLOSED_PORT];
/// So many more datagrams go to [`GUARDED_PORT`] each time. Its flows are then busy enough for the flow cache.
const COPIES: usize = 3;
/// Time between two datagrams of a flow. Ten pods send 5,400 per second.
pub(super) const SEND_INTERVAL: Duration = Duration::from_millis(100);

/// The flows between all pods. They end when this is dropped.
pub(super) struct Traffic(Arc<Mutex<Flows>>);

struct Flows {
    start: Instant,
    /// By the pod's name.
    sockets: BTreeMap<String, PodSockets>,
    /// When the newest datagram that has arrived was sent: by sender, receiver and port.
    arrivals: BTreeMap<(String, String, u16), Instant>,
}

struct PodSockets {
    address: Ipv4Addr,
    sender: UdpSocket,
    receivers: [UdpSocket; 3],
}

impl Traffic {
    pub(super) fn start() -> Self {
        let flows = Flows { start: Instant::now(), sockets: BTreeMap::new(), arrivals: BTreeMap::new() };
        let flows = Arc::new(Mutex::new(flows));
        let weak = Arc::downgrade(&flows);
        std::thread::spawn(move || {
            while weak.upgrade().map(|flows| lock(&flows).exchange()).is_some() {
                pause(SEND_INTERVAL);
            }
        });
        Self(flows)
    }

    /// Starts the flows from and to a pod.
    pub(super) fn add(&self, pod: &Pod) -> Result<()> {
        let bind = |port| -> Result<UdpSocket> {
            let socket = pod.ns().enter(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port)))??;
            socket.set_nonblocking(true)?;
            Ok(socket)
        };
        let [open, guarded, closed] = PORTS.map(bind);
        let sockets =
            PodSockets { address: pod.address(), sender: bind(0)?, receivers: [open?, guarded?, closed?] };
        lock(&self.0).sockets.insert(pod.name().to_owned(), sockets);
        Ok(())
    }

    /// Ends the flows from and to a pod.
    pub(super) fn remove(&self, pod: &Pod) {
        lock(&self.0).sockets.remove(pod.name());
    }

    /// Returns whether a datagram has arrived that was sent after `since`.
    pub(super) fn has_arrived(&self, from: &Pod, to: &Pod, port: u16, since: Instant) -> bool {
        let flow = (from.name().to_owned(), to.name().to_owned(), port);
        lock(&self.0).arrivals.get(&flow).is_some_and(|sent| *sent >= since)
    }

    /// Returns the senders and receivers of datagrams that have arrived at [`CLOSED_PORT`] since the last call.
    pub(super) fn take_breaches(&self) -> Vec<(String, String)> {
        let mut flows = lock(&self.0);
        let breaches = flows.arrivals.keys().filter(|(_, _, port)| *port == CLOSED_PORT);
        let breaches = breaches.map(|(from, to, _)| (from.clone(), to.clone())).collect();
        flows.arrivals.retain(|(_, _, port), _| *port != CLOSED_PORT);
        breaches
    }
}

impl Flows {
    /// Sends one datagram of each flow, and reads those that have arrived.
    fn exchange(&mut self) {
        let micros = self.start.elapsed().as_micros();
        for (from, own) in &self.sockets {
            let message = format!("{from} {micros}");
            for (_, other) in self.sockets.iter().filter(|(to, _)| *to != from) {
                for port in PORTS.into_iter().chain([GUARDED_PORT; COPIES]) {
                    // During a fault, the pod may have no route.
                    let _ = own.sender.send_to(message.as_bytes(), (other.address, port));
                }
            }
        }
        let mut buffer = [0; 64];
        for (to, own) in &self.sockets {
            for (socket, port) in own.receivers.iter().zip(PORTS) {
                while let Ok(length) = socket.recv(&mut buffer) {
                    let message = String::from_utf8_lossy(&buffer[..length]);
                    let (from, micros) = message.split_once(' ').unwrap_or_default();
                    let sent = self.start + Duration::from_micros(micros.parse().unwrap_or_default());
                    let newest = self.arrivals.entry((from.to_owned(), to.clone(), port)).or_insert(sent);
                    *newest = sent.max(*newest);
                }
            }
        }
    }
}

fn lock(flows: &Mutex<Flows>) -> MutexGuard<'_, Flows> {
    flows.lock().unwrap_or_else(PoisonError::into_inner)
}
