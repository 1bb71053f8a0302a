//! Locked meshes: the addresses of revoked members, and random histories of invitations, revocations and faults.
#![expect(clippy::expect_used, reason = "tests stop at the first error")]
#![expect(clippy::print_stdout, reason = "a failed history shows its steps")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::IteratorRandom;
use rand::{Rng, SeedableRng};
use weave_control_plane::ControlPlane;
use weave_ipam::{Answer, Mode};
use weave_proto::peer::members::{Change, InvitationId, MAX_HISTORY, MemberList};
use weave_proto::{PeerKey, PeerName};
use weave_sim::world::{Access, NodeIndex, target};
use weave_sim::{Step, World};
use weave_simnet::seeds;

/// The number of seeds of `make test`. Each [`Occurrence`] is in them.
const SEEDS: u64 = 20;

const SECOND: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// All members have the same list and ring so long after the network is whole.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest delay of a dial, and a removal after it.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The voters wait until a peer has been away for 5 s.
const REMOVAL_TIME: Duration = Duration::from_secs(8);

/// The first node of a mesh, and its oldest voter.
const FOUNDER: NodeIndex = 0;
/// Begins the name of a pod that requests an address of another node.
const CLAIMING_POD: &str = "claiming";

fn control_plane(world: &World, node: NodeIndex) -> &ControlPlane {
    world.control_plane(node).expect("the agent runs")
}

fn list(world: &World, node: NodeIndex) -> &MemberList {
    world.member_list(node).expect("the agent has a list")
}

/// Starts nodes one after the other, so that the first three are the voters.
fn start_mesh(nodes: usize, access: fn(NodeIndex) -> Access, seed: u64) -> World {
    let mut world = World::with_founders(nodes, 0, seed);
    world.access = access;
    for node in 0..nodes {
        world.step(Step::Start(node));
        world.step(Step::Wait(SECOND));
    }
    world
}

fn locked_mesh(nodes: usize) -> World {
    let mut world = start_mesh(nodes, |_| Access::Public, 1);
    world.lock(FOUNDER);
    world.step(Step::Wait(40 * SECOND));
    world
}

/// Returns false if the agent does not run, or refuses.
fn try_revoke(world: &mut World, admin: NodeIndex, node: NodeIndex) -> bool {
    let change = Change::Revoke { peers: vec![world.name_of(node)], keep_invitation: false };
    matches!(world.change_members(admin, change), Some(Ok(_)))
}

/// Revokes a node, and waits as long as its removal takes.
fn revoke(world: &mut World, admin: NodeIndex, node: NodeIndex) {
    assert!(try_revoke(world, admin, node), "node{admin} cannot revoke node{node}");
    world.step(Step::Wait(REMOVAL_TIME));
}

fn is_owner(world: &World, at: NodeIndex, node: NodeIndex) -> bool {
    control_plane(world, at).ipam().ranges().contains_key(&world.name_of(node))
}

/// Returns an address of `owner` that is probably free.
fn address_of(world: &World, owner: NodeIndex) -> Option<IpAddr> {
    let ranges = world.control_plane(owner)?.ipam().ranges().remove(&world.name_of(owner))?;
    let largest = ranges.into_iter().max_by_key(|range| range.len())?;
    let middle = weave_proto::addr::position(largest.first()) + largest.len() / 2;
    Some(weave_proto::addr::address_at(middle, largest.first()))
}

fn assert_warning(world: &World, at: NodeIndex, text: &str, about: NodeIndex) {
    let (warnings, name) = (control_plane(world, at).warnings(), world.name_of(about).to_string());
    assert!(warnings.iter().any(|it| it.contains(text) && it.contains(&name)), "{warnings:?}");
}

/// Returns the machines that the list of `at` admits.
fn members(world: &World, at: NodeIndex) -> Vec<NodeIndex> {
    let list = list(world, at);
    world.nodes().filter(|&node| list.member(world.name_of(node)).is_some()).collect()
}

