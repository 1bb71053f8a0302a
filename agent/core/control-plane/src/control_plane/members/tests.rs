//! Control planes with connections that the test makes. Node 1 is the admin node.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use weave_ipam::Mode;
use weave_members::{MembersConfig, StoredLists, sign_request};
use weave_proto::peer::member_exchange::ContentId;
use weave_proto::peer::members::{Denial, MAX_HISTORY, MemberAction, PolicyBundle};
use weave_proto::peer::{
    Features, Hello, MembersMessage, Refusal, RefusalCode, SUPPORTED_VERSIONS, VxlanSource,
};
use weave_proto::{Nickname, PeerKey, PeerUid, codec};
use weave_simnet::Named;
use weave_topology::{Direction, LinkUp, Reason};

use super::*;
use crate::{Config, QueryId, Question};

const ADMIN_KEY: u16 = 60_000;
const INVITATION: u16 = 60_001;

fn name(node: u16) -> PeerName {
    let [high, low] = node.to_be_bytes();
    PeerName::from_bits([2, 0, 0, 0, high, low])
}

fn key(node: u16) -> PeerKey {
    Named(name(node)).sign(&[]).key
}

fn config(node: u16, members: MembersConfig) -> Config {
    let (range, signer) = ("10.32.0.0/16".parse().unwrap(), Arc::new(Named(name(node))));
    let topology = weave_topology::Config {
        name: name(node),
        key: key(node),
        name_of: |key| Named(name(0)).name_of(key),
        signer: signer.clone(),
        uid: PeerUid(1),
        nickname: Nickname::lossy("node"),
        features: Features::FASTDP.with(Features::SLEEVE),
        wire: SUPPORTED_VERSIONS,
        targets: Vec::new(),
        discovery: false,
        conn_limit: None,
        port: 6783,
        range: Some(range),
        founders: None,
        known: Vec::new(),
    };
    let mode = Mode::Seed([name(1)].into());
    Config {
        topology,
        ipam: weave_ipam::Config { me: name(node), signer, range, mode, alone: node == 1 },
        restored: Default::default(),
        paths: Vec::new(),
        outside: Default::default(),
        trust: Default::default(),
        encryption: Default::default(),
        members,
    }
}

struct Node {
    control_plane: ControlPlane,
    hello: Option<Hello>,
    stored: StoredLists,
    received: Vec<Message>,
    other_outputs: Vec<Output>,
}

struct Mesh {
    now: Instant,
    nodes: BTreeMap<u16, Node>,
    /// The ends of each connection, by its number. `None` once it is closed.
    connections: Vec<Option<[u16; 2]>>,
    /// The nodes at which all messages about lists are lost.
    uninformed: BTreeSet<u16>,
}

impl Mesh {
    /// Connects the nodes of `links`, and locks the mesh with the nodes up to `members`.
    #[expect(clippy::disallowed_methods, reason = "the virtual clock needs a start")]
    fn locked(members: u16, links: &[[u16; 2]]) -> Self {
        let mut mesh = Self {
            now: Instant::now(),
            nodes: BTreeMap::new(),
            connections: Vec::new(),
            uninformed: BTreeSet::new(),
        };
        links.iter().for_each(|&[from, to]| mesh.connect(from, to));
        mesh.run(2);
        assert!(
            mesh.nodes.values().flat_map(|node| &node.received).all(|it| !matches!(it, Message::Members(_)))
        );
        mesh.call(1, |control_plane, now| {
            control_plane.set_admin_signer(Some(Arc::new(Named(name(ADMIN_KEY)))), now)
        });
        let peers = (2..=members).map(|node| (key(node), Nickname::lossy("node"))).collect();
        mesh.change(Change::Lock { peers, settings: BTreeMap::new() });
        mesh
    }

