//! Finds the firewall rule that drops a test packet or the reply to it.
//!
//! A temporary table marks both packets (`meta nftrace set 1`). The kernel then reports each nftables rule
//! that they match, whichever program has added it:
//!
//! ```text
//!   prerouting, output ──> the chains of all programs ──> left, delivered
//!   mark the packet        may translate or drop it       see it last, so it has passed
//! ```
//! Routes and iptables-legacy send no reports. A packet that they drop is marked, but never reaches the last
//! chains.
//!
//! The table belongs to a socket, so the kernel deletes it even if the agent is killed.

mod observer;

use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use netlink_sys::Socket;
use netlink_sys::protocols::NETLINK_NETFILTER;
use rustix::io::Errno;
use rustix::net::{RecvFlags, sockopt};
use weave_kernel::{Netlink, split};
use weave_nftables::{Batch, Table, TraceEvent};
use weave_proto::peer::trace::{FirewallReport, PacketContent};

use self::observer::Observer;

/// How long the firewalls are watched. In this time, the packet is sent at least twice.
const WATCH_TIME: Duration = Duration::from_secs(2);
/// Larger than one report.
const REPORT_BUFFER: usize = 8192;

/// Watches the firewalls for [`WATCH_TIME`]. Blocks the thread.
///
/// # Errors
/// Returns an error if the kernel refuses the table, or if reports were lost.
pub(super) fn watch(source: SocketAddr, content: PacketContent) -> io::Result<FirewallReport> {
    let mut observer = Observer::new(source, content);
    let reports = subscribe()?;
    let _table_owner = install(&observer.table())?;
    receive(&reports, &mut observer)?;
    Ok(observer.into_report())
}

/// Opens a socket that receives the kernel's reports about all traced packets.
fn subscribe() -> io::Result<Socket> {
    let mut reports = Socket::new(NETLINK_NETFILTER)?;
    reports.bind_auto()?;
    reports.add_membership(TraceEvent::GROUP)?;
    Ok(reports)
}

/// Creates a table, which lasts until the returned socket is closed.
fn install(table: &Table) -> io::Result<Netlink> {
    let owner = Netlink::open(NETLINK_NETFILTER)?;
    let mut batch = Batch::new();
    batch.create_owned_table(table);
    owner.transaction(&batch.finish())?;
    Ok(owner)
}

/// Passes the reports to the observer for [`WATCH_TIME`]. Then returns an error if any were lost.
fn receive(reports: &Socket, observer: &mut Observer) -> io::Result<()> {
    let end = Instant::now() + WATCH_TIME;
    let mut buffer = [0; REPORT_BUFFER];
    let mut is_complete = true;
    loop {
        let left = end.saturating_duration_since(Instant::now());
        if left.is_zero() {
            break;
        }
        sockopt::set_socket_timeout(reports, sockopt::Timeout::Recv, Some(left))?;
        match rustix::net::recv(reports, &mut buffer[..], RecvFlags::empty()) {
            Ok((length, _)) => split(&buffer[..length], &mut |header, payload| {
                if let Some(event) = TraceEvent::decode(header.kind, payload) {
                    observer.handle_event(event);
                }
            }),
            // The timeout or a signal has ended the wait.
            Err(Errno::AGAIN | Errno::INTR) => {}
            // The socket's queue has overflowed.
            Err(Errno::NOBUFS) => is_complete = false,
            Err(error) => return Err(error.into()),
        }
    }
    if !is_complete {
        return Err(io::Error::other("the kernel reports too many traced packets"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use weave_node::net::lab::{Host, lab};

    use super::*;

    #[test]
    #[ignore = "needs root: make test"]
    fn saved_table_loads_and_ends_with_nft() {
        let _lab = lab();
        let (host, booting) = (Host::new(), Host::new());
        for source in ["10.32.0.2:4000", "[fd77::2]:4000"] {
            for content in [PacketContent::Ping, PacketContent::Tcp(80)] {
                let table = Observer::new(source.parse().unwrap(), content).table();
                let _owner = host.inside(|| install(&table)).unwrap();
                let saved = host.run("nft list ruleset");
                assert!(saved.contains("nftrace"), "{saved}");
                booting.shell(&format!("nft -f - <<'end'\n{saved}\nend"));
                assert_eq!(booting.run("nft list tables"), "");
            }
        }
    }
}