/// Returns the members whose agents run.
fn running_members(world: &World, at: NodeIndex) -> impl Iterator<Item = NodeIndex> {
    members(world, at).into_iter().filter(|&node| world.control_plane(node).is_some())
}

/// Returns whether all running members have the list and the ring of `at`.
fn all_agree(world: &World, at: NodeIndex) -> bool {
    let ring = control_plane(world, at).ipam().ranges();
    running_members(world, at).all(|node| {
        world.member_list(node) == world.member_list(at) && control_plane(world, node).ipam().ranges() == ring
    })
}

/// Returns whether the running members also reach each other, and exactly the members own addresses.
fn is_settled(world: &World, at: NodeIndex) -> bool {
    let names = list(world, at).members.iter().map(|member| member.name);
    let is_healthy = |node: NodeIndex| {
        let agent = control_plane(world, node);
        running_members(world, at).all(|other| agent.topology().is_reachable(world.name_of(other)))
            && agent.ipam().digest() == control_plane(world, at).ipam().digest()
            && !agent.members().is_comparing
            && agent.warnings().is_empty()
    };
    all_agree(world, at)
        && control_plane(world, at).ipam().ranges().into_keys().eq(names)
        && running_members(world, at).all(is_healthy)
}

/// Describes all running agents for the message of a failed test.
fn describe(world: &World) -> String {
    let describe_node = |node: NodeIndex| {
        let agent = world.control_plane(node)?;
        let listed = world.member_list(node).map(|list| (list.version().stamp.number, members(world, node)));
        let links: Vec<_> = world.nodes().filter(|&other| world.are_linked(node, other)).collect();
        let owners: Vec<_> = world.nodes().filter(|&other| is_owner(world, node, other)).collect();
        let (checkpoint, warnings) = (agent.ipam().checkpoint_number(), agent.warnings());
        Some(format!(
            "\nnode{node}: list {listed:?}, links {links:?}, checkpoint {checkpoint}, owners {owners:?}, {warnings:?}"
        ))
    };
    world.nodes().filter_map(describe_node).collect()
}

fn wait_until_settled(world: &mut World, at: NodeIndex) {
    let took = world.run_to(POLL_INTERVAL, SETTLE_TIMEOUT, |world| is_settled(world, at));
    assert!(took.is_some(), "the mesh of node{at} does not settle: {}", describe(world));
}

#[test]
fn revoked_voter_is_removed_down_to_a_mesh_of_one() {
    let mut world = locked_mesh(4);
    for voter in 1..4 {
        revoke(&mut world, FOUNDER, voter);
        assert!(is_settled(&world, FOUNDER), "{}", describe(&world));
    }
}

#[test]
fn addresses_are_freed_while_another_node_is_off() {
    let mut world = locked_mesh(4);
    world.step(Step::CrashAfter(3, 0));
    revoke(&mut world, FOUNDER, 1);
    assert!(!is_owner(&world, FOUNDER, 1));
    world.step(Step::Start(3));
    wait_until_settled(&mut world, FOUNDER);
}

#[test]
fn removal_names_an_absent_voter_and_outlasts_a_restart() {
    let mut world = locked_mesh(4);
    world.step(Step::CrashAfter(2, 0));
    revoke(&mut world, FOUNDER, 1);
    world.step(Step::CrashAfter(FOUNDER, 0));
    world.step(Step::Start(FOUNDER));
    world.step(Step::Wait(60 * SECOND));
    for at in [FOUNDER, 3] {
        assert_warning(&world, at, "not freed yet", 2);
    }
    world.step(Step::Start(2));
    wait_until_settled(&mut world, FOUNDER);
}