    fn start(&mut self, node: u16, members: MembersConfig) {
        let stored = members.saved.clone();
        let control_plane = ControlPlane::new(config(node, members), node.into(), self.now).unwrap();
        self.nodes.insert(
            node,
            Node { control_plane, hello: None, stored, received: Vec::new(), other_outputs: Vec::new() },
        );
        self.deliver();
    }

    fn invite(&mut self, uses: u32) {
        self.change(Change::Invite { key: key(INVITATION), lifetime_secs: 60, uses });
    }

    fn join(&mut self, node: u16, through: u16) {
        let action = MemberAction::Join { key: key(node), nickname: Nickname::lossy("new") };
        let request = Some(sign_request(action, &Named(name(INVITATION))));
        let saved = StoredLists { admin_key: Some(key(ADMIN_KEY)), ..StoredLists::default() };
        self.start(node, MembersConfig { is_enabled: true, saved, request, ..MembersConfig::default() });
        self.connect(node, through);
    }

    fn connect(&mut self, from: u16, to: u16) {
        for node in [from, to] {
            if !self.nodes.contains_key(&node) {
                self.start(node, MembersConfig { is_enabled: true, ..MembersConfig::default() });
            }
        }
        self.connections.push(Some([from, to]));
        let link = self.last_connection();
        for (node, other, direction) in [(from, to, Direction::Outbound), (to, from, Direction::Inbound)] {
            let (hello, [high, low]) = (self.nodes[&other].hello.clone().unwrap(), other.to_be_bytes());
            let addr = SocketAddr::from(([10, 0, high, low], 6783));
            let up = LinkUp {
                link,
                dial: None,
                direction,
                addr,
                local: None,
                is_tcp: false,
                key: key(other),
                nonce: 0,
                hello,
            };
            self.nodes.get_mut(&node).unwrap().control_plane.handle_link_up(up, self.now);
        }
        self.deliver();
    }

    fn last_connection(&self) -> LinkId {
        LinkId(self.connections.len() as u64 - 1)
    }

    fn disconnect(&mut self, link: LinkId, reason: &Reason) {
        for node in self.connections[link.0 as usize].take().into_iter().flatten() {
            self.nodes.get_mut(&node).unwrap().control_plane.handle_link_down(link, reason.clone(), self.now);
        }
    }

    fn call(&mut self, node: u16, call: impl FnOnce(&mut ControlPlane, Instant)) {
        call(&mut self.nodes.get_mut(&node).unwrap().control_plane, self.now);
        self.deliver();
    }

    fn change(&mut self, change: Change) {
        self.call(1, |control_plane, now| assert!(control_plane.change_members(change, now).unwrap().is_new));
    }

    fn command(&mut self, node: u16, command: MembersCommand) {
        self.call(node, |control_plane, now| {
            let proposal = control_plane.propose_members(command, None, now).unwrap();
            control_plane.conclude_members(Some(proposal), now);
        });
    }

    fn deliver(&mut self) {
        while let Some((from, output)) =
            self.nodes.iter_mut().find_map(|(&at, node)| Some((at, node.control_plane.poll_output()?)))
        {
            let node = self.nodes.get_mut(&from).unwrap();
            if let Output::Send { link, message } = output {
                self.send(from, link, message);
            } else if let Output::Close { link, refusal } = &output {
                self.disconnect(*link, &refusal.into());
            } else if let Output::Hello(hello) = output {
                node.hello = Some(hello);
            } else if let Output::Persist(ops) = &output
                && let Some(StoreOp::Members(lists)) = ops.last()
            {
                node.stored.clone_from(lists);
            } else {
                node.other_outputs.push(output);
            }
        }
    }

    fn send(&mut self, from: u16, link: LinkId, message: Message) {
        if let Message::Members(MembersMessage::Inventory(inventory)) = &message {
            assert_eq!(
                inventory.lists,
                Vec::from_iter(self.nodes[&from].stored.lists.iter().map(ContentId::from))
            );
        }
        let Some(to) = self.connections[link.0 as usize].into_iter().flatten().find(|&end| end != from)
        else {
            return;
        };
        if !(self.uninformed.contains(&to) && matches!(message, Message::Members(_))) {
            let node = self.nodes.get_mut(&to).unwrap();
            node.received.push(message.clone());
            node.control_plane.handle_message(link, message, self.now);
        }
    }

