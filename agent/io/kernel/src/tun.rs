//! Opens the TUN device `weave-tun`, and reads and writes its packets.
//!
//! Packets have a virtio header (`IFF_VNET_HDR`). So the kernel can pass GSO packets of up to 64 KiB, and leave
//! checksums to the agent. Each [`Queue`] is one file. The kernel distributes flows over the queues and keeps a flow on
//! its queue, unless a program chooses the queues ([`Steering`]).
//!
//! The device is persistent: only `weave reset` removes it. If it disappeared when the agent stops, its routes would
//! disappear, too. Packets for peers would then leave unencrypted by the default route.
//!
//! The crate tun-tap cannot set these flags (docs/adr/0004-a-tun-module-instead-of-tun-tap.md).

use std::fs::OpenOptions;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::sync::{Arc, Mutex};

use weave_os::sync::lock;

use super::sys;

/// The kernel may pass packets without checksums.
const TUN_F_CSUM: u32 = libc::TUN_F_CSUM;
/// The kernel may pass GSO packets of TCP over IPv4.
const TUN_F_TSO4: u32 = libc::TUN_F_TSO4;
/// The kernel may pass GSO packets of TCP over IPv6.
const TUN_F_TSO6: u32 = libc::TUN_F_TSO6;
/// The kernel may pass GSO packets of UDP over IPv4 (Linux 6.2).
const TUN_F_USO4: u32 = libc::TUN_F_USO4;
/// The kernel may pass GSO packets of UDP over IPv6 (Linux 6.2).
const TUN_F_USO6: u32 = libc::TUN_F_USO6;

const NO_OFFLOADS: u32 = 0;
const TCP_OFFLOADS: u32 = TUN_F_CSUM | TUN_F_TSO4 | TUN_F_TSO6;
const UDP_OFFLOADS: u32 = TUN_F_USO4 | TUN_F_USO6;

/// An error while the device is opened.
#[derive(Debug, thiserror::Error)]
pub enum TunError {
    /// `/dev/net/tun` is missing, or the agent may not open it.
    #[error("open /dev/net/tun: {0} ({remedy})", remedy = remedy(.0))]
    Open(#[source] io::Error),
    /// The device exists with another type, or the agent may not create it.
    #[error("attach to device {name}: {source}")]
    Attach {
        /// The device.
        name: String,
        /// The kernel's error.
        source: io::Error,
    },
    /// The kernel does not support or allow persistent devices.
    #[error("make device {name} persistent: {source}")]
    Persist {
        /// The device.
        name: String,
        /// The kernel's error.
        source: io::Error,
    },
}

/// An optional setting that the kernel has refused. The device works without it.
#[derive(Debug, thiserror::Error)]
pub enum RefusedSetting {
    /// The kernel then segments packets and computes their checksums itself.
    #[error("set offloads: {0}")]
    Offloads(#[source] io::Error),
    /// If an earlier process has attached a program, that still chooses the queues.
    #[error("remove the steering program: {0}")]
    SteeringRemoval(#[source] io::Error),
}

/// Returns what the operator can do if the device cannot be opened.
fn remedy(error: &io::Error) -> &'static str {
    if error.kind() == io::ErrorKind::PermissionDenied {
        "allow this container or unit to open the device; runc 1.2.0 to 1.2.3 and crun 1.5 to 1.19 forbid it to all containers"
    } else {
        "run `modprobe tun` on the node; a container needs the node's /dev/net"
    }
}

/// The device, with all its queues.
#[derive(Debug)]
pub struct Tun {
    /// One file per queue.
    pub queues: Vec<Queue>,
    /// The optional settings that failed in [`Tun::open`], for the caller's log.
    pub refused: Vec<RefusedSetting>,
}

/// One queue of the device. Reads and writes never block.
#[derive(Debug)]
pub struct Queue {
    file: OwnedFd,
}

/// A handle by which another thread gives the device a program that chooses the queue for each packet.
#[derive(Debug, Clone)]
pub struct Steering {
    state: Arc<Mutex<SteeringState>>,
    /// The number of the device's queues, at least 2.
    pub queues: u8,
}

#[derive(Debug)]
enum SteeringState {
    /// A queue of the device, which has no program yet.
    Waiting(OwnedFd),
    /// The device's program. A device that replaces this one needs it, too.
    Attached(OwnedFd),
}

impl Steering {
    /// Gives the device a socket filter that returns the queue of each packet. Does nothing if it has one.
    pub fn attach(&self, program: BorrowedFd<'_>) -> io::Result<()> {
        let mut state = lock(&self.state);
        if let SteeringState::Waiting(queue) = &*state {
            match sys::tun_set_steering(queue.as_fd(), Some(program)) {
                // The device has just been deleted. `move_to` gives the program to its replacement.
                Err(error) if error.raw_os_error() == Some(libc::EBADFD) => {}
                result => result?,
            }
            *state = SteeringState::Attached(program.try_clone_to_owned()?);
        }
        Ok(())
    }