#[test]
fn addresses_of_the_only_relay_wait_for_a_new_one() {
    const ADMIN: NodeIndex = 1;
    let mut world =
        start_mesh(3, |node| if matches!(node, 1 | 2) { Access::RandomPorts } else { Access::Public }, 1);
    world.lock(ADMIN);
    world.step(Step::Wait(40 * SECOND));
    revoke(&mut world, ADMIN, FOUNDER);
    assert_warning(&world, ADMIN, "not freed yet", 2);

    let invitation = world.invite(ADMIN).expect("an invitation");
    let relay = world.add(Mode::Observer, Vec::new());
    world.start_invited(relay, &invitation);
    for site in [ADMIN, 2] {
        world.connect_to(site, vec![target(relay)]);
    }
    wait_until_settled(&mut world, ADMIN);
    assert_eq!(members(&world, 2), [ADMIN, 2, relay]);
}

/// The two uninformed nodes reach each other all the time, so both are steady.
#[test]
fn donation_of_a_revoked_node_behind_a_partition_is_void() {
    let (mut world, revoked, taker) = (locked_mesh(6), 3, 4);
    world.step(Step::Partition(vec![[revoked, taker, 5].into()]));
    world.step(Step::Allocate(taker, "ordinary".to_owned()));
    let address = address_of(&world, revoked).expect("an address");
    world.claim(taker, CLAIMING_POD.to_owned(), address);
    revoke(&mut world, FOUNDER, revoked);
    assert!(!is_owner(&world, FOUNDER, revoked));

    world.step(Step::Heal);
    wait_until_settled(&mut world, FOUNDER);
    let lost: Vec<_> = control_plane(&world, taker).ipam().lost().map(|it| it.address).collect();
    assert_eq!(lost, [address]);
}

#[test]
fn new_member_keeps_its_first_addresses_from_a_revoked_node() {
    let (mut world, revoked) = (locked_mesh(4), 3);
    let invitation = world.invite(FOUNDER).expect("an invitation");
    let new = world.add(Mode::Observer, vec![target(revoked)]);
    world.start_invited(new, &invitation);
    world
        .run_to(SECOND / 1000, 5 * SECOND, |world| world.member_list(new).is_some())
        .expect("it is admitted");
    world.step(Step::Partition(vec![[revoked, new].into()]));
    revoke(&mut world, FOUNDER, revoked);
    assert_warning(&world, FOUNDER, "not freed yet", new);
    assert!(is_owner(&world, new, new) && !is_owner(&world, FOUNDER, new));

    world.step(Step::Heal);
    wait_until_settled(&mut world, FOUNDER);
    assert_eq!(world.machine(new).lost, 0);
}

/// Owners that were off when the mesh was locked look like the names that a member invents.
#[test]
fn owners_that_are_no_members_are_named_and_can_be_revoked() {
    let mut world = start_mesh(4, |_| Access::Public, 1);
    world.step(Step::CrashAfter(2, 0));
    world.step(Step::CrashAfter(3, 0));
    world.lock(FOUNDER);
    revoke(&mut world, FOUNDER, 1);
    for unlisted in [2, 3] {
        assert_warning(&world, FOUNDER, "the member list lacks", unlisted);
        assert_warning(&world, FOUNDER, "not freed yet", unlisted);
        revoke(&mut world, FOUNDER, unlisted);
    }
    assert!(is_settled(&world, FOUNDER), "{}", describe(&world));
}

#[test]
fn removed_members_return_with_their_successors() {
    let mut world = locked_mesh(3);
    for node in [2, FOUNDER] {
        let former = world.name_of(node);
        world.step(Step::CrashAfter(node, 0));
        world.step(Step::Wait(4 * SECOND));
        world.step(Step::Remove(1, node));
        world.step(Step::Wait(REMOVAL_TIME));
        world.step(Step::Start(node));
        wait_until_settled(&mut world, 1);
        assert_eq!(list(&world, 1).member(world.name_of(node)).and_then(|it| it.predecessor), Some(former));
    }
    assert!(control_plane(&world, FOUNDER).members().is_admin);
}

