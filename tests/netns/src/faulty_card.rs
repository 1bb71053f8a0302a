//! Imitates a network card that computes no checksum for packets inside of VXLAN, although it promises to.
//!
//! ```text
//!   node: eth0 ══ p1 ── FaultyCard ── card0 ══ card1 ── the underlay's bridge
//! ```
//! `══` are veth pairs, which promise to compute checksums and leave them open. A packet socket shows such frames as they
//! are. This module completes the checksums that the card gets right. After `ethtool -K eth0 tx off`, the kernel has
//! computed all of them before.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::Result;

use crate::host::{Host, UPLINK};
use crate::lab::{BRIDGE, Lab};
use crate::raw_link::RawLink;

/// Longer than any frame of a link with an MTU of 1500 bytes.
const MAX_FRAME: usize = 2048;
/// How often a thread looks whether it should end.
const STOP_INTERVAL: Duration = Duration::from_millis(100);
/// Position of the IPv4 header in a frame without VLAN tag.
const IP: usize = 14;
/// Position of the UDP header behind an IPv4 header without options.
const UDP: usize = IP + 20;
/// Position of the IPv4 header inside of VXLAN: behind 8 bytes each of UDP and VXLAN, and the inner Ethernet header.
const INNER_IP: usize = UDP + 8 + 8 + 14;
const VXLAN_PORT: [u8; 2] = 6784_u16.to_be_bytes();
const TCP_PROTOCOL: u8 = 6;
const UDP_PROTOCOL: u8 = 17;

/// Which checksums of TCP and UDP inside of VXLAN the card leaves wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WrongChecksums {
    /// Only the pod that receives the packet notices that.
    Inner,
    /// The receiving node drops and counts the packet.
    InnerAndOuter,
}

/// The card between a node and the underlay. It stops when dropped.
#[derive(Debug)]
pub struct FaultyCard {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Result<()>>>,
}

impl FaultyCard {
    /// Puts the card between a node and the underlay.
    pub fn insert(lab: &Lab, host: &Host, wrong: WrongChecksums) -> Result<Self> {
        let port = format!("p{}", host.address().octets()[3]);
        let (node, underlay) = (host.ns()?, lab.underlay());
        node.run(&format!("ethtool -K {UPLINK} tso off gso off tx-udp-segmentation off"))?;
        underlay.ip_batch(&format!(
            "link set {port} nomaster\nlink add card0 type veth peer name card1\n\
             link set card0 up\nlink set card1 master {BRIDGE} up\n"
        ))?;
        underlay.wait_for_links()?;
        let mac = node.mac(UPLINK)?;
        let stop = Arc::new(AtomicBool::new(false));
        let forward = |from: &str, to: &str, is_sending: bool| -> Result<_> {
            let (source, target) = (RawLink::listen(underlay, from)?, RawLink::open(underlay, to)?);
            let stop = Arc::clone(&stop);
            Ok(std::thread::spawn(move || {
                forward(&source, &target, &stop, wrong, |frame| (frame[6..12] == mac) == is_sending)
            }))
        };
        let threads = vec![forward(&port, "card0", true)?, forward("card0", &port, false)?];
        Ok(Self { stop, threads })
    }
}

impl Drop for FaultyCard {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

/// Forwards the frames of one direction. A packet socket receives both.
fn forward(
    source: &RawLink,
    target: &RawLink,
    stop: &AtomicBool,
    wrong: WrongChecksums,
    has_direction: impl Fn(&[u8]) -> bool,
) -> Result<()> {
    let mut buffer = [0; MAX_FRAME];
    while !stop.load(Ordering::Relaxed) {
        let length = source.receive(STOP_INTERVAL, &mut buffer)?.map_or(0, <[u8]>::len);
        let frame = &mut buffer[..length];
        if length > IP && has_direction(frame) {
            complete_checksum(frame, wrong);
            target.send(frame)?;
        }
    }
    Ok(())
}

/// Writes the checksum of a UDP packet, but never that of a packet inside of VXLAN.
fn complete_checksum(frame: &mut [u8], wrong: WrongChecksums) {
    let is_udp = frame.len() > UDP + 8 && frame[12..14] == [8, 0] && frame[IP + 9] == UDP_PROTOCOL;
    let has_inner_checksum = frame.len() > INNER_IP + 20
        && frame[UDP + 2..UDP + 4] == VXLAN_PORT
        && frame[INNER_IP - 2..INNER_IP] == [8, 0]
        && [TCP_PROTOCOL, UDP_PROTOCOL].contains(&frame[INNER_IP + 9]);
    if !is_udp || (has_inner_checksum && wrong == WrongChecksums::InnerAndOuter) {
        return;
    }
    frame[UDP + 6..UDP + 8].fill(0);
    let end = (UDP + usize::from(u16::from_be_bytes([frame[UDP + 4], frame[UDP + 5]]))).min(frame.len());
    let words = frame[IP + 12..end].chunks(2);
    let sum: u32 =
        words.map(|word| u32::from(word[0]) << 8 | word.get(1).map_or(0, |&byte| u32::from(byte))).sum();
    let mut sum = sum + u32::from(UDP_PROTOCOL) + u32::try_from(end - UDP).unwrap_or_default();
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    // 0 means "no checksum" (RFC 768).
    let checksum = match !u16::try_from(sum).unwrap_or_default() {
        0 => u16::MAX,
        checksum => checksum,
    };
    frame[UDP + 6..UDP + 8].copy_from_slice(&checksum.to_be_bytes());
}
