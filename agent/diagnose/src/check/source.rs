//! This node's end of the paths that `weave check` tests, and the pings that it sends from there.

use std::io;
use std::net::Ipv4Addr;

use weave_proto::Ipv6Range;
use weave_proto::ipv6::IPV6_MIN_MTU;

use super::loss::{LARGE_PINGS, LossSample, MAX_LARGE_SIZE, PathLoss, SMALL_PINGS, SeriesPlan};
use super::outcome::Pings;
use super::ping::{self, Pinger, TestPacket};

/// What all tests of a check have in common.
#[derive(Debug)]
pub(super) struct Source {
    pub(super) address: Ipv4Addr,
    /// The largest packet that a pod of this node can send, in bytes. `None` while that is unknown.
    pub(super) mtu: Option<u32>,
    pub(super) packet: TestPacket,
    pub(super) ipv6: Option<Ipv6Range>,
    /// Where peers send the packets that test this node's firewall.
    pub(super) unused_address: Option<Ipv4Addr>,
}

impl Source {
    /// Returns the largest size of packets that this node is known to send. While its MTU is unknown, the
    /// loss of a large packet would prove no fault, so this is the size of a small one.
    pub(super) fn largest_safe_size(&self) -> u32 {
        self.mtu.unwrap_or(ping::SMALL)
    }

    /// Sends a series of small pings, and if any is answered, pings of `size` bytes. `number` identifies
    /// the test in all of them.
    async fn ping(
        &self,
        pinger: &Pinger,
        small: SeriesPlan,
        number: usize,
        size: u32,
    ) -> (Pings, LossSample) {
        let sample = pinger.measure_loss(&self.packet, number, small).await;
        let pings = if sample.pings == 0 {
            Pings::AllLost
        } else if pinger.loses_large_packets(&self.packet, number, size).await {
            Pings::LargeLost
        } else {
            Pings::Answered
        };
        (pings, sample)
    }

    /// Pings another node by IPv4. Also returns the results of the first series.
    pub(super) async fn ping_ipv4(
        &self,
        to: Ipv4Addr,
        number: usize,
        size: u32,
    ) -> io::Result<(Pings, PathLoss)> {
        let pinger = Pinger::open(self.address, to)?;
        let (pings, small) = self.ping(&pinger, SMALL_PINGS.first(ping::SMALL), number, size).await;
        let large_size = size.min(MAX_LARGE_SIZE);
        let large = if pings == Pings::Answered && large_size > ping::SMALL {
            pinger.measure_loss(&self.packet, number, LARGE_PINGS.first(large_size)).await
        } else {
            LossSample::default()
        };
        Ok((pings, PathLoss { small, large, large_size }))
    }

    /// Sends a second series of each size that has lost a ping, and replaces its sample.
    pub(super) async fn measure_loss_again(&self, to: Ipv4Addr, number: usize, loss: &mut PathLoss) {
        (loss.small, loss.large) = tokio::join!(
            self.second_series(to, number, SMALL_PINGS.second(ping::SMALL), loss.small),
            self.second_series(to, number, LARGE_PINGS.second(loss.large_size), loss.large)
        );
    }

    /// Returns the sample that replaces `first`.
    async fn second_series(
        &self,
        to: Ipv4Addr,
        number: usize,
        plan: SeriesPlan,
        first: LossSample,
    ) -> LossSample {
        if first.lost == 0 {
            return first;
        }
        let pinger = match Pinger::open(self.address, to) {
            Ok(pinger) => pinger,
            Err(error) => {
                tracing::debug!(%error, %to, "cannot measure the loss again");
                return first;
            }
        };
        let second = pinger.measure_loss(&self.packet, number, plan).await;
        // Without any reply, the first series is the only evidence.
        if second.pings > 0 { second } else { first }
    }

    /// Pings the IPv6 address that corresponds to `to`, and describes a failure for the operator. The text
    /// applies only if the IPv4 pings are answered.
    ///
    /// Returns `None` if there is nothing to report: all pings are answered, or either end has no IPv6
    /// address.
    pub(super) async fn ping_ipv6_for_loss(&self, to: Ipv4Addr, number: usize, size: u32) -> Option<String> {
        let range = self.ipv6?;
        // Every IPv6 link must carry packets of this size (RFC 8200, section 5).
        let size = size.max(IPV6_MIN_MTU);
        let from = range.address(self.address)?;
        let to = range.address(to)?;
        let pinger = match Pinger::open(from, to) {
            Ok(pinger) => pinger,
            Err(error) => return Some(format!("cannot send: {error}")),
        };
        // Both families take the same tunnel, so the IPv4 pings measure its loss.
        let single = SeriesPlan { count: 1, ..SMALL_PINGS.first(ping::SMALL) };
        match self.ping(&pinger, single, number, size).await.0 {
            Pings::Answered => None,
            Pings::LargeLost => Some(format!("packets of {size} bytes are lost, smaller ones arrive")),
            Pings::AllLost => Some(format!("no reply in {range}, although IPv4 works")),
        }
    }
}