#[test]
fn list_forgets_revoked_peers_only_after_their_removal() {
    let mut world = locked_mesh(3);
    assert!(try_revoke(&mut world, FOUNDER, 1));
    let peers = (0..100).map(|number| PeerName::from_bits([6, 0, 0, 0, 0, number])).collect();
    world.change_members(FOUNDER, Change::Revoke { peers, keep_invitation: false });
    assert!(list(&world, FOUNDER).is_revoked(world.name_of(1)));
    wait_until_settled(&mut world, FOUNDER);
    world.step(Step::Wait(60 * SECOND));
    assert_eq!(list(&world, 2).revoked.len(), MAX_HISTORY);
}

#[test]
fn locked_mesh_is_as_quiet_as_an_unlocked_one() {
    let [unlocked, locked] = [false, true].map(|is_locked| {
        let mut world = World::with_sites(10, 1);
        if is_locked {
            world.lock(FOUNDER);
            world.invite(FOUNDER).expect("an invitation");
        }
        world.run_with_probes(60 * SECOND);
        assert!(
            world.has_routes(9) && world.nodes().all(|node| world.member_list(node).is_some() == is_locked)
        );
        world.measure_sites(1200 * SECOND)
    });
    println!("bytes a day of the busiest site: {unlocked} unlocked, {locked} locked");
    assert!(locked <= unlocked + unlocked / 20 && locked <= 20_000_000);
}

/// What the histories must contain to prove something.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Occurrence {
    UninformedMember,
    RevokedVoter,
    RevokedRelay,
    ForkedLists,
    RestoredAdmin,
    ContestedInvitation,
    AllOthersReplaced,
}

const OCCURRENCES: usize = 7;

/// A locked mesh with an operator who acts at random, while the network and the agents fail.
struct History {
    world: World,
    rng: StdRng,
    /// The admin node. During a partition, a second one may follow it.
    admins: Vec<NodeIndex>,
    /// The members when the mesh last settled, and the nodes that were invited since.
    nodes: Vec<NodeIndex>,
    /// The nodes that an admin node has revoked. One that learns of its removal tries again under a new name.
    revoked: BTreeSet<NodeIndex>,
    /// A member that has the changes which a restored admin node lacks. It is not revoked, because its list would then be ignored.
    witness: Option<NodeIndex>,
    occurred: BTreeSet<Occurrence>,
    slowest_agreement: Duration,
}

impl History {
    fn new(seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut world = start_mesh(rng.random_range(2..=6), |_| Access::Public, seed);
        let admin = rng.random_range(world.nodes());
        world.lock(admin);
        // After 30 s, the peers are steady.
        world.step(Step::Wait(rng.random_range(1..60) * SECOND));
        let (nodes, revoked, occurred) = (world.nodes().collect(), BTreeSet::new(), BTreeSet::new());
        Self {
            world,
            rng,
            admins: vec![admin],
            nodes,
            revoked,
            witness: None,
            occurred,
            slowest_agreement: Duration::ZERO,
        }
    }

    fn note(&mut self, occurrence: Occurrence, has_occurred: bool) {
        self.occurred.extend(has_occurred.then_some(occurrence));
    }

    fn any_node(&mut self) -> NodeIndex {
        self.nodes[self.rng.random_range(..self.nodes.len())]
    }

    fn any_admin(&mut self) -> NodeIndex {
        self.admins[self.rng.random_range(..self.admins.len())]
    }

    fn any_ordinary_node(&mut self) -> Option<NodeIndex> {
        self.nodes.iter().copied().filter(|node| !self.admins.contains(node)).choose(&mut self.rng)
    }

    fn step(&mut self, step: Step) {
        println!("{step:?}");
        self.world.step(step);
    }

    /// Divides the nodes into two sides, with one admin node on each. Both sides reach the `relay`.
    fn partition(&mut self, relay: Option<NodeIndex>) {
        let mut sides = vec![BTreeSet::from_iter(relay); 2];
        for node in self.world.nodes() {
            let side = self.admins.iter().position(|admin| *admin == node);
            sides[side.unwrap_or_else(|| self.rng.random_range(0..2))].insert(node);
        }
        self.step(Step::Partition(sides));
    }

