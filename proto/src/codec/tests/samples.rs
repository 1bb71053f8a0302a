//! Examples of all messages, and strategies that generate any message.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use proptest::collection::{btree_map, btree_set, vec};
use proptest::option;
use proptest::prelude::*;

use crate::containers::Item;
use crate::local::control::{Failure, FailureCode};
use crate::peer::checkpoint::{
    Base, Checkpoint, CheckpointState, ImportedEntry, Opinion, Owner, SignedCheckpoint, Stance,
};
use crate::peer::containers::ContainerListing;
use crate::peer::directory::{Changes, Difference};
use crate::peer::directory::{DirectoryMessage, Entries, Listing, NameEntry};
use crate::peer::exits::{ExitListing, ExitReport, Uplink};
use crate::peer::ipam::{
    Accepted, Ballot, Candidacy, Decision, Donation, Electorate, Founding, HeirProposal, IpamPhase, Removal,
    RemovalOpinion, Signature, SpaceNeed, UniverseState, Vote,
};
use crate::peer::labels::{LabelledContainer, NodeLabels};
use crate::peer::query::MAX_ANSWER;
use crate::peer::settings::ListedSettings;
use crate::peer::topology::GossipVersion;
use crate::peer::{
    AdvertisedLink, Advertisement, AdvertisementSignature, AnnouncementNumber, AnnouncementSignature,
    BareSignature, Digest, DualAddress, EncryptionTerms, Features, FrameUnicast, HandshakeStep, Hello,
    Introduction, IpamState, IpamUnicast, MeshHandshake, Message, PodAddress, PodAnnouncement, QueryMessage,
    QueryStep, QueryUnicast, Reachability, Refusal, RefusalCode, RosterCheck, SessionOffer, SpaceMessage,
    Summary, UniverseId, VersionStamp, VxlanSource, WireVersion,
};
use crate::{Cidr, Nickname, PeerKey, PeerName, PeerUid};

/// The messages in golden files, with the names of the files. Add a line for each new form.
pub(super) fn pinned() -> Vec<(&'static str, Message)> {
    let stranger = Hello { range: None, universe: None, founders: None, ..hello() };
    let granted = SpaceMessage::Granted { token: 7, state: Box::new(electing()) };
    let request =
        |want| SpaceMessage::Request { token: 7, universe: UniverseId(0x1122_3344_5566_7788), want };
    let messages = vec![
        ("hello", Message::Hello(hello())),
        ("hello_without_options", Message::Hello(stranger)),
        ("refusal", Message::Refusal(refusal())),
        ("topology_sealed", Message::Topology(vec![signed_advertisement(), advertisement(0)])),
        ("digest", Message::Digest(digest())),
        ("want", Message::AdvertisementRequest(vec![name(1), name(2)])),
        ("news", Message::News(digest().advertisements)),
        ("summary", Message::Summary(Summary { advertisements: digest().advertisements[0].hash(), ipam: 7 })),
        ("ipam", Message::Ipam(Box::new(state(IpamPhase::Founded(Box::new(founded())))))),
        ("donations", Message::Donations(founded().donations)),
        ("ipam_checkpoint", Message::Ipam(Box::new(checkpointed(Base::Checkpoint(signed_checkpoint()))))),
        ("ipam_imported", Message::Ipam(Box::new(checkpointed(Base::Imported(vec![imported()]))))),
        ("ipam_electing", Message::Ipam(Box::new(electing()))),
        ("directed", Message::Directed(directed(request(SpaceNeed::Balance { owned: 300 })))),
        ("directed_share", Message::Directed(directed(request(SpaceNeed::Share)))),
        ("directed_address", Message::Directed(directed(request(SpaceNeed::Address([10, 32, 0, 9].into()))))),
        ("directed_leftover", Message::Directed(directed(request(SpaceNeed::Leftover)))),
        ("directed_granted", Message::Directed(directed(granted))),
        ("directed_denied", Message::Directed(directed(SpaceMessage::Denied { token: 7 }))),
        ("terms", Message::Terms(EncryptionTerms { allows_plaintext: true })),
        ("introduction", Message::Introduction(Introduction { step: 3 })),
        (
            "roster_check",
            Message::RosterCheck(RosterCheck::Saved("10.47.255.0/24".parse::<Cidr>().unwrap().into())),
        ),
        ("reachability", sender_at([192, 0, 2, 7], (0x2001_0db8 << 96) | 7, 6783)),
        ("offer", Message::Offer(offer())),
        ("vxlan_source", Message::VxlanSource(VxlanSource { addr: [192, 0, 2, 7].into() })),
        ("directory", Message::Directory(DirectoryMessage::Listing(Box::new(listing())))),
        ("directory_news", Message::Directory(DirectoryMessage::News(digest().advertisements))),
        ("directory_request", Message::Directory(DirectoryMessage::Request(vec![name(1)]))),
        ("directory_summary", Message::Directory(DirectoryMessage::Summary(7))),
        ("labels", Message::Labels(DirectoryMessage::Listing(Box::new(labels())))),
        ("containers", Message::Containers(DirectoryMessage::Listing(Box::new(containers())))),
        ("containers_changes", Message::Containers(DirectoryMessage::Changes(Box::new(container_changes())))),
        (
            "containers_request",
            Message::Containers(DirectoryMessage::ChangesRequest(vec![containers().stamp()])),
        ),
        ("settings", Message::Settings(DirectoryMessage::Listing(Box::new(settings())))),
        ("exits", Message::Exits(DirectoryMessage::Listing(Box::new(exits())))),
        ("routed", Message::Routed(routed())),
        ("pod_addresses_sealed", Message::PodAddresses(pods())),
        ("query", Message::Query(query(QueryStep::Ask("{\"query\":\"status\"}".to_owned())))),
        ("query_fetch", Message::Query(query(QueryStep::Fetch(65_536)))),
        ("query_end", Message::Query(query(QueryStep::End))),
        ("query_accepted", Message::Query(query(QueryStep::Accepted))),
        ("query_part", Message::Query(query(QueryStep::Part { from: 0, total: 2, bytes: b"{}".to_vec() }))),
        ("query_failed", Message::Query(query(QueryStep::failed(&Failure::new(FailureCode::Busy, "busy"))))),
        ("handshake", Message::Handshake(handshake())),
        ("handshake_ask", Message::Handshake(MeshHandshake { step: HandshakeStep::Request, ..handshake() })),
    ];
    [messages, super::members::pinned()].concat()
}