    fn run(&mut self, seconds: u64) {
        let end = self.now + Duration::from_secs(seconds);
        loop {
            self.deliver();
            let timers = self
                .nodes
                .iter()
                .filter_map(|(&number, node)| Some((node.control_plane.poll_timeout()?.0, number)));
            let Some((at, node)) = timers.min().filter(|(at, _)| *at <= end) else { break };
            self.now = self.now.max(at);
            self.call(node, ControlPlane::handle_timeout);
        }
        self.now = end;
    }

    fn view(&self, node: u16) -> &MembersView {
        self.nodes[&node].control_plane.members()
    }

    fn knows(&self, node: u16, other: u16) -> bool {
        self.nodes[&node].control_plane.topology.known_peer(name(other)).is_some()
    }

    /// Returns the lengths of the frames with lists that a node has received since the last call.
    fn take_list_lengths(&mut self, node: u16) -> Vec<usize> {
        let received = self.nodes.get_mut(&node).unwrap().received.drain(..);
        let lists =
            received.filter(|message| matches!(message, Message::Members(MembersMessage::List { .. })));
        lists.map(|message| codec::encode(&message, SUPPORTED_VERSIONS.1).unwrap().len()).collect()
    }
}

#[test]
fn unlisted_key_gets_only_a_refusal_until_the_unlock() {
    let mut mesh = Mesh::locked(2, &[[2, 1]]);
    let bundle = PolicyBundle { files: [("a.yaml".to_owned(), "{}".to_owned())].into() };
    mesh.command(1, MembersCommand::Configure { settings: [].into(), policies: Some(bundle.clone()) });
    assert_eq!(mesh.view(2).policies.as_deref(), Some(&bundle));
    mesh.connect(3, 2);
    let wanted = ContentId::from(&mesh.nodes[&2].stored.lists[0]);
    for request in [MembersMessage::ListRequest { wanted, base: None }, MembersMessage::PoliciesRequest] {
        mesh.send(3, mesh.last_connection(), Message::Members(request));
    }
    mesh.run(3);
    assert_eq!(mesh.nodes[&3].received, []);
    assert_eq!(mesh.view(3).refusal, Some(Denial::NotMember.into()));
    assert!(!mesh.knows(2, 3));

    mesh.change(Change::Unlock);
    mesh.connect(3, 2);
    mesh.run(1);
    assert!(mesh.knows(1, 3) && mesh.view(3).refusal.is_none());
}

#[test]
fn revoked_peer_is_cut_off_behind_an_uninformed_neighbour() {
    let mut mesh = Mesh::locked(3, &[[2, 1], [3, 2]]);
    assert!(mesh.knows(1, 3));
    mesh.uninformed.insert(2);
    mesh.change(Change::Revoke { peers: vec![name(3)], keep_invitation: false });
    let has_output = |mesh: &Mesh, test: fn(&Output) -> bool| mesh.nodes[&1].other_outputs.iter().any(test);
    assert!(has_output(&mesh, |output| matches!(output, Output::CloseSessions(peer) if *peer == name(3))));
    let timeout = Duration::from_secs(5);
    let question = Question { id: QueryId(1), peer: name(1), text: "{}".to_owned(), timeout, max_answer: 9 };
    mesh.call(3, |control_plane, now| control_plane.ask(question, now));
    mesh.run(30);
    assert!(mesh.nodes[&1].received.iter().any(|message| matches!(message, Message::Query(_))));
    assert!(!has_output(&mesh, |output| matches!(output, Output::Query { .. })));
    assert!(mesh.knows(2, 3) && !mesh.knows(1, 3));

    mesh.uninformed.clear();
    mesh.run(14);
    assert!(!mesh.knows(2, 3));
    assert_eq!(mesh.view(3).refusal, Some(Denial::Revoked.into()));
}

