//! Sends and receives probes over VXLAN. They are Ethernet frames on a packet socket, because the route to a
//! peer may lead to another device.
//!
//! A probe has an EtherType that no protocol uses, and the MAC address that leads to a peer's VXLAN device
//! ([`probe_mac`]). So it is encapsulated like all VXLAN packets to that peer. The peer's agent receives it
//! on its own `weave-vx` and answers. Only the firewall rules for UDP 6784 apply to it, so it tests exactly
//! those. Probes of the NIC's offloads have the same MAC address, but travel [in TCP](weave_probes::tcp).
//!
//! The device derives the outer source port from the kernel's flow hash. Of a frame that is not IP, this hash
//! covers only the protocol that the sender has named. So probes have one port, unless they name another
//! protocol to [vary it](VxlanProber::send_from_any_port).
//!
//! Probes over VXLAN are not authenticated. However, they can only come from addresses that may send VXLAN
//! packets, and a reply must contain the nonce of the request. Paths that require encryption are not probed
//! here.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::ops::Range;
use std::os::fd::{AsFd as _, OwnedFd};
use std::time::{Duration, Instant};

use tokio::io::unix::AsyncFd;
use weave_kernel::names::{VXLAN, VXLAN_ID, VXLAN6, probe_mac};
use weave_kernel::sys;
use weave_probes::frame::{self, PROBE_ETHERTYPE, READ_LEN, ReceivedProbe};
use weave_probes::packet::{PROBE_LEN, Padding, ProbePacket};
use weave_proto::PeerName;
use weave_sleeve::vnet::VNET_LEN;

/// How long the device may be missing before that is an error. `weave_node` creates it when it learns of the
/// first peer, at the same time as the driver. That takes some hundred milliseconds on a busy node.
pub(super) const CREATION_TIMEOUT: Duration = Duration::from_secs(3);
/// Replaces [`CREATION_TIMEOUT`] in a large mesh. After an error, the node would link with all peers, and
/// become still busier.
pub(super) const LARGE_CREATION_TIMEOUT: Duration = Duration::from_secs(30);

/// A VXLAN header (RFC 7348): the flag that the VNI is valid, and the VNI, each followed by reserved bits.
const VXLAN_FLAGS: [u8; 4] = [0x08, 0, 0, 0];
const VXLAN_VNI: [u8; 4] = (VXLAN_ID << u8::BITS).to_be_bytes();

/// EtherTypes that the kernel does not parse. They are so many that their hashes cover all source ports evenly.
const UNKNOWN_PROTOCOLS: Range<u16> = 0xa000..0xb000;

/// The probers of the two VXLAN devices, by the family of the underlay.
pub(super) struct VxlanProbers {
    pub(super) ipv4: VxlanProber,
    pub(super) ipv6: VxlanProber,
}

impl VxlanProbers {
    pub(super) const fn new(own: PeerName) -> Self {
        Self { ipv4: VxlanProber::new(VXLAN, own), ipv6: VxlanProber::new(VXLAN6, own) }
    }

    /// Returns the prober of the device that reaches an underlay address.
    pub(super) const fn towards(&mut self, underlay: IpAddr) -> &mut VxlanProber {
        if underlay.is_ipv4() { &mut self.ipv4 } else { &mut self.ipv6 }
    }
}

/// Whether probes can be sent on a VXLAN device.
#[derive(Debug, Default, PartialEq)]
pub(super) enum DeviceState {
    /// No peer needs the device, or it is being created. Nothing is reported.
    #[default]
    Unknown,
    Ready,
    /// With the error, for the operator.
    Failed(String),
}

/// Sends and receives probes on one VXLAN device.
pub(super) struct VxlanProber {
    device: &'static str,
    own: PeerName,
    bound: Option<BoundSocket>,
    /// When a peer first needed the device.
    needed_since: Option<Instant>,
    /// The further probes of the last frame.
    received: VecDeque<ReceivedProbe>,
    last_size_probes: BTreeMap<PeerName, SizeProbe>,
}

/// A probe of [`VxlanProber::send_unfragmented`].
struct SizeProbe {
    nonce: u64,
    source_port: u16,
    is_answered: bool,
}

