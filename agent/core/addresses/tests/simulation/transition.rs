//! Describes events that the simulation can apply, and generates random sequences of them.

use std::time::Duration;

use proptest::prelude::*;
use weave_ipam::{Mode, Request};
use weave_proto::local::cni::AttachmentKey;
use weave_simnet::Conditions;

use crate::world::{GOOD, LOSSY, MOSTLY_LOST, World};

/// One event. Machines are given by number, modulo their count.
#[derive(Debug, Clone)]
pub(crate) enum Transition {
    /// Time passes. In milliseconds.
    Pass(u64),
    /// A machine allocates an address.
    Allocate(usize),
    /// A machine claims the address at this offset in the range.
    Claim(usize, u8),
    /// A machine frees its oldest address.
    Free(usize),
    /// A machine frees all but its oldest address.
    KeepOldest(usize),
    /// The mesh is partitioned: bit i is the side of machine i.
    Split(u8),
    /// The mesh is joined again.
    Join,
    /// A machine crashes.
    Crash(usize),
    /// A machine crashes after this number of outputs.
    CrashAfter(usize, usize),
    /// A machine starts if it is down.
    Start(usize),
    /// A machine is lost and replaced by one with an empty disk.
    Replace(usize),
    /// A machine is added.
    Add,
    /// One machine's operator removes all lost machines.
    RemoveGone(usize),
    /// The first machine's operator removes a machine out of its reach, which may be running.
    RemoveUnseen(usize),
    /// The quality of the network changes.
    Network(Conditions),
}

impl Transition {
    /// Applies the event to `world`. New machines start with `mode`.
    pub(crate) fn apply(self, world: &mut World, mode: &Mode) {
        let count = world.machines.len();
        match self {
            Self::Pass(millis) => world.pass(Duration::from_millis(millis)),
            Self::Allocate(index) => {
                world.allocate(index % count);
            }
            Self::Claim(index, offset) => world.claim(index % count, offset),
            Self::Free(index) => {
                if let Some(key) = pods(world, index % count).into_iter().next() {
                    world.request(index % count, Request::Free { key, generation: None });
                }
            }
            Self::KeepOldest(index) => {
                for key in pods(world, index % count).into_iter().skip(1) {
                    world.request(index % count, Request::Free { key, generation: None });
                }
            }
            Self::Split(mask) => world.cut_off((0..count).filter(|index| (mask >> (index % 8)) & 1 == 1)),
            Self::Join => world.network.heal(),
            Self::Crash(index) => world.crash(index % count),
            Self::CrashAfter(index, outputs) => world.crash_after(index % count, outputs),
            Self::Start(index) => world.start(index % count),
            Self::Replace(index) => {
                world.wipe(index % count);
                let new = world.add(mode.clone());
                world.network.place_next_to(new, index % count);
                world.start(new);
            }
            Self::Add => {
                let new = world.add(mode.clone());
                world.start(new);
            }
            Self::RemoveGone(index) => remove_gone(world, index % count),
            Self::RemoveUnseen(index) => {
                let peer = world.machines[index % count].name;
                world.request(0, Request::RemovePeer { peer });
            }
            Self::Network(conditions) => world.network.conditions = conditions,
        }
    }
}

fn pods(world: &World, index: usize) -> Vec<AttachmentKey> {
    world.machines[index].promised.keys().cloned().collect()
}

fn remove_gone(world: &mut World, index: usize) {
    let gone: Vec<_> =
        world.machines.iter().filter(|machine| machine.gone).map(|machine| machine.name).collect();
    for peer in gone {
        world.request(index, Request::RemovePeer { peer });
    }
}

/// Generates normal events: allocations, crashes, starts, partitions.
pub(crate) fn normal_events() -> BoxedStrategy<Transition> {
    prop_oneof![
        6 => (1_u64..4000).prop_map(Transition::Pass),
        5 => any::<usize>().prop_map(Transition::Allocate),
        // Few addresses, so that machines compete for them.
        2 => (any::<usize>(), 1_u8..4).prop_map(|(index, offset)| Transition::Claim(index, offset)),
        2 => any::<usize>().prop_map(Transition::Free),
        1 => any::<usize>().prop_map(Transition::KeepOldest),
        2 => any::<u8>().prop_map(Transition::Split),
        2 => Just(Transition::Join),
        2 => any::<usize>().prop_map(Transition::Crash),
        3 => (any::<usize>(), 0_usize..8).prop_map(|(index, outputs)| Transition::CrashAfter(index, outputs)),
        5 => any::<usize>().prop_map(Transition::Start),
        1 => Just(Transition::Network(LOSSY)),
        1 => Just(Transition::Network(GOOD)),
    ]
    .boxed()
}

/// Generates events that make candidates change their electorate: short partitions and long pauses.
pub(crate) fn short_partitions() -> BoxedStrategy<Transition> {
    prop_oneof![
        6 => (1_u64..900).prop_map(Transition::Pass),
        2 => (5500_u64..7000).prop_map(Transition::Pass),
        6 => any::<u8>().prop_map(Transition::Split),
        1 => Just(Transition::Join),
        1 => any::<usize>().prop_map(Transition::Crash),
        1 => (any::<usize>(), 0_usize..4).prop_map(|(index, outputs)| Transition::CrashAfter(index, outputs)),
        4 => any::<usize>().prop_map(Transition::Start),
        1 => Just(Transition::Network(MOSTLY_LOST)),
        1 => Just(Transition::Network(LOSSY)),
    ]
    .boxed()
}

/// Generates events before the first split, with lost machines.
pub(crate) fn with_replacements() -> BoxedStrategy<Transition> {
    prop_oneof![9 => short_partitions(), 3 => normal_events(), 1 => any::<usize>().prop_map(Transition::Replace)].boxed()
}

/// Generates events with lost and removed machines.
pub(crate) fn with_removals() -> BoxedStrategy<Transition> {
    prop_oneof![
        16 => normal_events(),
        1 => any::<usize>().prop_map(Transition::Replace),
        1 => Just(Transition::Add),
        3 => any::<usize>().prop_map(Transition::RemoveGone),
    ]
    .boxed()
}

/// Generates events with an operator who removes unreachable machines that still run.
pub(crate) fn with_removals_of_live_peers() -> BoxedStrategy<Transition> {
    prop_oneof![8 => normal_events(), 1 => any::<usize>().prop_map(Transition::RemoveUnseen)].boxed()
}

/// Returns a configuration with a `few` cases, unless `PROPTEST_CASES` asks for more.
pub(crate) fn cases(few: u32) -> ProptestConfig {
    let standard = ProptestConfig::default();
    let cases = if standard.cases == 256 { few } else { standard.cases };
    ProptestConfig { cases, max_shrink_iters: 2000, ..standard }
}
