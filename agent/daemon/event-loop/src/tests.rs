use std::net::{IpAddr, Ipv4Addr};

use tokio::sync::{oneshot, watch};
use weave_ipam::{Mode, Request};
use weave_os::task;
use weave_paths::EncryptionPolicy;
use weave_proto::codec::{advertisement_text, pods_text};
use weave_proto::local::cni::AttachmentKey;
use weave_proto::local::status::{EncryptionStatus, NodeStatus, ProblemStatus, Status};
use weave_proto::peer::{
    AdvertisedLink, Advertisement, AdvertisementSignature, AnnouncementSignature, Features, GossipVersion,
    Hello, Message, PodAnnouncement, SUPPORTED_VERSIONS, Signer as _, VxlanSource,
};
use weave_proto::{Cidr, Nickname, PeerName, PeerUid};
use weave_state_files::identity::{self, Identity};
use weave_status::{StatusReceiver, complete_status};
use weave_topology::{Direction, LinkId, LinkUp};

use super::effect::Effect;
use super::status_publisher::StaticStatus;
use super::*;

/// How many advertisements a member sends at once, and how many reports its invented peers cause.
const ADVERTISEMENTS: usize = 100_000;

/// How many batches of effects may be performed before the answer: one waits to be performed, the next one
/// waits for a place.
const MAX_BATCHES: usize = 3;

#[tokio::test]
async fn a_request_waits_for_one_portion_of_a_flood() {
    let (inputs, requests) = mpsc::channel(8);
    let (events, happened) = mpsc::channel(ADVERTISEMENTS);
    let (reports, reported) = mpsc::unbounded_channel();
    let (effects, mut performed) = mpsc::channel(1);
    let me = Identity::generate(PeerUid(1)).unwrap();
    let link = link_up();
    inputs.try_send(Input::Peer(PeerEvent::LinkUp(Box::new(link.clone())))).ok().unwrap();
    let advertisement = invented(Vec::new());
    for _ in 0..ADVERTISEMENTS {
        let message = Message::Topology(vec![advertisement.clone()]);
        events.try_send(PeerEvent::Message { link: link.link, message }).unwrap();
        let message = Message::VxlanSource(VxlanSource { addr: Ipv4Addr::LOCALHOST.into() });
        reports.send(DriverEvent::Link(link.link, message)).unwrap();
    }
    let inbox = Inbox { inputs: requests, events: happened, reports: reported, new_pods: mpsc::channel(1).1 };
    let event_loop =
        EventLoop::new(control_plane(&me, &[]), inbox, effects, mpsc::channel(1).0, publisher(&me).0);
    let _running = task::spawn("event_loop", event_loop.run());

    // The control plane itself causes the first batch. The second one shows that the flood has begun.
    for _ in 0..2 {
        performed.recv().await.unwrap();
    }
    let (caller, _answer) = oneshot::channel();
    let key = AttachmentKey { container: "pod".to_owned(), interface: "eth0".to_owned() };
    inputs.try_send(Input::Request(Request::Allocate { key, port: None }, caller)).ok().unwrap();
    let mut batches = 0;
    let is_answer = |effect: &Effect| matches!(effect, Effect::Reply(_, result) if result.is_ok());
    while !performed.recv().await.unwrap().effects.iter().any(is_answer) {
        batches += 1;
    }
    assert!(batches <= MAX_BATCHES, "{batches} batches came before the answer");
    assert!(
        events.capacity() < ADVERTISEMENTS / 2,
        "{} advertisements were handled before the answer",
        events.capacity()
    );
}

/// Returns a control plane with a neighbour and `peers` other peers, each with `links` links.
fn large_peer(me: &Identity, peers: usize, links: u16, now: Instant) -> ControlPlane {
    let link = link_up();
    let addr = link.addr;
    let link_advertisement = |number: u16| {
        let [high, low] = number.to_be_bytes();
        AdvertisedLink { peer: PeerName::from_bits([2, 0, 0, 0, high, low]), addr, outbound: true }
    };
    let links: Vec<AdvertisedLink> = (0..links).map(link_advertisement).collect();
    let mut control_plane = control_plane(me, &[]);
    control_plane.handle_link_up(link.clone(), now);
    let advertisements = (0..peers).map(|_| invented(links.clone()));
    control_plane.handle_message(link.link, Message::Topology(advertisements.collect()), now);
    control_plane
}