pub(super) fn hello() -> Hello {
    Hello {
        lowest: WireVersion(1),
        highest: WireVersion(2),
        name: name(1),
        uid: PeerUid(3),
        nickname: Nickname::lossy("node-1"),
        nonce: 0x0102_0304_0506_0708,
        instance: 0x1112_1314_1516_1718,
        range: Some("10.32.0.0/12".parse().unwrap()),
        universe: Some(UniverseId(0x2122_2324_2526_2728)),
        founders: Some(3),
        features: Features::FASTDP,
    }
}

fn offer() -> SessionOffer {
    SessionOffer { index: 0x0102_0304, suites: vec![1, 2, 3], queues: 2, port: 6785 }
}

fn routed() -> FrameUnicast {
    FrameUnicast {
        src: name(1),
        dst: name(2),
        hops_left: IpamUnicast::MAX_HOPS,
        body: vec![0xaa, 0xbb, 0xcc],
    }
}

pub(super) fn pods() -> PodAnnouncement {
    let pod =
        PodAddress { namespace: "shop".to_owned(), name: "web-0".to_owned(), address: [10, 32, 0, 5].into() };
    PodAnnouncement {
        src: name(1),
        dst: vec![name(2), name(3)],
        hops_left: IpamUnicast::MAX_HOPS,
        pods: vec![pod],
        signature: AnnouncementSignature {
            number: AnnouncementNumber { uid: PeerUid(3), count: 700 },
            value: bare_signature(),
        },
    }
}

pub(super) fn query(step: QueryStep) -> QueryUnicast {
    let body = QueryMessage { id: 0x0102_0304_0506_0708, step };
    QueryUnicast { src: name(1), dst: name(2), hops_left: QueryUnicast::MAX_HOPS, body }
}

fn handshake() -> MeshHandshake {
    let step = HandshakeStep::Flight { dialer: true, number: 1, tls: vec![0x16, 0x03, 0x01] };
    MeshHandshake { attempt: 0x0102_0304_0506_0708, step }
}

