//! Simulates faults of the network and of disks.
#![expect(clippy::wildcard_enum_match_arm, reason = "a fault concerns few kinds of outputs")]

use std::time::Duration;

use rand::Rng;
use weave_control_plane::Output;
use weave_ipam::{Answer, Request, RequestId};
use weave_proto::peer::Message;
use weave_simnet::Disturbance;
use weave_topology::Reason;

use super::{DEAD_LINK_TIMEOUT, Event, NodeIndex, World};

/// A fault that has had an effect on a control plane.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[expect(missing_docs, reason = "the names say what has happened")]
pub enum Fault {
    LostMessage,
    DoubledMessage,
    OvertakenMessage,
    LostProbe,
    DoubledProbe,
    OvertakenProbe,
    MessageOnBrokenLink,
    DuplicateLink,
    Partition,
    CrashBetweenOutputs,
    FailedWrite,
    CrashWithUnwrittenChanges,
    RolledBackRing,
    RefusedClone,
    ClockJump,
    ConcurrentRemovals,
    ReturnOfRemovedPeer,
}

impl World {
    /// Notes that a fault has occurred.
    pub fn count(&mut self, fault: Fault) {
        *self.faults.entry(fault).or_default() += 1;
    }

    /// Lets the network disturb this percentage of packets, a third of them in each way.
    pub(super) fn disturb(&mut self, percent: u32) {
        let (share, conditions) = (f64::from(percent) / 100.0 / 3.0, self.conditions());
        (conditions.lost, conditions.doubled, conditions.overtaken) = (share, share, share);
    }

    /// Sends a packet that the network may disturb. Counts the one of the three faults that occurs.
    pub(super) fn send_unreliably(
        &mut self,
        delay: Duration,
        packet: Event,
        [lost, doubled, overtaken]: [Fault; 3],
    ) {
        match self.network.send(delay, packet) {
            Some(Disturbance::Lost) => self.count(lost),
            Some(Disturbance::Doubled) => self.count(doubled),
            Some(Disturbance::Overtaken) => self.count(overtaken),
            None => {}
        }
    }

    /// Breaks the links between two machines. Each end detects this at another time.
    pub(super) fn break_links(&mut self, a: NodeIndex, b: NodeIndex) {
        for id in self.links_between(a, b) {
            for (at, link) in self.links.remove(&id).into_iter().flat_map(|link| link.ends) {
                let after = self.network.rng.random_range(Duration::ZERO..DEAD_LINK_TIMEOUT);
                self.network
                    .schedule(after, Event::Dead { link, at, reason: Reason::from("connection reset") });
            }
        }
    }

    /// Breaks the links between two machines. Both ends detect this at once.
    pub(crate) fn reset_links(&mut self, a: NodeIndex, b: NodeIndex) {
        for id in self.links_between(a, b) {
            self.kill_link(id, &Reason::from("connection reset"), Duration::ZERO);
        }
    }

    /// Treats an output as the agent's executor does while the disk is full. Returns it if it is performed nevertheless.
    pub(super) fn hold_back(&mut self, at: NodeIndex, output: Output) -> Option<Output> {
        let (now, machine) = (self.clock(at), &mut self.machines[at]);
        let agent = machine.agent.as_mut()?;
        let fails = machine.is_disk_full && matches!(output, Output::Persist(_));
        if !fails && agent.held_back.is_empty() {
            return Some(output);
        }
        match output {
            Output::Persist(_)
            | Output::Send {
                message: Message::Ipam(_) | Message::Donations(_) | Message::Directed(_), ..
            }
            | Output::Rejoin => agent.held_back.push(output),
            Output::Reply {
                request,
                result: Ok(answer @ (Answer::Allocated { .. } | Answer::Removed { .. })),
            } => {
                agent.waiting.remove(&request);
                if let Answer::Allocated { allocation, fresh: true } = answer {
                    let free = Request::Free { key: allocation.key, generation: Some(allocation.generation) };
                    agent.control_plane.handle_request(RequestId(u64::MAX), free, now);
                }
            }
            output => return Some(output),
        }
        if fails {
            self.count(Fault::FailedWrite);
        }
        None
    }

    /// Makes room on a disk. The agent writes all changes, and then sends the messages that it has held back.
    pub(super) fn free_disk(&mut self, at: NodeIndex) {
        self.machines[at].is_disk_full = false;
        let Some(agent) = &mut self.machines[at].agent else { return };
        let mut outputs = std::mem::take(&mut agent.held_back);
        outputs
            .sort_by_key(|output| (!matches!(output, Output::Persist(_)), matches!(output, Output::Rejoin)));
        outputs.into_iter().for_each(|output| self.perform_one(at, output));
    }
}
