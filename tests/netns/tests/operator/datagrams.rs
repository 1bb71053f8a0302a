//! Datagrams that need no reply, for multicast and for paths that must be closed in each direction.

use std::io::ErrorKind;
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Result, ensure};
use weave_netns::ns::Netns;
use weave_netns::probe::send_udp;
use weave_netns::wait::{eventually, throughout};

pub(crate) const PAYLOAD: &str = "text-of-a-container";
/// How long a test watches for a datagram that must not arrive.
const OBSERVATION: Duration = Duration::from_secs(1);

/// Datagrams from a namespace to a new socket. Each has a new source port, so it belongs to no earlier connection.
pub(crate) struct Delivery<'a> {
    from: &'a Netns,
    destination: IpAddr,
    pub(crate) receiver: UdpSocket,
}

impl<'a> Delivery<'a> {
    /// Opens a socket at `destination` in the namespace `to`.
    pub(crate) fn open(from: &'a Netns, to: &Netns, destination: IpAddr) -> Result<Self> {
        let receiver = to.enter(|| UdpSocket::bind((destination, 0)))??;
        receiver.set_nonblocking(true)?;
        Ok(Self { from, destination, receiver })
    }

    /// Sends datagrams until one arrives.
    pub(crate) fn wait(self) -> Result<()> {
        eventually(&format!("a datagram of {} reaches {}", self.from.name(), self.destination), || {
            self.send()?;
            ensure!(self.has_arrived()?, "silence");
            Ok(())
        })
    }

    fn send(&self) -> Result<()> {
        send_udp(self.from, self.receiver.local_addr()?, PAYLOAD.as_bytes())
    }

    fn has_arrived(&self) -> Result<bool> {
        match self.receiver.recv(&mut [0]) {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == ErrorKind::WouldBlock => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

/// Sends one datagram for each delivery, and checks that none arrives. As a control, the test must also call [`Delivery::wait`]
/// while the path is open.
pub(crate) fn ensure_none_arrives(deliveries: &[Delivery<'_>]) -> Result<()> {
    deliveries.iter().try_for_each(Delivery::send)?;
    throughout(OBSERVATION, "no datagram arrives", || {
        for delivery in deliveries {
            ensure!(!delivery.has_arrived()?, "{} reaches {}", delivery.from.name(), delivery.destination);
        }
        Ok(())
    })
}
