//! Keeps the compiled network policies in the kernel: the table `inet weave_policy`. With multicast, a
//! table of the same name in the family `bridge` belongs to it.
//!
//! [`nftables`] describes the table. A change of the policies becomes one transaction with only the
//! differences. So packets meet either the old policies or the new ones.
//!
//! A change applies to new connections. The module `cut` stops the existing ones that it forbids.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use netlink_sys::protocols::NETLINK_NETFILTER;
use tokio::task::block_in_place;
use tokio::time::sleep;
use weave_kernel::Netlink;
use weave_kernel::nftables::{Drift, drift_by_set, elements, has_table};
use weave_nftables::{Batch, Element, IpFamily, TableFamily, address_from};
use weave_policy::{Compiler, Connection, Direction, Opening, Protocol, Ruleset, nftables};
use weave_proto::{Ipv6Range, Names};
use weave_reporting::notes::{Notes, ProblemKind};

use weave_node::firewall::elements::POLICY_TABLE;
use weave_node::net::{FirewallWatch, PolicyNeed};

#[cfg(test)]
mod tests;

/// The least time between two removals of an unwanted table, so that a program that keeps creating it costs little.
const REMOVAL_INTERVAL: Duration = Duration::from_millis(500);

/// The table in the kernel.
#[derive(Debug)]
pub struct PolicyTable {
    netfilter: Netlink,
    /// Keeps the pods cut off after a flush, until the table is back.
    need: PolicyNeed,
    /// The table's content after the last change, plus any openings that the kernel has refused: see
    /// [`Self::add_openings`]. `None` if unknown.
    applied: Option<Ruleset>,
    /// Whether [`Self::apply`] has overwritten a change by another program, which [`Self::restore`] has yet to report.
    has_overwritten_change: bool,
}

/// What was needed to make the kernel's table equal to a ruleset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TableUpdate {
    /// Nothing was written.
    Unchanged,
    /// The table was changed or replaced.
    Written,
}

/// How a new IPv6 range of pods relates to the one for which the kernel's table was made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ipv6Transition {
    /// The table has the same range, or none.
    Seamless,
    /// The table has another range. The next rules drop the packets of that old range.
    ReplacesRange,
}

/// Packets that policies have dropped recently.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Denial {
    /// Whether the sender's or the receiver's policies denied them.
    pub direction: Direction,
    /// The sender's address.
    pub source: IpAddr,
    /// The receiver's address.
    pub destination: IpAddr,
    /// The protocol.
    pub protocol: Protocol,
    /// The destination port. 0 if the protocol has no ports.
    pub port: u16,
    /// The number of packets. It restarts at 0 after some minutes without a packet.
    pub packets: u64,
}

impl Denial {
    /// Returns the denied connection, with what the compiler knows about its ends.
    pub(super) fn connection<'a>(&self, compiler: &'a Compiler) -> Connection<'a> {
        Connection {
            source: compiler.endpoint(self.source),
            destination: compiler.endpoint(self.destination),
            protocol: self.protocol,
            port: self.port,
        }
    }
}

impl PolicyTable {
    /// Prepares changes in the network namespace of the calling thread. Changes nothing. The pods need the table until
    /// [`Self::remove`].
    ///
    /// # Errors
    /// Returns an error if the netlink socket cannot be opened.
    pub fn open(need: PolicyNeed) -> io::Result<Self> {
        need.set(true);
        Ok(Self {
            netfilter: Netlink::open(NETLINK_NETFILTER)?,
            need,
            applied: None,
            has_overwritten_change: false,
        })
    }

    /// Makes the kernel enforce a ruleset, in one transaction. The first call changes nothing if the kernel
    /// already has it.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses. Then the old rules stay in force.
    pub fn apply(&mut self, desired: &Ruleset) -> io::Result<TableUpdate> {
        if self.applied.as_ref() == Some(desired) {
            return Ok(TableUpdate::Unchanged);
        }
        let Some(applied) = &self.applied else { return self.adopt_or_replace(desired) };
        if let Some(transaction) = nftables::difference(applied, desired) {
            match self.send_changes(&transaction) {
                Ok(()) => {
                    self.applied = Some(desired.clone());
                    return Ok(TableUpdate::Written);
                }
                Err(error) => tracing::warn!(%error, "replacing the policy table after a failed change"),
            }
        }
        // The new table leaves no trace of what another program has done to the old one.
        self.has_overwritten_change |= matches!(self.is_in_kernel(applied), Ok(false));
        self.replace(desired)?;
        Ok(TableUpdate::Written)
    }