#[test]
fn join_costs_each_node_of_5000_one_short_difference() {
    let mut mesh = Mesh::locked(4999, &[[2, 1], [3, 1], [3, 2]]);
    mesh.invite(1);
    assert!(mesh.take_list_lengths(3)[0] > 200_000);
    mesh.join(0, 2);
    assert_eq!(mesh.view(3).list.as_ref().unwrap().members.len(), 5000);
    let lengths = mesh.take_list_lengths(3);
    assert!(matches!(lengths[..], [..400]), "{lengths:?}");
}

#[test]
fn simultaneous_joins_share_lists_and_the_surplus_is_refused() {
    let mut mesh = Mesh::locked(2, &[[2, 1]]);
    mesh.invite(10);
    mesh.take_list_lengths(2);
    (10..=20).for_each(|node| mesh.join(node, 2));
    mesh.run(2);
    assert_eq!(mesh.take_list_lengths(2).len(), 3);
    assert!((10..20).all(|node| mesh.knows(1, node)));
    assert_eq!([mesh.view(1).decisions, mesh.view(2).decisions], [10, 0]);
    assert_eq!(mesh.view(20).refusal, Some(Denial::InvitationUsed.into()));
}

#[test]
fn advertisement_that_precedes_the_list_is_requested_again() {
    let mut mesh = Mesh::locked(3, &[[2, 1], [3, 2]]);
    mesh.invite(1);
    mesh.uninformed.insert(3);
    mesh.join(4, 2);
    mesh.run(1);
    assert!(!mesh.knows(3, 4));
    mesh.uninformed.clear();
    mesh.change(Change::Set([("mtu".to_owned(), "1300".to_owned())].into()));
    mesh.run(1);
    assert!(mesh.knows(3, 4));
}

#[test]
fn absent_members_get_the_list_from_a_newer_member() {
    // Node 2 misses the join, and node 3 even the lock.
    let mut mesh = Mesh::locked(3, &[[2, 1]]);
    mesh.disconnect(LinkId(0), &"silent".into());
    mesh.invite(1);
    mesh.join(4, 1);
    for node in [2, 3] {
        mesh.connect(node, 4);
        assert!(mesh.knows(node, 4) && mesh.knows(4, node));
        assert_eq!(mesh.view(node).list, mesh.view(1).list);
    }
}

#[test]
fn join_waits_for_the_admin_node_whose_clock_decides() {
    let mut mesh = Mesh::locked(2, &[[2, 1]]);
    mesh.invite(1);
    mesh.disconnect(LinkId(0), &"silent".into());
    mesh.join(3, 2);
    mesh.run(8);
    assert_eq!(mesh.view(3).refusal.as_ref().unwrap().code, RefusalCode::AdmissionPending);
    mesh.connect(2, 1);
    mesh.call(1, |control_plane, now| control_plane.set_wall_clock(1000, now));
    mesh.connect(3, 2);
    mesh.run(1);
    assert_eq!(mesh.view(3).refusal, Some(Denial::InvitationExpired.into()));
}

#[test]
fn member_that_missed_an_invitation_does_not_deny_it() {
    let mut mesh = Mesh::locked(2, &[[2, 1]]);
    mesh.disconnect(LinkId(0), &"silent".into());
    mesh.invite(1);
    mesh.join(3, 2);
    mesh.run(4);

    // The route to the admin node returns before its list arrives.
    mesh.uninformed.insert(2);
    mesh.connect(2, 1);
    mesh.run(2);
    assert_eq!(mesh.view(3).refusal, None);

    mesh.uninformed.clear();
    mesh.change(Change::Set([("mtu".to_owned(), "1300".to_owned())].into()));
    mesh.run(1);
    assert!(mesh.knows(1, 3));
}