pub(super) fn refusal() -> Refusal {
    Refusal { code: RefusalCode::Range, text: "the ranges differ".to_owned() }
}

pub(super) fn advertisement(links: usize) -> Advertisement {
    let link = |index: usize| AdvertisedLink {
        peer: name(u8::try_from(index % 256).unwrap()),
        addr: if index.is_multiple_of(2) { "192.168.0.2:6783" } else { "[fd00::2]:6783" }.parse().unwrap(),
        outbound: index.is_multiple_of(2),
    };
    Advertisement {
        name: name(1),
        key: PeerKey([0x55; 32]),
        uid: PeerUid(3),
        version: GossipVersion(500),
        nickname: Nickname::lossy("node-1"),
        overlay: (links > 0).then(|| "10.32.0.1".parse().unwrap()),
        free: 70_000,
        features: Features::FASTDP,
        links: (0..links).map(link).collect(),
        signature: None,
    }
}

/// An advertisement of the maximum length.
pub(super) fn largest_advertisement() -> Advertisement {
    let at = IpAddr::from(Ipv6Addr::from([u16::MAX; 8]));
    let link =
        |number| AdvertisedLink { peer: numbered(number), addr: (at, u16::MAX).into(), outbound: true };
    Advertisement {
        name: name(1),
        key: PeerKey([u8::MAX; 32]),
        uid: PeerUid(u64::MAX),
        version: GossipVersion(u64::MAX),
        nickname: Nickname::lossy(&"x".repeat(Nickname::MAX_LEN)),
        overlay: Some(at),
        free: u64::MAX,
        features: Features(u32::MAX),
        links: (0..1024).map(link).collect(),
        signature: None,
    }
}

/// The opinion of a voter that has accepted a proposal with these electors.
fn opinion_of(electors: &BTreeSet<PeerName>) -> RemovalOpinion {
    let value = HeirProposal { heir: name(1), electors: electors.clone() };
    let vote = Vote { promised: Some(ballot()), accepted: Some(Accepted { ballot: ballot(), value }) };
    RemovalOpinion { version: u64::MAX, asks: true, vote, signature: signature(1) }
}

fn digest() -> Digest {
    let advertisements = [1, 2].map(|number| VersionStamp {
        name: name(number),
        uid: PeerUid(3),
        version: GossipVersion(u64::from(number) * 200),
    });
    Digest { advertisements: advertisements.into(), ipam: u64::MAX }
}

pub(super) fn directed(body: SpaceMessage) -> IpamUnicast {
    IpamUnicast { src: name(1), dst: name(2), hops_left: IpamUnicast::MAX_HOPS, body }
}

pub(super) fn state(phase: IpamPhase) -> IpamState {
    IpamState { range: "10.32.0.0/12".parse().unwrap(), phase }
}

pub(super) fn labels() -> Listing<NodeLabels> {
    let web = LabelledContainer {
        address: [10, 32, 0, 9].into(),
        namespace: "shop".to_owned(),
        name: "web".to_owned(),
        labels: [("tier".to_owned(), "front".to_owned())].into(),
    };
    let entries = NodeLabels {
        policies: Some(7),
        containers: vec![web],
        extra_addresses: vec![[10, 47, 250, 1].into()],
        tcp_port: Some(443),
    };
    Listing { owner: name(1), uid: PeerUid(3), version: GossipVersion(700), entries, signature: signature(1) }
}

fn containers() -> Listing<ContainerListing> {
    let web = serde_json::json!({
        "type": "container",
        "id": "0123456789ab",
        "identity": {"namespace": "shop", "name": "web", "labels": {"tier": "front"}},
        "addresses": [{"address": "10.32.0.9", "network": "back"}],
        "networks": [{"name": "back", "is_internal": true}],
        "cni_network": "weave",
        "names": [{"name": "web", "address": "10.32.0.9"}],
        "health": "starting",
        "ports": [{"protocol": "tcp", "host_address": null, "host_port": 8080, "container_port": 80, "count": 1}],
    });
    let printer = serde_json::json!({"type": "name", "name": "printer", "address": "192.0.2.7"});
    let service = serde_json::json!({"type": "service", "name": "db", "namespace": "shop"});
    let items = [web, printer, service].map(|item| serde_json::from_value::<Item>(item).unwrap().into());
    labels().with_entries(ContainerListing { serial: 9, items: items.into() })
}