    /// Compares the kernel's tables with `desired`, and replaces them if they differ.
    fn adopt_or_replace(&mut self, desired: &Ruleset) -> io::Result<TableUpdate> {
        if self.is_in_kernel(desired)? {
            self.applied = Some(desired.clone());
            return Ok(TableUpdate::Unchanged);
        }
        self.replace(desired)?;
        Ok(TableUpdate::Written)
    }

    /// Returns the table's content, plus any openings that the kernel has refused. `None` if it is unknown.
    pub(super) const fn applied(&self) -> Option<&Ruleset> {
        self.applied.as_ref()
    }

    /// Adds [`Opening`]s, which let pods connect to addresses that they have resolved. `ipv6` is the pods'
    /// range. This is much cheaper than [`Self::apply`].
    ///
    /// If the kernel refuses, they count as the table's content anyway, so that [`Self::restore`] adds them.
    /// The engine calls that periodically. The delay is safe because openings only allow connections. If
    /// [`Self::apply`] fails to delete a missing opening meanwhile, it replaces the whole table.
    pub(super) fn add_openings(
        &mut self,
        mut openings: BTreeSet<Opening>,
        ipv6: Option<Ipv6Range>,
    ) -> io::Result<()> {
        if let Some(applied) = &mut self.applied {
            openings.retain(|opening| !applied.openings.contains(opening));
            Arc::make_mut(&mut applied.openings).extend(openings.iter().cloned());
        }

        match nftables::add_openings(&openings, ipv6) {
            Some(transaction) => self.netfilter.transaction(&transaction),
            None => Ok(()),
        }
    }

    /// Restores the table if another program has changed it. Does nothing while its content is unknown.
    /// The result is also [`TableUpdate::Written`] if [`Self::apply`] has restored it since the last call.
    ///
    /// # Errors
    /// Returns an error if the table cannot be read or replaced. Its content is unknown then, so the next
    /// [`Self::apply`] compares it again.
    pub fn restore(&mut self) -> io::Result<TableUpdate> {
        let Some(applied) = self.applied.take() else { return Ok(TableUpdate::Unchanged) };
        let update = self.adopt_or_replace(&applied)?;
        Ok(if std::mem::take(&mut self.has_overwritten_change) { TableUpdate::Written } else { update })
    }

    /// Returns whether the kernel has the table, with any content.
    ///
    /// # Errors
    /// Returns an error if the kernel's tables cannot be listed.
    pub fn exists(&self) -> io::Result<bool> {
        self.has_table(TableFamily::Inet)
    }

    fn has_table(&self, table_family: TableFamily) -> io::Result<bool> {
        has_table(&self.netfilter, table_family, POLICY_TABLE).map_err(io::Error::other)
    }

    /// Drops all multicast until the next [`Self::apply`], unless the kernel has policies for it.
    ///
    /// # Errors
    /// Returns an error if the tables cannot be read or changed.
    pub fn prepare_multicast(&mut self, names: &Names) -> io::Result<()> {
        if self.has_table(TableFamily::Bridge)? {
            return Ok(());
        }
        self.applied = None;
        self.netfilter.transaction(&nftables::drop_all_multicast(names))
    }

    /// Keeps packets of the IPv6 `range` from bypassing the policies until the next [`Self::apply`]. If the
    /// kernel's table was not made for `range`, it drops these packets until then.
    ///
    /// # Errors
    /// Returns an error if the table cannot be read or changed.
    pub fn prepare_ipv6(&mut self, range: Option<Ipv6Range>) -> io::Result<Ipv6Transition> {
        let found = self.elements(TableFamily::Inet, nftables::IPV6_RANGE)?;
        let desired: BTreeSet<_> = range.map(nftables::range_element).into_iter().collect();
        if found == desired {
            return Ok(Ipv6Transition::Seamless);
        }
        self.applied = None;
        if let Some(range) = range
            && self.exists()?
        {
            self.netfilter.transaction(&nftables::drop_all_ipv6(range))?;
        }
        Ok(if found.is_empty() { Ipv6Transition::Seamless } else { Ipv6Transition::ReplacesRange })
    }

    /// Returns a watch for changes of the table by other programs. Must be called in a tokio runtime.
    pub(super) fn watch(&self) -> io::Result<FirewallWatch> {
        FirewallWatch::open(POLICY_TABLE, &self.netfilter).map_err(io::Error::other)
    }

