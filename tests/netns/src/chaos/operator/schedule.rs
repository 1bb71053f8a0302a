//! Computes an operator's rounds from a seed. Each seed has every kind of fault and of command.

use std::time::Duration;

use crate::rng::SeededRng;

/// The number of rounds of one seed.
pub const ROUNDS: usize = 9;
/// The names of the nodes. Faults and commands name a node by its position. If a site does not fit, they take the next one.
pub(super) const NODES: [&str; 4] = ["hub", "shop", "plant", "office"];
/// The position of the admin node.
pub(super) const HUB: usize = 0;
/// Each policy opens one of these ports, and closes the others.
pub(super) const GUARDED_PORTS: [u16; 3] = [7001, 7002, 7003];
/// The settings that the operator changes, with their values.
pub(super) const SETTINGS: [(&str, [&str; 2]); 5] = [
    ("encrypt", ["true", "false"]),
    ("no-gateway", ["true", "false"]),
    ("multicast", ["true", "false"]),
    ("dns-domain", ["one.internal", "two.internal"]),
    ("flow-readers", ["all", "admin"]),
];
const COMMANDS_PER_ROUND: usize = 2;

/// What happens to a node during a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FaultKind {
    /// The disk is full. Without `has_free_pages`, the store has no room left either.
    FullDisk { has_free_pages: bool },
    /// In each command, the agent gets SIGKILL this long after it has begun to write its store. Then it starts again.
    Kill { delay: Duration },
    /// The node is cut off from the others.
    Partition,
    /// The node is off.
    PowerCut,
    /// The node boots from an old copy of its disk.
    Snapshot { is_cut_off: bool },
    /// A new machine with the same address and the operator's backup replaces the hub. Its agent may found a mesh before that.
    LostMachine { is_cut_off: bool, is_launched_first: bool },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Fault {
    pub(super) node: usize,
    pub(super) kind: FaultKind,
}

impl FaultKind {
    /// Returns whether the node reaches no other.
    pub(super) const fn isolates(self) -> bool {
        match self {
            Self::Partition | Self::PowerCut => true,
            Self::Snapshot { is_cut_off } | Self::LostMachine { is_cut_off, .. } => is_cut_off,
            Self::FullDisk { .. } | Self::Kill { .. } => false,
        }
    }

    /// Returns whether the node forgets changes.
    pub(super) const fn restores(self) -> bool {
        matches!(self, Self::Snapshot { .. } | Self::LostMachine { .. })
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Command {
    /// `weave set` with these keys and values.
    Set(Vec<(&'static str, &'static str)>),
    /// `weave policy apply`. The file has `padding` bytes of comments, so that it needs room on disks and links.
    Apply { port: u16, padding: usize },
    /// `weave policy apply --previous`.
    GoBack,
    /// `weave invite`, and the start of a site with that invitation.
    Invite { site: usize },
    /// `weave revoke`. The site keeps running.
    Revoke { site: usize },
    /// `weave reset --force` on a site.
    Reset { site: usize },
    /// `weave admin backup`, and new snapshots of all disks after the round.
    Backup,
    /// A site changes between the last release and today's programs. The hub goes back to that release, and returns.
    Update { node: usize },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Round {
    pub(super) fault: Fault,
    pub(super) commands: Vec<Command>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Schedule {
    /// Whether the first site has a public address. The other sites are behind NAT.
    pub(super) has_public_site: bool,
    pub(super) rounds: Vec<Round>,
}

pub(super) fn from_seed(seed: u64) -> Schedule {
    let mut rng = SeededRng::new(seed);
    let faults = faults(&mut rng);
    let commands = commands(&mut rng);
    let pairs = faults.into_iter().zip(commands.chunks(COMMANDS_PER_ROUND));
    let rounds = pairs.map(|(fault, commands)| Round { fault, commands: commands.to_vec() }).collect();
    Schedule { has_public_site: toss(&mut rng), rounds }
}

fn faults(rng: &mut SeededRng) -> [Fault; ROUNDS] {
    let kill =
        |rng: &mut SeededRng| FaultKind::Kill { delay: Duration::from_millis(rng.pick(&[0, 3, 30, 300])) };
    let mut deck = [
        Fault { node: HUB, kind: FaultKind::FullDisk { has_free_pages: toss(rng) } },
        Fault { node: site(rng), kind: FaultKind::FullDisk { has_free_pages: toss(rng) } },
        Fault { node: HUB, kind: kill(rng) },
        Fault { node: site(rng), kind: kill(rng) },
        Fault { node: rng.index(NODES.len()), kind: FaultKind::Partition },
        Fault { node: site(rng), kind: FaultKind::PowerCut },
        Fault { node: HUB, kind: FaultKind::Snapshot { is_cut_off: toss(rng) } },
        Fault { node: site(rng), kind: FaultKind::Snapshot { is_cut_off: toss(rng) } },
        Fault {
            node: HUB,
            kind: FaultKind::LostMachine { is_cut_off: toss(rng), is_launched_first: toss(rng) },
        },
    ];
    rng.shuffle(&mut deck);
    deck
}

fn commands(rng: &mut SeededRng) -> Vec<Command> {
    let mut deck = vec![Command::Backup, Command::GoBack, Command::Reset { site: site(rng) }];
    for port in GUARDED_PORTS {
        deck.push(Command::Apply { port, padding: rng.pick(&[0, 60_000]) });
    }
    for _ in 0..2 {
        deck.push(Command::Revoke { site: site(rng) });
        deck.push(Command::Update { node: rng.index(NODES.len()) });
    }
    for _ in 0..3 {
        deck.push(Command::Invite { site: site(rng) });
    }
    deck.resize_with(ROUNDS * COMMANDS_PER_ROUND, || set(rng));
    rng.shuffle(&mut deck);
    deck
}

/// Returns a change of one or two settings.
fn set(rng: &mut SeededRng) -> Command {
    let mut settings = SETTINGS;
    rng.shuffle(&mut settings);
    let count = 1 + rng.index(2);
    Command::Set(settings[..count].iter().map(|(key, values)| (*key, rng.pick(values))).collect())
}

fn site(rng: &mut SeededRng) -> usize {
    1 + rng.index(NODES.len() - 1)
}

fn toss(rng: &mut SeededRng) -> bool {
    rng.pick(&[false, true])
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::mem::discriminant;

    use super::*;

    #[test]
    fn each_seed_has_every_kind_in_its_own_order() {
        for seed in 0..100 {
            let rounds = from_seed(seed).rounds;
            let faults: HashSet<_> = rounds.iter().map(|round| discriminant(&round.fault.kind)).collect();
            let commands: HashSet<_> =
                rounds.iter().flat_map(|round| &round.commands).map(discriminant).collect();
            assert_eq!((faults.len(), commands.len()), (6, 8));
            assert_eq!(rounds, from_seed(seed).rounds);
            assert_ne!(rounds, from_seed(seed + 1).rounds);
        }
    }
}