    fn revoke(&mut self, admin: NodeIndex, node: NodeIndex) {
        let name = self.world.name_of(node);
        let is_voter = self
            .world
            .control_plane(admin)
            .is_some_and(|it| it.ipam().ring_snapshot().voters.contains(&name));
        if try_revoke(&mut self.world, admin, node) {
            println!("node{admin} revokes node{node}");
            self.revoked.insert(node);
            self.note(Occurrence::RevokedVoter, is_voter);
        }
    }

    /// Starts a new machine on the side of any node. It dials that node and the admin node.
    fn join(&mut self, invitation: &PeerKey) {
        let through = self.any_node();
        let node = self.world.add(Mode::Observer, vec![target(through), target(self.admins[0])]);
        println!("node{node} joins through node{through}");
        self.world.place_next_to(node, through);
        self.world.start_invited(node, invitation);
        self.nodes.push(node);
    }

    /// Performs a command of the operator, the work of a pod, or a fault.
    fn act(&mut self) {
        let (at, other, admin) = (self.any_node(), self.any_node(), self.any_admin());
        let number = self.rng.random_range(0..30);
        match self.rng.random_range(0..18) {
            0..=3 => self.step(Step::Allocate(at, format!("pod{number}"))),
            4 | 5 => {
                if let Some(address) = address_of(&self.world, other) {
                    println!("node{at} claims {address} of node{other}");
                    self.world.claim(at, format!("{CLAIMING_POD}{number}"), address);
                }
            }
            6 | 7 => self.step(Step::CrashAfter(at, number)),
            8 | 9 => self.step(Step::Start(at)),
            10 => self.partition(None),
            11 => self.step(Step::BreakLinks(at, other)),
            12 => self.step(Step::Disturb(10)),
            13 | 14 if !self.admins.contains(&at) && self.witness != Some(at) => self.revoke(admin, at),
            15 | 16 => {
                if let Some(invitation) = self.world.invite(admin) {
                    self.join(&invitation);
                }
            }
            _ => drop(
                self.world
                    .change_members(admin, Change::Set([("key".to_owned(), number.to_string())].into())),
            ),
        }
    }

    fn act_for_a_while(&mut self) {
        for _ in 0..12 {
            self.act();
            // After a short pause, the next action meets messages in flight.
            let max_pause = if self.rng.random() { 40 } else { 5000 };
            let pause = Duration::from_millis(self.rng.random_range(0..max_pause));
            self.step(Step::Wait(pause));
            self.check_unique_addresses(false);
        }
        let lists: Vec<_> = self.unrevoked_nodes().filter_map(|node| self.world.member_list(node)).collect();
        let is_uninformed = lists
            .iter()
            .any(|list| self.revoked.iter().any(|&node| list.member(self.world.name_of(node)).is_some()));
        let is_forked = lists.iter().any(|one| {
            lists.iter().any(|other| !one.includes(&other.version()) && !other.includes(&one.version()))
        });
        self.note(Occurrence::UninformedMember, is_uninformed);
        self.note(Occurrence::ForkedLists, is_forked);
    }

    fn unrevoked_nodes(&self) -> impl Iterator<Item = NodeIndex> {
        self.nodes.iter().copied().filter(|&node| !self.revoked.contains(&node))
    }

    /// Checks that no two members have the same address, even if a partition separates them. A pod may have claimed its address
    /// from a revoked node. Only such a pod may lose it, and it must have done so once the mesh `has_settled`.
    fn check_unique_addresses(&self, has_settled: bool) {
        let mut holders = BTreeMap::new();
        for node in self.unrevoked_nodes() {
            let Some(ipam) = self.world.control_plane(node).map(ControlPlane::ipam) else { continue };
            for held in
                ipam.allocations().filter(|it| has_settled || !it.key.container.starts_with(CLAIMING_POD))
            {
                let other = holders.insert(held.address, node);
                assert_eq!(other, None, "node{node} has {held:?}, too: {}", describe(&self.world));
            }
            let lost = ipam.lost().find(|it| !it.key.container.starts_with(CLAIMING_POD));
            assert_eq!(lost, None, "node{node} has lost an address: {}", describe(&self.world));
        }
    }