fn container_changes() -> Changes<ContainerListing> {
    let difference = Difference { removed: vec![2], added: containers().entries };
    let base = VersionStamp { version: GossipVersion(699), ..containers().stamp() };
    Changes { base, listing: containers().with_entries(difference) }
}

fn settings() -> Listing<ListedSettings> {
    let ipv6_range = "fd00::a20:0/108".parse::<Cidr>().unwrap().try_into().ok();
    let entries = ListedSettings { dns_domain: Some("shop.internal".to_owned()), ipv6_range };
    Listing { owner: name(1), uid: PeerUid(3), version: GossipVersion(700), entries, signature: signature(1) }
}

fn exits() -> Listing<ExitListing> {
    let uplink = Uplink {
        network: "0.0.0.0/0".parse().unwrap(),
        device: "eth0".to_owned(),
        source: Some([198, 51, 100, 2].into()),
        is_by_default_route: true,
    };
    let report = ExitReport { network: None, uplinks: vec![uplink], lost: vec!["::/0".parse().unwrap()] };
    let entries = ExitListing { reports: vec![report] };
    Listing { owner: name(1), uid: PeerUid(3), version: GossipVersion(700), entries, signature: signature(1) }
}

pub(super) fn listing() -> Listing {
    let web =
        NameEntry { name: "web".to_owned(), address: [10, 32, 0, 9].into(), container: "4f2a".to_owned() };
    let entries = Entries { names: vec![web], groups: Some([[239, 1, 1, 1].into()].into()) };
    Listing { owner: name(1), uid: PeerUid(3), version: GossipVersion(700), entries, signature: signature(1) }
}

fn signature(signer: u8) -> Signature {
    Signature { key: PeerKey([signer; 32]), r: [0xaa; 32], s: [0xbb; 32] }
}

fn imported() -> ImportedEntry {
    ImportedEntry { token: [10, 32, 0, 0].into(), owner: name(1), takeovers: 2, version: 3 }
}

pub(super) fn signed_checkpoint() -> SignedCheckpoint {
    let checkpoint = Checkpoint {
        number: 300,
        owners: vec![Owner { name: name(2), settled: 70_000 }, Owner { name: name(1), settled: 0 }],
        entries: vec![([10, 32, 0, 0].into(), name(1)), ([10, 40, 0, 0].into(), name(2))],
        removed: vec![(name(3), name(2))],
    };
    SignedCheckpoint {
        checkpoint,
        signatures: [(name(2), signature(2))].into(),
        evidence: founded().donations,
    }
}

pub(super) fn checkpointed(base: Base) -> IpamState {
    let ballot = Ballot { round: 4, proposer: name(2) };
    let accepted = Some(Accepted { ballot, value: signed_checkpoint().checkpoint });
    let vote = Vote { promised: Some(ballot), accepted };
    let stance = Stance { removes: [name(4)].into(), yields: true, vote, approval: Some(signature(2)) };
    let opinions = [(name(2), Opinion { version: 5, stance, signature: signature(2) })].into();
    let universe = UniverseState { removals: [].into(), ..founded() };
    state(IpamPhase::Checkpointed(Box::new(CheckpointState { universe, base, opinions })))
}

pub(super) fn founded() -> UniverseState {
    let donation = Donation {
        number: 1000,
        giver: name(1),
        block: "10.40.0.0/14".parse().unwrap(),
        taker: name(2),
        signature: signature(1),
    };
    let opinion = RemovalOpinion { version: 2, ..opinion_of(&[name(1), name(2)].into()) };
    let acknowledged = [(name(1), signature(1)), (name(2), signature(2))].into();
    UniverseState {
        founding: Founding { founders: [name(1), name(2), name(3)].into(), nonce: 9 },
        donations: vec![donation],
        removals: [
            (name(3), Removal::Decided(Decision { heir: name(2), in_force: true, acknowledged })),
            (name(4), Removal::Pending([(name(1), opinion)].into())),
        ]
        .into(),
    }
}