#[test]
fn restored_admin_node_denies_no_invitation_while_it_compares() {
    let mut mesh = Mesh::locked(2, &[[2, 1]]);
    let saved = mesh.nodes[&1].stored.clone();
    mesh.invite(1);
    mesh.disconnect(LinkId(0), &"silent".into());
    let admin: Arc<dyn Signer> = Arc::new(Named(name(ADMIN_KEY)));
    mesh.start(1, MembersConfig { is_enabled: true, saved, admin: Some(admin), ..MembersConfig::default() });
    mesh.join(3, 1);
    mesh.run(4);
    assert_eq!(mesh.view(3).refusal, None);
    mesh.connect(2, 1);
    mesh.run(2);
    assert!(mesh.knows(1, 3));
}

#[test]
fn invitation_of_a_backup_waits_until_the_operator_accepts_it() {
    let mut mesh = Mesh::locked(2, &[[2, 1]]);
    mesh.invite(1);
    mesh.disconnect(LinkId(0), &"silent".into());
    let mut saved = mesh.nodes[&1].stored.clone();
    saved.journal.is_restored = true;
    let admin: Arc<dyn Signer> = Arc::new(Named(name(ADMIN_KEY)));
    mesh.start(1, MembersConfig { is_enabled: true, saved, admin: Some(admin), ..MembersConfig::default() });
    mesh.join(3, 1);
    mesh.run(9);
    assert_eq!(mesh.view(3).refusal.as_ref().unwrap().code, RefusalCode::AdmissionPending);

    mesh.command(1, MembersCommand::Accept);
    mesh.connect(3, 1);
    mesh.run(2);
    assert!(mesh.knows(1, 3));
}

#[test]
fn invitation_that_the_admin_node_lacks_is_denied() {
    for through in [1, 2] {
        let mut mesh = Mesh::locked(2, &[[2, 1]]);
        mesh.join(3, through);
        mesh.run(3);
        assert_eq!(mesh.view(3).refusal, Some(Denial::InvitationUnknown.into()));
    }
}

#[test]
fn flood_of_strangers_does_not_displace_an_invited_node() {
    let mut mesh = Mesh::locked(2, &[[2, 1]]);
    mesh.invite(1);
    mesh.disconnect(LinkId(0), &"silent".into());
    mesh.join(3, 2);
    (4..200).for_each(|stranger| mesh.connect(stranger, 2));
    assert_eq!(mesh.connections.iter().flatten().count(), 128);
    mesh.connect(2, 1);
    mesh.run(5);
    assert!(mesh.knows(1, 3) && !mesh.knows(2, 199));
}

#[test]
fn false_refusal_changes_nothing_but_a_leave_does() {
    let mut mesh = Mesh::locked(3, &[[3, 2], [2, 1], [3, 1]]);
    let before = mesh.view(3).clone();
    mesh.disconnect(LinkId(0), &Reason::from(&Refusal::from(Denial::Revoked)));
    mesh.run(1);
    assert_eq!(*mesh.view(3), before);
    mesh.call(3, |control_plane, now| {
        control_plane.leave_members(sign_request(MemberAction::Leave, &Named(name(3))), now)
    });
    mesh.run(1);
    assert_eq!(mesh.view(3).refusal, Some(Denial::NotMember.into()));
    assert!(!mesh.knows(2, 3));
}

#[test]
fn list_of_a_new_admin_key_waits_for_trust() {
    let mut mesh = Mesh::locked(2, &[[2, 1]]);
    mesh.call(1, |control_plane, now| control_plane.set_admin_signer(Some(Arc::new(Named(name(777)))), now));
    mesh.change(Change::NewKey);
    mesh.take_list_lengths(2);
    mesh.run(30);
    assert!(mesh.take_list_lengths(2).is_empty());
    assert_eq!(mesh.view(2).other_admin, [name(1)].into());
    mesh.command(2, MembersCommand::Trust(key(777)));
    assert_eq!(mesh.view(2).list, mesh.view(1).list);
    assert!(mesh.view(1).other_admin.is_empty() && mesh.view(2).other_admin.is_empty());
}