/// A packet socket, bound to the device with this interface index.
struct BoundSocket {
    index: u32,
    socket: AsyncFd<OwnedFd>,
}

impl VxlanProber {
    pub(super) const fn new(device: &'static str, own: PeerName) -> Self {
        Self {
            device,
            own,
            bound: None,
            needed_since: None,
            received: VecDeque::new(),
            last_size_probes: BTreeMap::new(),
        }
    }

    /// Opens the socket if needed. A missing device is no failure until it has been needed for
    /// `creation_timeout`. An early failure would move the packets of a new node to an encrypted method,
    /// which is slower and works only while the agent runs.
    pub(super) fn try_open(&mut self, creation_timeout: Duration, now: Instant) -> DeviceState {
        let needed_since = *self.needed_since.get_or_insert(now);
        let awaits_creation = now < needed_since + creation_timeout;
        match self.open_socket() {
            Ok(()) => DeviceState::Ready,
            Err(error) if awaits_creation && error.raw_os_error() == Some(libc::ENODEV) => {
                DeviceState::Unknown
            }
            Err(error) => DeviceState::Failed(error.to_string()),
        }
    }

    /// Opens the socket, or opens it again if the device was replaced. Needs a tokio runtime.
    ///
    /// # Errors
    /// Returns an error if the device does not exist or CAP_NET_RAW is missing.
    fn open_socket(&mut self) -> io::Result<()> {
        let index = sys::device_index(self.device)?;
        if self.bound.as_ref().is_some_and(|bound| bound.index == index) {
            return Ok(());
        }

        // The socket of a replaced device is useless, also if no new one can be opened.
        self.bound = None;
        let socket = sys::packet_socket_for_mac(index, probe_mac(self.own).0)?;
        self.bound = Some(BoundSocket { index, socket });
        Ok(())
    }

    /// Sends a probe packet to a peer, as the payload of one frame.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses the frame. `EMSGSIZE` means that it exceeds the device's MTU.
    pub(super) fn send(&mut self, to: PeerName, packet: ProbePacket, padding: Padding) -> io::Result<()> {
        self.send_frame(&frame::build(self.own, to, packet, padding), PROBE_ETHERTYPE)
    }

    /// Like [`Self::send`] without padding, but from a random one of the device's source ports. The frame is the
    /// same.
    pub(super) fn send_from_any_port(&mut self, to: PeerName, packet: ProbePacket) -> io::Result<()> {
        let Range { start, end } = UNKNOWN_PROTOCOLS;
        let protocol = start + u16::from_ne_bytes(weave_os::random::random_bytes()) % (end - start);
        self.send_frame(&frame::build(self.own, to, packet, Padding::None), protocol)
    }