/// Requests the complete status. Returns how many peers have `links` links in it.
fn ask(
    publisher: &mut status_publisher::StatusPublisher,
    control_plane: &ControlPlane,
    links: usize,
) -> usize {
    let (request, mut answer) = oneshot::channel();
    publisher.add_request(request);
    publisher.publish_if_due(control_plane, publisher.due().unwrap());
    answer.try_recv().unwrap().router.peers.iter().filter(|peer| peer.links.len() == links).count()
}

#[test]
fn very_many_links_are_listed_in_several_answers() {
    const PEERS: usize = 120;
    let (now, me) = (Instant::now(), Identity::generate(PeerUid(1)).unwrap());
    let (control_plane, (mut publisher, _status)) = (large_peer(&me, PEERS, 1_000, now), publisher(&me));
    publisher.publish(&control_plane, now);
    assert!((1..PEERS).contains(&ask(&mut publisher, &control_plane, 1_000)));
    assert_eq!((ask(&mut publisher, &control_plane, 1_000), publisher.due()), (PEERS, None));
}

#[test]
fn large_mesh_lists_its_peers_only_on_request() {
    const PEERS: usize = 4_998;
    let (now, me) = (Instant::now(), Identity::generate(PeerUid(1)).unwrap());
    let address = Some(Ipv4Addr::new(10, 32, 0, 1).into());
    let (node, receiver) = watch::channel(NodeStatus { address, ..NodeStatus::default() });
    let (control_plane, (mut publisher, status)) =
        (large_peer(&me, PEERS, 18, now), publisher_of(&me, receiver));
    let updates = (0..600).filter(|&step| {
        publisher.mark_changed();
        publisher.publish_if_due(&control_plane, now + step * Duration::from_millis(100))
    });
    assert_eq!(updates.count(), 12, "a minute with ten changes per second");
    assert!(status.borrow().is_ready() && status.borrow().router.peers.is_empty());

    let routine = publisher.due().unwrap();
    node.send_modify(|node| node.hidden = true);
    assert!(publisher.due().unwrap() < routine, "`weave hide` waits for the node's state");
    assert_eq!(ask(&mut publisher, &control_plane, 18), PEERS);
    assert!(status.borrow().node.hidden && status.borrow().router.peers.is_empty());

    let (request, mut answer) = oneshot::channel();
    publisher.add_request(request);
    publisher.publish_if_due(&control_plane, now);
    assert!(answer.try_recv().is_err(), "a pause follows each answer");
}

#[tokio::test]
async fn event_loop_answers_requests_for_the_complete_status() {
    let me = Identity::generate(PeerUid(1)).unwrap();
    let (control_plane, (publisher, mut status)) = (large_peer(&me, 40, 8, Instant::now()), publisher(&me));
    let ((_inputs, inputs), (effects, _performed)) = (mpsc::channel(1), mpsc::channel(1_000));
    let (events, reports, new_pods) = (mpsc::channel(1).1, mpsc::unbounded_channel().1, mpsc::channel(1).1);
    let inbox = Inbox { inputs, events, reports, new_pods };
    let event_loop = EventLoop::new(control_plane, inbox, effects, mpsc::channel(1).0, publisher);
    let running = task::spawn("event_loop", event_loop.run());
    status.changed().await.unwrap();
    assert!(status.borrow().router.peers.is_empty());
    assert!(complete_status(&status).await.router.peers.len() > 40);

    drop(running);
    let last = complete_status(&status).await;
    assert!(last.problems.iter().any(|problem| problem.summary.contains("lists no peers")));
}