    /// Deletes the table, so that all connections are allowed.
    ///
    /// # Errors
    /// Returns an error if the kernel refuses.
    pub fn remove(&mut self) -> io::Result<()> {
        self.applied = None;
        self.need.set(false);
        let mut batch = Batch::new();
        for table_family in [TableFamily::Inet, TableFamily::Bridge] {
            if self.has_table(table_family)? {
                batch.delete_table(table_family, POLICY_TABLE);
            }
        }
        if batch.is_empty() { Ok(()) } else { self.netfilter.transaction(&batch.finish()) }
    }

    /// Deletes the table whenever another program has created it, and shows a failure in `notes`. Must be called in a tokio
    /// runtime. The returned task never ends.
    ///
    /// # Errors
    /// Returns an error if the kernel's tables cannot be watched.
    pub fn keep_removed(mut self, notes: Notes) -> io::Result<impl Future<Output = ()>> {
        let mut watch = self.watch()?;
        Ok(async move {
            loop {
                let error = block_in_place(|| self.remove()).err();
                let has_failed = error.is_some();
                let warning = error.map(|error| format!("cannot remove the table {POLICY_TABLE}: {error}"));
                notes.set(ProblemKind::RefusedRules, warning);
                sleep(REMOVAL_INTERVAL).await;
                if !has_failed {
                    watch.changed().await;
                }
            }
        })
    }

    /// Lists the connections that policies have denied in the last minutes.
    ///
    /// # Errors
    /// Returns an error if the kernel's lists cannot be read.
    pub fn denials(&self) -> io::Result<Vec<Denial>> {
        let mut denials = Vec::new();
        let tables: &[TableFamily] = match &self.applied {
            Some(ruleset) => nftables::table_families(ruleset),
            // Only this table belongs to every ruleset.
            None => &[TableFamily::Inet],
        };
        for &table in tables {
            for direction in [Direction::Egress, Direction::Ingress] {
                for family in [IpFamily::V4, IpFamily::V6] {
                    let set = nftables::set_name(nftables::denials_set(direction), family);
                    let elements = self.elements(table, &set)?;
                    denials.extend(elements.iter().filter_map(|element| parse_denial(direction, element)));
                }
            }
        }
        Ok(denials)
    }

    fn send_changes(&self, transaction: &[Vec<u8>]) -> io::Result<()> {
        // The kernel would not reply to an empty transaction.
        if Batch::has_changes(transaction) { self.netfilter.transaction(transaction) } else { Ok(()) }
    }

    fn replace(&mut self, desired: &Ruleset) -> io::Result<()> {
        self.applied = None;
        self.netfilter.transaction(&nftables::replacement(desired))?;
        self.need.set(true);
        self.applied = Some(desired.clone());
        Ok(())
    }

    fn is_in_kernel(&self, ruleset: &Ruleset) -> io::Result<bool> {
        let is_bridge_right = if ruleset.multicast_range.is_some() {
            self.has_content(ruleset, TableFamily::Bridge)?
        } else {
            !self.has_table(TableFamily::Bridge)?
        };
        Ok(is_bridge_right && self.has_content(ruleset, TableFamily::Inet)?)
    }

    fn has_content(&self, ruleset: &Ruleset, table_family: TableFamily) -> io::Result<bool> {
        let sets = nftables::all_elements(ruleset, table_family)
            .map(|(set, elements)| (set, BTreeSet::from_iter(elements)));
        let drift = drift_by_set(&self.netfilter, &nftables::table(ruleset, table_family), sets);
        Ok(matches!(drift.map_err(io::Error::other)?, Drift::None))
    }

    fn elements(&self, table_family: TableFamily, set: &str) -> io::Result<BTreeSet<Element>> {
        elements(&self.netfilter, nftables::set_id(table_family, set)).map_err(io::Error::other)
    }
}

/// Reads an element of a set of denials: source, destination, protocol and port, each padded to four bytes.
fn parse_denial(direction: Direction, element: &Element) -> Option<Denial> {
    let (addresses, &[protocol, _, _, _, high, low, _, _]) = element.key.split_last_chunk()?;
    let (source, destination) = addresses.split_at(addresses.len() / 2);
    Some(Denial {
        direction,
        source: address_from(source)?,
        destination: address_from(destination)?,
        protocol: nftables::protocol(protocol),
        port: u16::from_be_bytes([high, low]),
        packets: element.count?.packets,
    })
}
