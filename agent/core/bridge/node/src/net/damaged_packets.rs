//! Counts VXLAN packets that the kernel has dropped because of a wrong UDP checksum.
//!
//! Some network cards, real and virtual ones, compute wrong checksums for TCP inside of VXLAN. Then pings
//! between pods arrive, but connections are not established. The kernel passes intact packets to the VXLAN
//! device at once, so the drops of its UDP socket approximate the damaged packets.
//!
//! These drops also include packets without a VNI, and those that an IPsec policy forbids. Both are rare,
//! because the agent's firewall accepts only packets of peers.

use weave_kernel::KernelError;

use super::error::NetError;
use super::proc_net;

/// The tables of UDP sockets, with their drops in the last column.
const SOCKET_TABLES: [&str; 2] = ["udp", "udp6"];

/// Returns the number of dropped packets. It starts again at 0 if the VXLAN device is replaced.
///
/// # Errors
/// Returns an error if a table of sockets exists but cannot be read.
pub fn count(vxlan_port: u16) -> Result<u64, NetError> {
    let mut total = 0;
    for name in SOCKET_TABLES {
        let table =
            proc_net::read(name).map_err(|error| KernelError::Observe { what: "UDP sockets", error })?;
        // A kernel without IPv6 lacks the second table.
        if let Some(table) = table {
            total += drops(&table, vxlan_port);
        }
    }
    Ok(total)
}

fn drops(table: &str, vxlan_port: u16) -> u64 {
    let port = format!(":{vxlan_port:04X}");
    let mut total = 0;
    for line in table.lines() {
        let mut fields = line.split_whitespace();
        let Some(local_address) = fields.nth(1) else { continue };
        let Some(drops) = fields.next_back() else { continue };
        if local_address.ends_with(&port) {
            match drops.parse::<u64>() {
                Ok(count) => total += count,
                Err(error) => tracing::debug!(%error, line, "cannot read the drops of the VXLAN socket"),
            }
        }
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_drops_of_the_vxlan_socket_count() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode ref pointer drops\n \
                     7176: 00000000:1A80 00000000:0000 07 00000000:00000000 00:00000000 00000000     0        0 239 2 00000000ea2565ed 12     \n \
                     7177: 00000000:1A81 00000000:1A80 07 00000000:00000000 00:00000000 00000000     0        0 240 2 0000000000e2b8ce 5\n";
        assert_eq!(drops(table, 6784), 12);
    }
}