    /// Ends all faults, and checks that the members agree in time. Revoked nodes keep running until then.
    fn settle(&mut self) {
        let at = self.admins[0];
        self.step(Step::Heal);
        self.world.step(Step::Disturb(0));
        for &node in &self.nodes {
            self.world.step(Step::CrashAfter(node, usize::MAX));
            self.world.step(Step::Start(node));
        }
        let took = self.world.run_to(POLL_INTERVAL, AGREEMENT_TIMEOUT, |world| all_agree(world, at));
        assert!(took.is_some(), "the members do not agree: {}", describe(&self.world));
        self.slowest_agreement = self.slowest_agreement.max(took.unwrap_or_default());
        // Invited nodes that were turned away dial again in this time.
        self.world.step(Step::Wait(40 * SECOND));
        wait_until_settled(&mut self.world, at);

        let members = members(&self.world, at);
        for node in std::mem::replace(&mut self.nodes, members) {
            if !self.nodes.contains(&node) {
                let name = self.world.name_of(node);
                let was_admitted =
                    self.world.member_list(node).is_some_and(|list| list.member(name).is_some());
                assert!(!was_admitted || self.revoked.contains(&node), "node{node} has lost its admission");
                assert!(self.nodes.iter().all(|&member| !self.world.accepted_peers(member).contains(&name)));
                self.world.step(Step::Wipe(node));
            }
        }
        // A revocation is lost if only the admin node knew it, and then crashed or was restored.
        self.revoked.clear();
        self.witness = None;
        self.admins.retain(|&node| control_plane(&self.world, node).members().is_admin);
        assert_eq!(self.admins.len(), 1, "one admin node remains");
        self.check_unique_addresses(true);
    }

    /// Revokes the only node that connects two sides.
    fn revoke_relay(&mut self) {
        let Some(relay) = self.any_ordinary_node() else { return };
        let admin = self.admins[0];
        self.partition(Some(relay));
        self.step(Step::Wait(4 * SECOND));
        self.note(
            Occurrence::RevokedRelay,
            self.nodes.iter().any(|&node| !self.world.can_reach(admin, node)),
        );
        self.revoke(admin, relay);
        self.act_for_a_while();
    }

    /// Lets a node behind a partition take over, while the first admin node goes on. Two nodes use one invitation meanwhile.
    fn double_admin(&mut self) {
        let Some(second) = self.any_ordinary_node() else { return };
        let invitation = self.world.invite(self.admins[0]).expect("an invitation");
        self.step(Step::Wait(SECOND));
        self.admins.push(second);
        self.partition(None);
        self.take_over(second);
        self.join(&invitation);
        self.join(&invitation);
        self.act_for_a_while();
    }

    fn take_over(&mut self, node: NodeIndex) {
        println!("node{node} takes over");
        self.world.give_admin_key(node);
        self.world.change_members(node, Change::TakeOver).expect("it runs").expect("it takes over");
    }

    /// Starts the admin node from a backup. Behind a partition it keeps its ring, because any peer that is alone with an old ring
    /// can give out an address twice (docs/tasks/recover.md).
    fn restore_admin(&mut self) {
        let admin = self.admins[0];
        let mut backup = self.world.machine(admin).disk.clone();
        self.act_for_a_while();
        self.settle();
        // Only another member can bring the newer list back.
        self.witness = self.nodes.iter().copied().find(|&node| node != admin);
        if self.witness.is_none() {
            return;
        }
        let present = &self.world.machine(admin).disk;
        let has_changed = backup.members != present.members;
        let is_cut_off =
            self.rng.random() || !backup.knows_any(self.nodes.iter().map(|&it| self.world.name_of(it)));
        if is_cut_off {
            backup = present.with_lists_of(&backup);
            self.partition(None);
        }
        println!("node{admin} is restored");
        self.note(Occurrence::RestoredAdmin, has_changed);
        self.world.roll_back(admin, backup);
        self.step(Step::Start(admin));
        self.step(Step::Wait(6 * SECOND));
        self.act_for_a_while();
    }