#[test]
fn list_of_a_revoked_node_with_the_admin_key_is_ignored() {
    let mut mesh = Mesh::locked(2, &[[2, 1]]);
    let saved = mesh.nodes[&2].stored.clone();
    mesh.change(Change::Revoke { peers: vec![name(2)], keep_invitation: false });
    let admin: Arc<dyn Signer> = Arc::new(Named(name(ADMIN_KEY)));
    mesh.start(2, MembersConfig { is_enabled: true, saved, admin: Some(admin), ..MembersConfig::default() });
    mesh.run(6);
    mesh.call(2, |control_plane, now| {
        assert!(control_plane.change_members(Change::TakeOver, now).unwrap().is_new)
    });
    mesh.connect(2, 1);
    mesh.run(5);
    assert!(mesh.view(1).is_admin);
}

#[test]
fn agent_in_kubernetes_ignores_an_offered_list() {
    let mut mesh = Mesh::locked(3, &[[2, 1]]);
    mesh.start(3, MembersConfig::default());
    mesh.connect(3, 1);
    for message in mesh.nodes[&2].received.clone().into_iter().filter(|it| matches!(it, Message::Members(_)))
    {
        mesh.send(1, mesh.last_connection(), message);
    }
    mesh.run(1);
    assert_eq!(*mesh.view(3), MembersView::default());
}

#[test]
fn admin_node_forgets_old_revoked_peers_without_addresses() {
    let mut mesh = Mesh::locked(200, &[[2, 1]]);
    mesh.change(Change::Revoke { peers: (3..=200).map(name).collect(), keep_invitation: false });
    mesh.run(11);
    assert_eq!(mesh.view(2).list.as_ref().unwrap().revoked.len(), MAX_HISTORY);
}

#[test]
fn late_handshake_does_not_replace_the_links_vxlan_source() {
    let mut mesh = Mesh::locked(3, &[[2, 1], [3, 2]]);
    let of_handshake = "2001:db8::1".parse().unwrap();
    let of_link = "192.0.2.1".parse().unwrap();
    let accepts = |mesh: &Mesh, addr| mesh.nodes[&3].control_plane.overlay.table().vxlan_from.contains(&addr);
    mesh.call(3, |control_plane, now| control_plane.handle_vxlan_source(name(1), of_handshake, now));
    assert!(accepts(&mesh, of_handshake));

    mesh.connect(3, 1);
    mesh.send(1, mesh.last_connection(), Message::VxlanSource(VxlanSource { addr: of_link }));
    mesh.call(3, |control_plane, now| control_plane.handle_vxlan_source(name(1), of_handshake, now));
    assert!(accepts(&mesh, of_link));
}

#[test]
fn open_proposal_blocks_a_command_that_signs_nothing() {
    let mut mesh = Mesh::locked(2, &[[2, 1]]);
    mesh.call(1, |control_plane, now| {
        let _open = control_plane.propose_members(MembersCommand::Accept, None, now).unwrap();
        let second = control_plane.propose_members(MembersCommand::Accept, None, now);
        assert_eq!(second.unwrap_err(), ChangeError::Busy);
    });
}

#[test]
fn unstored_proposal_reaches_no_node_and_delays_joins() {
    let mut mesh = Mesh::locked(2, &[[2, 1]]);
    mesh.invite(1);
    let before = mesh.view(1).list.clone();
    let unlock = MembersCommand::Change(Change::Unlock);
    mesh.call(1, |control_plane, now| assert!(control_plane.propose_members(unlock, None, now).is_ok()));
    mesh.join(3, 2);
    mesh.run(2);
    assert_eq!([&mesh.view(1).list, &mesh.view(2).list], [&before; 2]);

    mesh.call(1, |control_plane, now| control_plane.conclude_members(None, now));
    mesh.run(2);
    assert!(mesh.knows(1, 3) && mesh.view(2).list.as_ref().unwrap().locked.value);
}