#[test]
fn status_has_the_universe_and_the_port_before_the_event_loop_runs() {
    let me = Identity::generate(PeerUid(1)).unwrap();
    let (publisher, status) = publisher(&me);
    let (events, reports, new_pods) = (mpsc::channel(1).1, mpsc::unbounded_channel().1, mpsc::channel(1).1);
    let inbox = Inbox { inputs: mpsc::channel(1).1, events, reports, new_pods };
    let _event_loop =
        EventLoop::new(control_plane(&me, &[]), inbox, mpsc::channel(1).0, mpsc::channel(1).0, publisher);

    let status = status.borrow();
    assert!(status.ipam.as_ref().is_some_and(|ipam| ipam.universe.is_some()));
    assert_eq!(status.router.port, 6783);
    assert!(!status.is_ready());
}

#[tokio::test]
async fn announced_pods_are_sent_and_received_through_the_event_loop() {
    let (inputs, requests) = mpsc::channel(8);
    let (events, happened) = mpsc::channel(8);
    let (_reports, reported) = mpsc::unbounded_channel();
    let (effects, mut performed) = mpsc::channel(8);
    let (pods, mut announced) = mpsc::channel(1);
    let me = Identity::generate(PeerUid(1)).unwrap();
    let member = Identity::generate(PeerUid(1)).unwrap();
    let link = link_with(&member);
    let (src, id) = (link.hello.name, link.link);
    let control_plane = control_plane(&me, &[src]);
    let owned_by = |peer| match control_plane.ipam().ranges()[&peer][0].first() {
        IpAddr::V4(address) => PodAddress { namespace: "shop".to_owned(), name: "web-0".to_owned(), address },
        IpAddr::V6(address) => panic!("{address} is not in the range"),
    };
    let (own, other) = (owned_by(me.name()), owned_by(src));
    let (attached, new_pods) = mpsc::channel(1);
    let inbox = Inbox { inputs: requests, events: happened, reports: reported, new_pods };
    let event_loop = EventLoop::new(control_plane, inbox, effects, pods, publisher(&me).0);
    let _running = task::spawn("event_loop", event_loop.run());

    inputs.send(Input::Peer(PeerEvent::LinkUp(Box::new(link)))).await.ok().unwrap();
    // The queue holds only the first of the two pods.
    let pods = vec![other.clone(), other.clone()];
    let number = weave_proto::peer::AnnouncementNumber { uid: member.uid(), count: 1 };
    let signature = AnnouncementSignature { number, value: member.sign(&pods_text(&pods, number)).into() };
    let announcement = PodAnnouncement { src, dst: vec![me.name()], hops_left: 0, pods, signature };
    for message in
        [Message::Topology(vec![advertisement_of(&member, Vec::new())]), Message::PodAddresses(announcement)]
    {
        events.send(PeerEvent::Message { link: id, message }).await.unwrap();
    }
    assert_eq!(announced.recv().await, Some(other));
    assert!(announced.try_recv().is_err());

    let is_announcement = |effect: &Effect| {
        let Effect::Send { message: Message::PodAddresses(sent), .. } = effect else {
            return false;
        };
        sent.dst == [src] && sent.pods == [own.clone()]
    };
    // The member becomes reachable a moment after its link is up.
    let deadline = Instant::now() + weave_lab::wait::deadline();
    loop {
        assert!(Instant::now() < deadline, "the pod is not announced");
        let _ = attached.try_send(vec![own.clone()]);
        let batch = tokio::time::timeout(Duration::from_millis(20), performed.recv()).await;
        if batch.is_ok_and(|batch| batch.unwrap().effects.iter().any(is_announcement)) {
            break;
        }
    }
}