fn electing() -> IpamState {
    let electorate = |attempt| Electorate { attempt, members: [name(1), name(2), name(3)].into() };
    let voter = Candidacy {
        version: 4,
        founders: 3,
        attempt: 2,
        lock: Some(electorate(2)),
        leaving: [electorate(1)].into(),
        vote: Vote {
            promised: Some(ballot()),
            accepted: Some(Accepted {
                ballot: ballot(),
                value: Founding { founders: [name(1), name(2)].into(), nonce: 5 },
            }),
        },
    };
    let newcomer = Candidacy {
        version: 1,
        founders: 3,
        attempt: 0,
        lock: None,
        leaving: [].into(),
        vote: Vote::default(),
    };
    state(IpamPhase::Electing([(name(1), voter), (name(2), newcomer)].into()))
}

fn ballot() -> Ballot {
    Ballot { round: 1, proposer: name(2) }
}

pub(super) fn numbered(number: u16) -> PeerName {
    let [high, low] = number.to_be_bytes();
    PeerName::from_bits([2, 0, 0, 0, high, low])
}

fn name(last: u8) -> PeerName {
    PeerName::from_bits([0x02, 0, 0, 0, 0, last])
}

/// Generates any message.
pub(super) fn any_message() -> impl Strategy<Value = Message> {
    prop_oneof![
        any_hello().prop_map(Message::Hello),
        super::members::any_message(),
        (any::<u32>(), ".{0,200}")
            .prop_map(|(code, text)| Message::Refusal(Refusal { code: RefusalCode::from(code), text })),
        vec(any_advertisement(), 0..5).prop_map(Message::Topology),
        (vec(any_digest(), 0..20), any::<u64>())
            .prop_map(|(advertisements, ipam)| Message::Digest(Digest { advertisements, ipam })),
        vec(any_name(), 0..50).prop_map(Message::AdvertisementRequest),
        vec(any_digest(), 0..20).prop_map(Message::News),
        any::<[u64; 2]>()
            .prop_map(|[advertisements, ipam]| Message::Summary(Summary { advertisements, ipam })),
        any_state().prop_map(|state| Message::Ipam(Box::new(state))),
        (any_name(), any_name(), any::<u8>(), any_directed()).prop_map(|(src, dst, hops_left, body)| {
            Message::Directed(IpamUnicast { src, dst, hops_left, body })
        }),
        any::<bool>().prop_map(|plain| Message::Terms(EncryptionTerms { allows_plaintext: plain })),
        any::<([u8; 4], u128, u16)>().prop_map(|(ipv4, ipv6, port)| sender_at(ipv4, ipv6, port)),
        any::<u8>().prop_map(|step| Message::Introduction(Introduction { step })),
        any_cidr().prop_map(|block| Message::RosterCheck(RosterCheck::Request(block.into()))),
        any::<IpAddr>().prop_map(|addr| Message::VxlanSource(VxlanSource { addr })),
        (any::<u32>(), vec(any::<u8>(), 0..=16), any::<u8>(), any::<u16>()).prop_map(
            |(index, suites, queues, port)| Message::Offer(SessionOffer { index, suites, queues, port })
        ),
        (any_name(), any_name(), any::<u8>(), vec(any::<u8>(), 0..300)).prop_map(
            |(src, dst, hops_left, body)| Message::Routed(FrameUnicast { src, dst, hops_left, body })
        ),
        (any_name(), vec(any_name(), 0..20), any::<u8>(), vec(any_pod(), 0..=32)).prop_map(
            |(src, dst, hops_left, announced)| {
                Message::PodAddresses(PodAnnouncement { src, dst, hops_left, pods: announced, ..pods() })
            }
        ),
        (any_name(), any_name(), any::<u8>(), any::<u64>(), any_query_step()).prop_map(
            |(src, dst, hops_left, id, step)| {
                Message::Query(QueryUnicast { src, dst, hops_left, body: QueryMessage { id, step } })
            }
        ),
        (any::<u64>(), option::of((any::<bool>(), any::<u8>(), vec(any::<u8>(), 0..300)))).prop_map(
            |(attempt, flight)| {
                let flight =
                    flight.map(|(dialer, number, tls)| HandshakeStep::Flight { dialer, number, tls });
                Message::Handshake(MeshHandshake { attempt, step: flight.unwrap_or(HandshakeStep::Request) })
            }
        ),
    ]
}

