//! Looks for readable test packets on the node's network devices.
//!
//! Where packets must be encrypted, none may leave or reach the node in a readable form: by VXLAN, or without
//! any tunnel. A packet socket sees all devices. Its filter in the kernel compares one word near the end of
//! each packet, so other packets cost little, and only while a check runs.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use rustix::io::Errno;
use rustix::net::RecvFlags;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use weave_kernel::names::routed_devices;
use weave_kernel::sys;
use weave_proto::Names;

use super::ping::TestPacket;

/// Number of bytes that are read of a packet: all headers, and the beginning of the test packet.
const READ_LEN: usize = 256;

/// The most packets that [`WireWatch::drain`] reads, so that a flood cannot keep it running.
const MAX_DRAINED: usize = 1024;

/// Selects all types of frames (linux/if_ether.h).
const ETH_P_ALL: u16 = libc::ETH_P_ALL as u16;

/// The interface index that binds a packet socket to all devices.
const ALL_DEVICES: u32 = 0;

/// A packet socket that receives the readable test packets of one check.
pub(super) struct WireWatch {
    socket: AsyncFd<OwnedFd>,
    packet: TestPacket,
}

impl WireWatch {
    /// Starts to look for packets with this content. Needs a tokio runtime.
    pub(super) fn open(names: &Names, packet: TestPacket) -> io::Result<Self> {
        let socket = sys::packet_socket(ALL_DEVICES, ETH_P_ALL)?;
        let ignored = inner_devices(names)?;
        sys::accept_packets_with(socket.get_ref().as_fd(), packet.last_word(), &ignored)?;
        Ok(Self { socket, packet })
    }

    /// Returns the numbers of the tests whose packets are still queued, without waiting for more.
    pub(super) fn drain(&self) -> Vec<usize> {
        let mut numbers = Vec::new();
        for _ in 0..MAX_DRAINED {
            match self.try_receive() {
                Ok(number) => numbers.extend(number),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => {
                    tracing::debug!(%error, "cannot receive from the network devices");
                    break;
                }
            }
        }
        numbers
    }

    /// Reads one queued packet, and returns the number of its test. `None` if it is no test packet.
    fn try_receive(&self) -> io::Result<Option<usize>> {
        let mut frame = [0; READ_LEN];
        let (len, _) = rustix::net::recv(self.socket.get_ref(), &mut frame[..], RecvFlags::DONTWAIT)?;
        Ok(self.packet.find_number(&frame[..len]))
    }

    /// Returns the number of the test whose packet was readable. Cancel-safe.
    async fn next(&self) -> usize {
        loop {
            match self.socket.async_io(Interest::READABLE, |_| self.try_receive()).await {
                Ok(Some(number)) => return number,
                // Another packet has the same last word.
                Ok(None) => {}
                Err(error) => tracing::debug!(%error, "cannot receive from the network devices"),
            }
        }
    }
}

/// Returns the indexes of the existing devices inside the overlay, where packets are always unencrypted.
fn inner_devices(names: &Names) -> io::Result<Vec<u32>> {
    let mut indexes = Vec::new();
    for name in std::iter::once("lo").chain(routed_devices(names)) {
        match sys::device_index(name) {
            Ok(index) => indexes.push(index),
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NODEV) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(indexes)
}

/// Returns the number of the next test whose packet was readable. Without a watch, it never returns.
pub(super) async fn next(watch: Option<&WireWatch>) -> usize {
    match watch {
        Some(watch) => watch.next().await,
        None => std::future::pending().await,
    }
}
