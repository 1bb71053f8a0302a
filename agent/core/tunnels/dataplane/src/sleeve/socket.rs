//! Sends and receives records on UDP sockets, with GSO and GRO if the kernel supports them.
//!
//! With GSO, the kernel splits a *batch*, a buffer with datagrams of equal length. With GRO, it joins
//! received datagrams to a similar buffer, a *run*. Each packet thread has its own socket on sleeve's port,
//! and one on the port of the links.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use weave_kernel::sys;
use weave_kernel::sys::udp::{self, ReceiveBuffers};
use weave_sessions::ports::{PerPort, Port};
use weave_sleeve::encapsulate::Batch;
use weave_sleeve::header::QUEUE_OFFSET;

use super::counters::{Counter, Counters};

mod setup;

/// How long a thread waits for room in the send buffer, before it drops the batch and serves other peers: 100
/// ms.
const SEND_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };

/// The time to live of records on the port of the links. It differs from the usual defaults, one of which
/// QUIC's packets have. Otherwise the receiver's GRO would join both kinds to one run, and pass it to one
/// socket.
const LINK_PORT_TTL: i32 = 65;

/// A peer's address, and the local port that exchanges records with it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Destination {
    pub(super) port: Port,
    pub(super) address: SocketAddr,
}

/// Whether a transport has taken all datagrams of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SendOutcome {
    Accepted,
    /// At least one was dropped and counted.
    Dropped,
}

impl SendOutcome {
    /// Returns the outcome of two calls together.
    #[inline]
    pub(super) const fn and(self, other: Self) -> Self {
        match self {
            Self::Accepted => other,
            Self::Dropped => Self::Dropped,
        }
    }
}

/// One queue's socket on each port.
#[derive(Debug)]
pub(super) struct Socket {
    pub(super) queue: u8,
    fds: PerPort<OwnedFd>,
    is_ipv6: bool,
    /// Whether batches are sent with GSO. A failure of GSO clears it, until [`Self::set_gso`] is called.
    uses_gso: AtomicBool,
    /// The error number that the next send with GSO returns. 0 for none.
    #[cfg(test)]
    pub(super) fault: std::sync::atomic::AtomicI32,
}

impl Socket {
    /// Binds one socket per queue to the same address. The kernel selects the socket by the queue byte of a
    /// record. So all records of a queue arrive at one thread, and no flow is reordered.
    pub(super) fn bind_group(listen: SocketAddr, queues: u8) -> io::Result<Vec<Self>> {
        let group: Vec<Self> =
            (0..queues.max(1)).map(|queue| Self::bind(listen, queue)).collect::<io::Result<_>>()?;
        // The selection applies to the whole group. A single socket needs none.
        if let [first, _, ..] = &group[..] {
            sys::steer_by_byte(first.fd(Port::Sleeve), QUEUE_OFFSET as u32, u32::from(queues))?;
        }
        Ok(group)
    }

    fn bind(listen: SocketAddr, queue: u8) -> io::Result<Self> {
        let is_ipv6 = listen.is_ipv6();
        let fds = PerPort([setup::open(listen)?, setup::open(listen)?]);
        rustix::net::bind(&fds[Port::Sleeve], &listen)?;
        Ok(Self {
            queue,
            fds,
            is_ipv6,
            uses_gso: AtomicBool::new(true),
            #[cfg(test)]
            fault: Default::default(),
        })
    }

    /// Binds the second socket to the address of the links' socket. All `queues` must do so in their order,
    /// because the kernel numbers the sockets of a port in the order in which they are bound.
    pub(super) fn share_link_port(&self, listen: SocketAddr, queues: u32) -> io::Result<()> {
        let fd = self.fd(Port::Link);
        sys::set_option(fd, libc::IPPROTO_IP, libc::IP_TTL, LINK_PORT_TTL)?;
        if self.is_ipv6 {
            sys::set_option(fd, libc::IPPROTO_IPV6, libc::IPV6_UNICAST_HOPS, LINK_PORT_TTL)?;
        }
        rustix::net::bind(fd, &listen)?;
        sys::steer_by_byte_after_quic(fd, QUEUE_OFFSET as u32, queues)
    }