    /// Like [`Self::send`] to an IPv4 `vtep`, but with the flag DF, because a probe that arrives in fragments
    /// proves no MTU.
    ///
    /// The device can set DF only for all packets. Those of pods must still pass until the MTU is known, and
    /// IPv6 needs 1280 bytes on any path. So this function writes the VXLAN header (RFC 7348) itself.
    ///
    /// The source port stays as long as it gets replies. With a new one each time, all probes of a test would now
    /// and then take a dead link of a bond, and the MTU would shrink.
    pub(super) fn send_unfragmented(
        &mut self,
        to: PeerName,
        vtep: SocketAddr,
        packet: ProbePacket,
        padding: Padding,
    ) -> io::Result<()> {
        let answered = self.last_size_probes.remove(&to).filter(|probe| probe.is_answered);
        let bind = |port| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, port));
        // Another program may have taken the port.
        let socket = bind(answered.map_or(0, |probe| probe.source_port)).or_else(|_| bind(0))?;
        // This datagram bypasses the VXLAN device, so the kernel does not apply that device's MTU.
        if padding.total_len() > sys::device_mtu(socket.as_fd(), self.device)? as usize {
            return Err(rustix::io::Errno::MSGSIZE.into());
        }
        sys::set_option(socket.as_fd(), libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, libc::IP_PMTUDISC_DO)?;

        let frame = frame::build(self.own, to, packet, padding);
        let datagram = [&VXLAN_FLAGS[..], &VXLAN_VNI, &frame[VNET_LEN..]].concat();
        socket.send_to(&datagram, vtep)?;
        let source_port = socket.local_addr()?.port();
        self.last_size_probes.insert(to, SizeProbe { nonce: packet.nonce, source_port, is_answered: false });
        Ok(())
    }

    /// Notes a reply, which may be that to the last probe of [`Self::send_unfragmented`].
    pub(super) fn handle_reply(&mut self, from: PeerName, nonce: u64) {
        if let Some(probe) = self.last_size_probes.get_mut(&from) {
            probe.is_answered |= probe.nonce == nonce;
        }
    }

    pub(super) fn retain_peers(&mut self, is_known: impl Fn(PeerName) -> bool) {
        self.last_size_probes.retain(|&peer, _| is_known(peer));
    }

    /// Sends probes as one TCP packet, whose checksums and segments the NIC computes if it can.
    pub(super) fn send_in_tcp(&mut self, to: PeerName, probes: &[[u8; PROBE_LEN]]) -> io::Result<()> {
        // With one port, a single broken link among several (ECMP) would look like a faulty NIC. Port 0 is
        // reserved.
        let port = u16::from_ne_bytes(weave_os::random::random_bytes()).max(1);
        self.send_frame(&frame::build_in_tcp(self.own, to, probes, port)?, libc::ETH_P_IP as u16)
    }

    fn send_frame(&mut self, frame: &[u8], protocol: u16) -> io::Result<()> {
        if self.bound.is_none() {
            self.open_socket()?;
        }
        let Some(bound) = &self.bound else { return Err(io::ErrorKind::NotConnected.into()) };

        let sent = sys::send_frame_as(bound.socket.as_fd(), bound.index, protocol, frame);
        if let Err(error) = &sent
            && matches!(error.raw_os_error(), Some(libc::ENXIO | libc::ENETDOWN | libc::ENODEV))
        {
            // The device is down or was replaced.
            self.bound = None;
        }
        sent
    }

    /// Waits for a probe packet for this node. Does not return while the socket is closed. Cancel-safe.
    pub(super) async fn recv(&mut self) -> ReceivedProbe {
        loop {
            if let Some(probe) = self.received.pop_front() {
                return probe;
            }
            let Some(bound) = &self.bound else { return std::future::pending().await };
            let received = bound.socket.async_io(tokio::io::Interest::READABLE, |socket| {
                let mut frame = [0; READ_LEN];
                let (len, _) = rustix::net::recv(socket, &mut frame[..], rustix::net::RecvFlags::DONTWAIT)?;
                Ok(frame::parse(self.own, &frame[..len.min(READ_LEN)]))
            });
            match received.await {
                Ok(Some(probes)) => self.received = probes.into(),
                Ok(None) => {}
                Err(error) => {
                    // Usually the device is down or was removed. The next probe opens the socket again.
                    tracing::debug!(device = self.device, %error, "cannot receive VXLAN probes");
                    self.bound = None;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_device_is_an_error_only_after_its_creation_time() {
        let mut prober = VxlanProber::new("weave-missing", PeerName::from_bits([2, 0, 0, 0, 0, 1]));
        let start = Instant::now();
        let mut state_after = |timeout, elapsed| prober.try_open(timeout, start + elapsed);
        assert_eq!(state_after(CREATION_TIMEOUT, Duration::ZERO), DeviceState::Unknown);
        assert_eq!(state_after(CREATION_TIMEOUT, CREATION_TIMEOUT / 2), DeviceState::Unknown);
        assert!(matches!(state_after(CREATION_TIMEOUT, CREATION_TIMEOUT), DeviceState::Failed(_)));
        assert_eq!(state_after(LARGE_CREATION_TIMEOUT, CREATION_TIMEOUT), DeviceState::Unknown);
        assert!(matches!(
            state_after(LARGE_CREATION_TIMEOUT, LARGE_CREATION_TIMEOUT),
            DeviceState::Failed(_)
        ));
    }
}