fn any_name() -> impl Strategy<Value = PeerName> {
    any::<[u8; 6]>().prop_map(PeerName::from_bits)
}

fn any_pod() -> impl Strategy<Value = PodAddress> {
    ("[a-z0-9-]{1,63}", "[a-z0-9.-]{1,253}", any::<[u8; 4]>())
        .prop_map(|(namespace, name, address)| PodAddress { namespace, name, address: address.into() })
}

fn any_query_step() -> impl Strategy<Value = QueryStep> {
    let most = u32::try_from(MAX_ANSWER).unwrap();
    prop_oneof![
        ".{0,200}".prop_map(QueryStep::Ask),
        any::<u32>().prop_map(QueryStep::Fetch),
        Just(QueryStep::End),
        Just(QueryStep::Accepted),
        (any::<u32>(), 0..=most, vec(any::<u8>(), 0..300)).prop_map(|(from, total, bytes)| QueryStep::Part {
            from,
            total,
            bytes
        }),
        ".{0,200}".prop_map(QueryStep::Failed),
    ]
}

fn any_nickname() -> impl Strategy<Value = Nickname> {
    ".{0,300}".prop_map(|text| Nickname::lossy(&text))
}

fn any_cidr() -> impl Strategy<Value = Cidr> {
    (any::<IpAddr>(), 0_u8..=128)
        .prop_map(|(addr, prefix)| Cidr::containing(addr, prefix).unwrap_or_else(|| Cidr::host(addr)))
}

fn any_hello() -> impl Strategy<Value = Hello> {
    let numbers = (any::<u16>(), any::<u16>(), any::<u64>(), any::<u64>(), any::<u64>(), any::<u32>());
    let options = (option::of(any_cidr()), option::of(any::<u64>()), option::of(any::<u16>()));
    (any_name(), any_nickname(), numbers, options).prop_map(|(name, nickname, numbers, options)| Hello {
        lowest: WireVersion(numbers.0),
        highest: WireVersion(numbers.1),
        name,
        uid: PeerUid(numbers.2),
        nickname,
        nonce: numbers.3,
        instance: numbers.4,
        range: options.0,
        universe: options.1.map(UniverseId),
        founders: options.2,
        features: Features(numbers.5),
    })
}

fn any_advertisement() -> impl Strategy<Value = Advertisement> {
    let numbers = (any::<u64>(), any::<u64>(), any::<u64>(), any::<u32>());
    // Serde encodes only the address and the port of a socket address, not an IPv6 flow label.
    let link =
        (any_name(), any::<IpAddr>(), any::<u16>(), any::<bool>()).prop_map(|(peer, ip, port, outbound)| {
            AdvertisedLink { peer, addr: SocketAddr::new(ip, port), outbound }
        });
    let addresses_and_links = (option::of(any::<IpAddr>()), vec(link, 0..10));
    (any_name(), any::<[u8; 32]>(), any_nickname(), numbers, addresses_and_links).prop_map(
        |(name, key, nickname, numbers, (overlay, links))| Advertisement {
            name,
            key: PeerKey(key),
            uid: PeerUid(numbers.0),
            version: GossipVersion(numbers.1),
            nickname,
            overlay,
            free: numbers.2,
            features: Features(numbers.3),
            links,
            signature: None,
        },
    )
}

fn any_digest() -> impl Strategy<Value = VersionStamp> {
    (any_name(), any::<u64>(), any::<u64>()).prop_map(|(name, uid, version)| VersionStamp {
        name,
        uid: PeerUid(uid),
        version: GossipVersion(version),
    })
}

fn any_directed() -> impl Strategy<Value = SpaceMessage> {
    let want = prop_oneof![
        Just(SpaceNeed::Share),
        Just(SpaceNeed::Leftover),
        any::<[u8; 4]>().prop_map(|address| SpaceNeed::Address(address.into())),
        any::<u64>().prop_map(|owned| SpaceNeed::Balance { owned }),
    ];
    prop_oneof![
        (any::<u64>(), any::<u64>(), want).prop_map(|(token, universe, want)| SpaceMessage::Request {
            token,
            universe: UniverseId(universe),
            want,
        }),
        (any::<u64>(), any_state())
            .prop_map(|(token, state)| SpaceMessage::Granted { token, state: Box::new(state) }),
        any::<u64>().prop_map(|token| SpaceMessage::Denied { token }),
    ]
}