    /// Starts two nodes at once with an invitation for one.
    fn contest_invitation(&mut self) {
        let invitation = self.world.invite(self.admins[0]).expect("an invitation");
        self.join(&invitation);
        self.join(&invitation);
        let rivals = self.world.nodes().len() - 2..self.world.nodes().len();
        self.act_for_a_while();
        let is_revoked = rivals.clone().any(|node| self.revoked.contains(&node));
        self.settle();
        let id = Some(InvitationId::from_key(&invitation));
        let admitted =
            list(&self.world, self.admins[0]).members.iter().filter(|it| it.invitation == id).count();
        assert!(
            admitted == 1 || (admitted == 0 && is_revoked),
            "{admitted} of the nodes {rivals:?} are members"
        );
        self.note(Occurrence::ContestedInvitation, admitted == 1);
    }

    /// Replaces each other node by a new peer at the same address while one is off. The admin node is the last.
    fn replace_all_others(&mut self) {
        let Some(off) = self.any_ordinary_node().filter(|_| self.nodes.len() > 2) else { return };
        self.step(Step::CrashAfter(off, 0));
        let first_admin = self.admins[0];
        let others: Vec<_> =
            self.nodes.iter().copied().filter(|node| ![off, first_admin].contains(node)).collect();
        others.iter().for_each(|&node| self.replace(node));
        self.take_over(others[0]);
        self.admins = vec![others[0]];
        self.replace(first_admin);
        self.note(Occurrence::AllOthersReplaced, true);
    }

    fn replace(&mut self, node: NodeIndex) {
        let admin = self.admins[0];
        self.revoke(admin, node);
        self.step(Step::Wipe(node));
        self.revoked.remove(&node);
        let invitation = self.world.invite(admin).expect("an invitation");
        self.world.set_targets(node, vec![target(admin)]);
        self.world.set_mode(node, Mode::Observer);
        self.world.start_invited(node, &invitation);
        self.step(Step::Wait(REMOVAL_TIME));
    }

    fn run(&mut self) {
        for _ in 0..3 {
            self.world.report_transports();
            match self.rng.random_range(0..6) {
                0 => self.revoke_relay(),
                1 => self.double_admin(),
                2 => self.restore_admin(),
                3 => self.contest_invitation(),
                4 => self.replace_all_others(),
                _ => self.act_for_a_while(),
            }
            self.settle();
        }
        self.world.answers.clear();
        self.nodes.iter().for_each(|&node| self.world.step(Step::Allocate(node, "last".to_owned())));
        self.world.step(Step::Wait(5 * SECOND));
        let served =
            self.world.answers.iter().filter(|(_, _, it)| matches!(it, Ok(Answer::Allocated { .. })));
        assert_eq!(served.count(), self.nodes.len(), "{:?}", self.world.answers);
        self.check_unique_addresses(true);
    }
}

/// The world also checks after each event that the agent accepts no peer whose revocation it has ever known.
#[test]
fn histories_keep_addresses_unique_and_revoked_keys_out() {
    let (mut counts, mut slowest) = (BTreeMap::<Occurrence, u64>::new(), Duration::ZERO);
    for seed in seeds(SEEDS) {
        println!("seed {seed}");
        let mut history = History::new(seed);
        history.run();
        slowest = slowest.max(history.slowest_agreement);
        history.occurred.into_iter().for_each(|occurrence| *counts.entry(occurrence).or_default() += 1);
    }
    println!("slowest agreement {slowest:?}; histories with {counts:?}");
    assert!(counts.len() == OCCURRENCES || seeds(SEEDS) != (0..SEEDS), "only {counts:?} occurred");
}