#[test]
fn published_status_matches_its_schema_and_names_unreachable_owners() {
    let (me, other) = (Identity::generate(PeerUid(1)).unwrap(), Identity::generate(PeerUid(1)).unwrap());
    let (mut publisher, status) = publisher(&me);
    publisher.publish(&control_plane(&me, &[other.name()]), Instant::now());
    let status = status.borrow();
    weave_status::samples::schema::assert_valid(&status);
    let detail = format!("{} (has never proved its key to this agent)", other.name());
    let is_named = |problem: &ProblemStatus| problem.detail.as_ref() == Some(&detail);
    assert!(status.problems.iter().any(is_named), "{:?}", status.problems);
}

/// Returns a control plane that shares the range with the peers `others`.
fn control_plane(me: &Identity, others: &[PeerName]) -> ControlPlane {
    let universe: Cidr = "10.32.0.0/16".parse().unwrap();
    let topology = weave_topology::Config {
        wire: SUPPORTED_VERSIONS,
        name: me.name(),
        key: me.key(),
        name_of: identity::name_of,
        signer: std::sync::Arc::new(me.clone()),
        uid: me.uid(),
        nickname: Nickname::lossy("node"),
        features: Features::FASTDP,
        targets: Vec::new(),
        discovery: true,
        conn_limit: None,
        port: 6783,
        range: Some(universe),
        founders: None,
        known: Vec::new(),
    };
    let mode = Mode::Seed(others.iter().copied().chain([me.name()]).collect());
    let signer = std::sync::Arc::new(me.clone());
    let config = weave_control_plane::Config {
        topology,
        ipam: weave_ipam::Config { me: me.name(), signer, range: universe, mode, alone: true },
        restored: weave_ipam::Restored::default(),
        paths: Vec::new(),
        outside: Default::default(),
        trust: Default::default(),
        members: Default::default(),
        encryption: EncryptionPolicy::default(),
    };
    ControlPlane::new(config, 1, Instant::now()).unwrap()
}

fn publisher(me: &Identity) -> (status_publisher::StatusPublisher, StatusReceiver) {
    publisher_of(me, watch::channel(NodeStatus::default()).1)
}

fn publisher_of(
    me: &Identity,
    node: watch::Receiver<NodeStatus>,
) -> (status_publisher::StatusPublisher, StatusReceiver) {
    let fixed = StaticStatus {
        tcp_port: None,
        names: &weave_proto::names::USUAL,
        port: 6783,
        discovery: true,
        conn_limit: None,
        encryption: EncryptionStatus::default(),
        warnings: Vec::new(),
    };
    let base = Status::starting(me.name(), Nickname::lossy("node"), me.uid());
    let notes = watch::channel(BTreeMap::new()).1;
    status_publisher::StatusPublisher::new(base, fixed, node, notes)
}

/// Returns a new link with a member.
fn link_up() -> LinkUp {
    link_with(&Identity::generate(PeerUid(1)).unwrap())
}

fn link_with(member: &Identity) -> LinkUp {
    let hello = Hello {
        nonce: 1,
        instance: 2,
        features: Features::REQUIRED.with(Features::FASTDP),
        ..weave_lab::hello(member.name(), member.uid())
    };
    let addr = (Ipv4Addr::LOCALHOST, 6783).into();
    LinkUp {
        is_tcp: false,
        link: LinkId(1),
        dial: None,
        direction: Direction::Inbound,
        addr,
        local: None,
        key: member.key(),
        nonce: 3,
        hello,
    }
}

/// Returns the advertisement of a new peer with these links.
fn invented(links: Vec<AdvertisedLink>) -> Advertisement {
    advertisement_of(&Identity::generate(PeerUid(1)).unwrap(), links)
}

fn advertisement_of(identity: &Identity, links: Vec<AdvertisedLink>) -> Advertisement {
    let mut advertisement = Advertisement {
        name: identity.name(),
        key: identity.key(),
        uid: PeerUid(1),
        version: GossipVersion(1),
        nickname: Nickname::lossy("invented"),
        overlay: None,
        free: 0,
        features: Features::FASTDP,
        links,
        signature: None,
    };
    let signature = identity.sign(&advertisement_text(&advertisement, None)).into();
    advertisement.signature = Some(AdvertisementSignature { local: None, value: signature });
    advertisement
}
