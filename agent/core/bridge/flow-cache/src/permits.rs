//! Keeps the permits of flows: publishes their traffic, and ends them.
//!
//! A *permit* is an entry in the map of the BPF programs. It lets them forward a flow, which is one direction
//! of a TCP or UDP connection. `admission.rs` decides which flows get one.
//!
//! Connection tracking misses the cached packets, and so sees *gaps* in TCP's sequence numbers. Its checks
//! are relaxed when a permit starts ([`Connection::tolerate_gaps`]), and its state is corrected at the end
//! ([`Connection::end_gaps`]). With relaxed checks, it accepts a FIN or a reset with any sequence number. So
//! the programs check that number. If it was wrong, the agent marks the connection as established again
//! ([`Connection::keep_open`]).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Instant;

use tokio::sync::watch;
use weave_kernel::Netlink;
use weave_kernel::conntrack::Connection;

use crate::error::{Error, Result, first_error};
use crate::layout::{Entry, Flow, State};
use crate::programs::Programs;
use crate::published::{Origin, Published};

/// The permits of all flows.
pub(crate) struct Permits {
    flows: BTreeMap<Flow, Permit>,
    conntrack: Netlink,
    published: watch::Sender<Published>,
}

impl Permits {
    pub(crate) fn open(published: watch::Sender<Published>) -> Result<Self> {
        Ok(Self { flows: BTreeMap::new(), conntrack: Netlink::open_netfilter()?, published })
    }

    /// Writes the flow's entry into the programs' map. Replaces an earlier permit.
    pub(crate) fn insert(&mut self, flow: Flow, permit: Permit, programs: &mut Programs) -> Result<()> {
        programs.insert(flow, permit.last_read)?;
        self.flows.insert(flow, permit);
        Ok(())
    }

    /// Publishes the traffic of each permit. Ends those of closed connections, and those that `is_due`
    /// selects. An error does not stop the work on the other flows.
    pub(crate) fn publish_and_end(
        &mut self,
        is_due: impl Fn(&Permit) -> bool,
        programs: &mut Programs,
    ) -> Result<()> {
        let flows: Vec<_> = self.flows.iter().map(|(&flow, permit)| (flow, is_due(permit))).collect();
        first_error(flows.into_iter().map(|(flow, must_end)| match self.publish_traffic(flow, programs) {
            Ok(state) if state.is_cached() && !must_end => Ok(()),
            Ok(state) => self.end(flow, state, programs),
            // A flow that cannot be observed must not stay cached.
            Err(error) => first_error([Err(error), self.end(flow, State::Closed, programs)]),
        }))
    }

    /// Adds the packets that a flow's entry has counted since the last call to the published sums.
    /// Returns the flow's state, which is `Closed` without a permit or an entry.
    pub(crate) fn publish_traffic(&mut self, flow: Flow, programs: &Programs) -> Result<State> {
        let Some(permit) = self.flows.get_mut(&flow) else { return Ok(State::Closed) };
        let Some(entry) = programs.entry(flow)? else { return Ok(State::Closed) };
        let before = std::mem::replace(&mut permit.last_read, entry);
        self.published.send_if_modified(|published| {
            published.add_traffic(permit.origin, &before, &entry);
            // New counts wake no receiver.
            false
        });
        Ok(entry.state())
    }

    /// Relaxes the checks of connection tracking, before a flow of the connection gets a permit.
    pub(crate) fn tolerate_gaps(&self, connection: &Connection) -> Result<()> {
        connection.tolerate_gaps(&self.conntrack).map_err(Error::ChangeConnection)
    }

    /// Corrects the tracked state of connections that still had a permit when an earlier agent was killed.
    /// `is_pod` returns whether an address belongs to a pod of this node.
    pub(crate) fn end_leftover_gaps(&self, is_pod: impl Fn(IpAddr) -> bool) -> Result<()> {
        for connection in Connection::with_gaps(&self.conntrack).map_err(Error::ListConnections)? {
            if is_pod(connection.original.source) || is_pod(connection.replies.source) {
                connection.end_gaps(&self.conntrack).map_err(Error::ChangeConnection)?;
            }
        }
        Ok(())
    }

    /// Returns `None` if the kernel tracks no connection for the flow.
    pub(crate) fn connection_of(&self, flow: Flow) -> Result<Option<Connection>> {
        Connection::find(&self.conntrack, flow.tuple()).map_err(Error::ReadConnection)
    }

    pub(crate) fn contains(&self, flow: Flow) -> bool {
        self.flows.contains_key(&flow)
    }

    pub(crate) fn count(&self) -> usize {
        self.flows.len()
    }

    /// Returns whether any flow arrives or leaves by VXLAN over IPv6.
    pub(crate) fn has_ipv6_underlay(&self) -> bool {
        self.flows.values().any(|permit| permit.has_ipv6_underlay)
    }

    /// Removes a permit, and corrects the tracked state of its connection.
    fn end(&mut self, flow: Flow, state: State, programs: &mut Programs) -> Result<()> {
        self.flows.remove(&flow);
        programs.remove(flow)?;
        let Some(connection) = self.connection_of(flow)? else { return Ok(()) };
        let corrected = match state {
            State::Reset => connection.end_after_reset(&self.conntrack),
            State::Stray => connection.keep_open(&self.conntrack),
            State::New | State::Open | State::Closed => connection.end_gaps(&self.conntrack),
        };
        corrected.map_err(Error::ChangeConnection)
    }
}

/// What the agent knows about a flow with a permit.
pub(crate) struct Permit {
    pub(crate) expires_at: Instant,
    pub(crate) origin: Origin,
    /// Whether the flow arrives or leaves by VXLAN over IPv6, which has no shortcut.
    pub(crate) has_ipv6_underlay: bool,
    /// The entry as it was written or last read.
    pub(crate) last_read: Entry,
}