    #[inline]
    pub(super) fn fd(&self, port: Port) -> BorrowedFd<'_> {
        self.fds[port].as_fd()
    }

    /// Receives up to `max` runs, and returns their number.
    #[inline]
    pub(super) fn receive(&self, port: Port, buffers: &mut ReceiveBuffers, max: usize) -> io::Result<usize> {
        buffers.receive(self.fd(port), max)
    }

    pub(super) fn set_gso(&self, uses_gso: bool) {
        self.uses_gso.store(uses_gso, Ordering::Relaxed);
    }

    /// Returns the address in the socket's family.
    pub(super) fn mapped(&self, addr: SocketAddr) -> SocketAddr {
        match addr {
            SocketAddr::V4(v4) if self.is_ipv6 => SocketAddr::new(v4.ip().to_ipv6_mapped().into(), v4.port()),
            SocketAddr::V4(_) | SocketAddr::V6(_) => addr,
        }
    }

    /// Sends batches in order, with as few system calls as possible. If the kernel cannot segment a batch,
    /// its datagrams are sent one by one.
    #[inline]
    pub(super) fn send(&self, to: &Destination, batches: &[Batch<'_>], count: &Counters) -> SendOutcome {
        let mut overall = SendOutcome::Accepted;
        let mut rest = batches;
        while !rest.is_empty() {
            let (handled, outcome) = self.send_some(to, rest, count);
            overall = overall.and(outcome);
            rest = &rest[handled..];
        }
        overall
    }

    /// Sends or drops at least the first of the batches. Returns how many it has handled, and their outcome.
    #[inline]
    fn send_some(&self, to: &Destination, batches: &[Batch<'_>], count: &Counters) -> (usize, SendOutcome) {
        let Some(first) = batches.first() else { return (0, SendOutcome::Accepted) };
        if !self.uses_gso.load(Ordering::Relaxed) {
            return (1, self.send_unsegmented(to, first, count));
        }

        let error = match self.send_blocking(to, batches) {
            Ok(sent) => {
                let sent = sent.clamp(1, batches.len());
                let bytes = batches[..sent].iter().map(|batch| batch.datagrams.len() as u64).sum();
                count.batches_sent.add(sent as u64);
                count.bytes_sent.add(bytes);
                return (sent, SendOutcome::Accepted);
            }
            Err(error) => error,
        };

        let needs_gso = first.datagrams.len() > first.segment;
        if needs_gso && is_gso_error(&error) {
            return (1, self.retry_without_gso(to, first, &error, count));
        }
        let lost = first.datagrams.len().div_ceil(first.segment);
        failure_counter(&error, count).add(lost as u64);
        (1, SendOutcome::Dropped)
    }

    /// Sends the datagrams of a refused batch one by one. If that works, GSO is turned off, unless the batch
    /// was refused only for the length of its segments.
    fn retry_without_gso(
        &self,
        to: &Destination,
        batch: &Batch<'_>,
        error: &io::Error,
        count: &Counters,
    ) -> SendOutcome {
        // Before Linux 6.14, EINVAL also means that the segments exceed the path MTU. Then the single
        // datagrams fail, too, and GSO still works for other peers.
        let outcome = self.send_unsegmented(to, batch, count);
        if outcome == SendOutcome::Accepted && error.raw_os_error() != Some(libc::EMSGSIZE) {
            self.uses_gso.store(false, Ordering::Relaxed);
        }
        outcome
    }

    /// Sends the datagrams of a batch one by one.
    fn send_unsegmented(&self, to: &Destination, batch: &Batch<'_>, count: &Counters) -> SendOutcome {
        let mut outcome = SendOutcome::Accepted;
        count.unsegmented_batches.increment();
        for datagram in batch.datagrams.chunks(batch.segment) {
            match self.send_blocking(to, &[Batch { datagrams: datagram, ..*batch }]) {
                Ok(_) => count.bytes_sent.add(datagram.len() as u64),
                Err(error) => {
                    failure_counter(&error, count).increment();
                    outcome = SendOutcome::Dropped;
                }
            }
        }
        outcome
    }

    /// Sends as many batches as the kernel accepts in one call. Waits while the send buffer is full. Tries
    /// again after a signal, and once after ECONNREFUSED: the kernel reports the ICMP error of an earlier
    /// send with the next call.
    fn send_blocking(&self, to: &Destination, batches: &[Batch<'_>]) -> io::Result<usize> {
        #[cfg(test)]
        if batches.iter().any(|batch| batch.datagrams.len() > batch.segment)
            && self.fault.load(Ordering::Relaxed) != 0
        {
            return Err(io::Error::from_raw_os_error(self.fault.swap(0, Ordering::Relaxed)));
        }
        let mut was_refused = false;
        loop {
            match udp::send(self.fd(to.port), &to.address, batches) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.wait_until_writable(to.port)?
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused && !was_refused => {
                    was_refused = true
                }
                done => return done,
            }
        }
    }

    fn wait_until_writable(&self, port: Port) -> io::Result<()> {
        match poll(&mut [PollFd::from_borrowed_fd(self.fd(port), PollFlags::OUT)], Some(&SEND_TIMEOUT)) {
            Ok(0) => Err(io::Error::from(io::ErrorKind::TimedOut)),
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    #[cfg(test)]
    pub(super) fn uses_gso(&self) -> bool {
        self.uses_gso.load(Ordering::Relaxed)
    }
}

/// Returns true if the datagrams of a failed batch should be sent one by one. A device without checksum
/// offload returns EIO. A kernel without GSO returns EINVAL or EOPNOTSUPP. EMSGSIZE means that the segments
/// exceed the path MTU. A shorter last segment can still be sent.
fn is_gso_error(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::EIO | libc::EINVAL | libc::EOPNOTSUPP | libc::ENOPROTOOPT | libc::EMSGSIZE)
    )
}

/// Returns the counter of the records that are lost by this error.
fn failure_counter<'c>(error: &io::Error, count: &'c Counters) -> &'c Counter {
    if error.raw_os_error() == Some(libc::EMSGSIZE) { &count.too_long_to_send } else { &count.send_failures }
}

#[cfg(test)]
mod tests;