fn any_state() -> impl Strategy<Value = IpamState> {
    let phase = prop_oneof![
        btree_map(any_name(), any_candidacy(), 0..5).prop_map(IpamPhase::Electing),
        any_founded().prop_map(|founded| IpamPhase::Founded(Box::new(founded))),
    ];
    (any_cidr(), phase).prop_map(|(universe, phase)| IpamState { range: universe, phase })
}

fn any_founding() -> impl Strategy<Value = Founding> {
    (btree_set(any_name(), 0..5), any::<u64>()).prop_map(|(founders, nonce)| Founding { founders, nonce })
}

fn any_founded() -> impl Strategy<Value = UniverseState> {
    let signature = || {
        (any::<[u8; 32]>(), any::<[u8; 32]>(), any::<[u8; 32]>()).prop_map(|(key, r, s)| Signature {
            key: PeerKey(key),
            r,
            s,
        })
    };
    let donation = (any::<u64>(), any_name(), any_cidr(), any_name(), signature()).prop_map(
        |(number, giver, block, taker, signature)| Donation { number, giver, block, taker, signature },
    );
    let proposal = (any_name(), btree_set(any_name(), 0..4))
        .prop_map(|(heir, electors)| HeirProposal { heir, electors });
    let opinion = (any::<u64>(), any::<bool>(), any_vote(proposal), signature())
        .prop_map(|(version, asks, vote, signature)| RemovalOpinion { version, asks, vote, signature });
    let acknowledged = btree_map(any_name(), signature(), 0..3);
    let removal = prop_oneof![
        btree_map(any_name(), opinion, 0..3).prop_map(Removal::Pending),
        (any_name(), any::<bool>(), acknowledged).prop_map(|(heir, in_force, acknowledged)| {
            Removal::Decided(Decision { heir, in_force, acknowledged })
        }),
    ];
    (any_founding(), vec(donation, 0..20), btree_map(any_name(), removal, 0..3))
        .prop_map(|(founding, donations, removals)| UniverseState { founding, donations, removals })
}

fn any_candidacy() -> impl Strategy<Value = Candidacy> {
    let electorate = || {
        (any::<u32>(), btree_set(any_name(), 0..4))
            .prop_map(|(attempt, members)| Electorate { attempt, members })
    };
    let numbers = (any::<u64>(), any::<u16>(), any::<u32>());
    (numbers, option::of(electorate()), btree_set(electorate(), 0..3), any_vote(any_founding())).prop_map(
        |(numbers, lock, leaving, vote)| Candidacy {
            version: numbers.0,
            founders: numbers.1,
            attempt: numbers.2,
            lock,
            leaving,
            vote,
        },
    )
}

fn any_vote<V: std::fmt::Debug + Clone>(value: impl Strategy<Value = V>) -> impl Strategy<Value = Vote<V>> {
    let ballot = || (any::<u64>(), any_name()).prop_map(|(round, proposer)| Ballot { round, proposer });
    let accepted = (ballot(), value).prop_map(|(ballot, value)| Accepted { ballot, value });
    (option::of(ballot()), option::of(accepted)).prop_map(|(promised, accepted)| Vote { promised, accepted })
}

fn signed_advertisement() -> Advertisement {
    let signature =
        AdvertisementSignature { local: Some(([192, 168, 0, 1], 6783).into()), value: bare_signature() };
    Advertisement { signature: Some(signature), ..advertisement(2) }
}

fn bare_signature() -> BareSignature {
    Signature { key: PeerKey([0; 32]), r: [0x11; 32], s: [0x22; 32] }.into()
}

fn sender_at(ipv4: [u8; 4], ipv6: u128, port: u16) -> Message {
    let ipv4 = std::net::SocketAddrV4::new(ipv4.into(), port);
    let ipv6 = std::net::SocketAddrV6::new(ipv6.into(), port, 0, 0);
    Message::Reachability(Reachability::SenderAt(DualAddress(ipv4, ipv6)))
}