    /// Moves this handle, its clones and its program to the device that replaces a deleted one.
    pub fn move_to(&self, tun: &Tun) -> io::Result<()> {
        let new = tun.queues.first().ok_or(io::ErrorKind::NotFound)?;
        match &mut *lock(&self.state) {
            SteeringState::Waiting(queue) => *queue = new.file.try_clone()?,
            SteeringState::Attached(program) => {
                sys::tun_set_steering(new.as_fd(), Some(OwnedFd::as_fd(program)))?
            }
        }
        Ok(())
    }
}

impl Tun {
    /// Returns the handle for a program that chooses the queues. `None` unless there are 2 to 255 queues.
    pub fn steering(&self) -> io::Result<Option<Steering>> {
        let Ok(queues @ 2..) = u8::try_from(self.queues.len()) else { return Ok(None) };
        // The program belongs to the device, so any queue can attach it.
        let state = SteeringState::Waiting(self.queues[1].file.try_clone()?);
        Ok(Some(Steering { state: Arc::new(Mutex::new(state)), queues }))
    }

    /// Creates the device, or attaches to it if it exists. Opens at least one queue.
    ///
    /// # Errors
    /// Returns an error if the TUN driver or the permission is missing, or if another type of device has the name.
    pub fn open(name: &str, queues: u8) -> Result<Self, TunError> {
        let first = attach(name)?;
        let others = (1..queues).map(|_| attach(name)).collect::<Result<Vec<_>, _>>()?;

        // These settings belong to the device, so one queue makes them for all.
        sys::tun_set_persistent(first.as_fd(), true)
            .map_err(|source| TunError::Persist { name: name.to_owned(), source })?;
        let mut refused = Vec::new();
        if let Err(error) = first.enable_offloads() {
            refused.push(RefusedSetting::Offloads(error));
        }
        // The program of an earlier process may expect other queues.
        if let Err(error) = sys::tun_set_steering(first.as_fd(), None) {
            refused.push(RefusedSetting::SteeringRemoval(error));
        }
        Ok(Self { queues: [first].into_iter().chain(others).collect(), refused })
    }
}

/// Opens `/dev/net/tun`, which alone creates no device.
///
/// # Errors
/// Returns an error if the file is missing, or if this process may not open it.
pub fn open_clone_device() -> Result<std::fs::File, TunError> {
    OpenOptions::new()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open("/dev/net/tun")
        .map_err(TunError::Open)
}

fn attach(name: &str) -> Result<Queue, TunError> {
    let flags = libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR | libc::IFF_MULTI_QUEUE;
    let file = open_clone_device()?;
    sys::tun_attach(file.as_fd(), name, flags)
        .map_err(|source| TunError::Attach { name: name.to_owned(), source })?;
    Ok(Queue { file: file.into() })
}

impl Queue {
    /// Sets the largest set of offloads that the kernel accepts for packets that are read. That replaces the
    /// offloads of an earlier process. Writing GSO packets needs none.
    ///
    /// Fails if the kernel refuses even those for TCP. Kernels before 6.2 always refuse those for UDP.
    fn enable_offloads(&self) -> io::Result<()> {
        if sys::tun_set_offload(self.as_fd(), TCP_OFFLOADS | UDP_OFFLOADS).is_ok() {
            return Ok(());
        }
        let Err(refusal) = sys::tun_set_offload(self.as_fd(), TCP_OFFLOADS) else { return Ok(()) };
        match sys::tun_set_offload(self.as_fd(), NO_OFFLOADS) {
            Ok(()) => Err(refusal),
            Err(error) => Err(io::Error::new(refusal.kind(), format!("{refusal}; turn them off: {error}"))),
        }
    }

    /// Reads one packet with its virtio header.
    ///
    /// # Errors
    /// Returns `WouldBlock` if there is no packet, and other errors if the device fails.
    #[inline]
    pub fn read(&self, buffer: &mut [u8]) -> io::Result<usize> {
        rustix::io::read(&self.file, buffer).map_err(io::Error::from)
    }

    /// Writes one packet with its virtio header.
    ///
    /// # Errors
    /// Returns `EINVAL` if the kernel does not support the type of GSO packet, and `EIO` while the device is down.
    #[inline]
    pub fn write(&self, frame: &[u8]) -> io::Result<()> {
        rustix::io::write(&self.file, frame).map(|_| ()).map_err(io::Error::from)
    }

    /// Writes one packet whose virtio header is in another buffer.
    ///
    /// # Errors
    /// As [`Queue::write`].
    pub fn write_parts(&self, vnet: &[u8], packet: &[u8]) -> io::Result<()> {
        let parts = [io::IoSlice::new(vnet), io::IoSlice::new(packet)];
        rustix::io::writev(&self.file, &parts).map(|_| ()).map_err(io::Error::from)
    }
}

impl AsFd for Queue {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}
