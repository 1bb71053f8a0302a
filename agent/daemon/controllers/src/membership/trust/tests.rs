use std::collections::BTreeSet;
use std::num::NonZeroU16;

use weave_links::JoinToken;
use weave_proto::peer::ipam::{Founding, IpamPhase, IpamState, UniverseState};
use weave_settings::DEFAULT_RANGE;
use weave_settings::sources::Invocation;
use weave_state_files::identity::Machine;

use super::*;
use crate::membership::locked::ListOrigin;
use crate::mesh_settings::start::StartSettings;

/// A node with a data folder of its own, which outlives its starts.
struct Node {
    folder: tempfile::TempDir,
    machine: &'static str,
    /// Whether the kernel has the tunnel device of another peer.
    was_other: bool,
}

/// The result of a start.
#[derive(Debug, PartialEq, Eq)]
struct Start {
    founds: bool,
    init: IpallocInit,
    peers: Vec<String>,
    resume: bool,
    secret: String,
    notes: Vec<String>,
    joins: Option<UniverseId>,
    has_multicast: bool,
    is_outside: bool,
}

impl Node {
    fn new() -> Self {
        Self { folder: tempfile::tempdir().unwrap(), machine: "one", was_other: false }
    }

    /// Starts with these flags, up to the choice of the secret. `universe` is what the store learned before.
    fn start(&self, args: &[&str], universe: Option<Founding>) -> Result<Start, String> {
        let folder = self.folder.path();
        let data_dir = format!("--data-dir={}", folder.display());
        let own =
            Invocation::parse(&[&[data_dir.as_str()], args].concat()).map_err(|error| error.to_string())?;
        let (store, mut loaded) =
            Store::open(folder, &Machine::named(self.machine)).map_err(|error| error.to_string())?;
        loaded.ipam.state = universe.map(|founding| IpamState {
            range: own.settings.network.range,
            phase: IpamPhase::Founded(Box::new(UniverseState {
                founding,
                donations: Vec::new(),
                removals: Default::default(),
            })),
        });
        let settings = StartSettings::new(own, &loaded, ListOrigin::Existing, None)
            .map_err(|error| error.to_string())?
            .resolved
            .settings;
        let plan = plan(&settings, &loaded, self.was_other).map_err(|error| error.to_string())?;
        plan.save(&settings, &store, &loaded).map_err(|error| error.to_string())?;
        Ok(Start {
            founds: plan.founds(),
            peers: plan.targets.iter().map(ToString::to_string).collect(),
            resume: matches!(plan.action, Action::Resume),
            secret: plan.secrets(&settings).map_err(|error| error.to_string())?.to_lines().to_string(),
            init: plan.init,
            notes: Vec::from_iter(plan.warning),
            joins: plan.joins,
            has_multicast: settings.network.multicast,
            is_outside: settings.kubernetes.is_outside(),
        })
    }
}

fn founding(nonce: u64) -> Founding {
    Founding { founders: BTreeSet::new(), nonce }
}

fn token(nonce: u64, secret: &str) -> String {
    let universe = weave_ipam::universe_id(DEFAULT_RANGE.parse().unwrap(), &founding(nonce));
    let secrets = Secrets::from_lines(secret, "a test").unwrap();
    JoinToken {
        universe,
        peers: vec!["10.0.0.1:6783".parse().unwrap()],
        secrets,
        is_outside: false,
        options: String::new(),
        invitation: None,
    }
    .to_string()
}

#[test]
fn first_start_makes_a_secret_and_later_ones_use_it() {
    let node = Node::new();
    let first = node.start(&[], None).unwrap();
    assert!(first.founds && first.init == IpallocInit::Consensus(None), "{first:?}");
    assert_eq!(Secrets::from_lines(&first.secret, "a test").unwrap().warnings(), Vec::<String>::new());
    // It may have ended before it had a ring, or after.
    for universe in [None, Some(founding(1))] {
        let again = node.start(&[], universe).unwrap();
        assert_eq!(
            again,
            Start { founds: false, resume: true, secret: first.secret.clone(), ..without_founding(&first) }
        );
    }
}

fn without_founding(start: &Start) -> Start {
    let (init, peers) = (start.init.clone(), start.peers.clone());
    Start { init, peers, secret: String::new(), notes: Vec::new(), ..*start }
}

#[test]
fn machine_stays_outside_after_the_token_or_the_option_has_said_so() {
    let plain = token(1, "the secret");
    let outside = JoinToken { is_outside: true, ..plain.parse().unwrap() }.to_string();
    for (args, is_outside) in [
        (&["--token", &plain][..], false),
        (&["--token", &outside], true),
        (&["--token", &plain, "--outside-cluster"], true),
    ] {
        let node = Node::new();
        assert_eq!(node.start(args, None).unwrap().is_outside, is_outside);
        assert_eq!(node.start(&[], Some(founding(1))).unwrap().is_outside, is_outside);
    }
}

#[test]
fn machine_is_not_outside_without_a_cluster() {
    let plain = token(1, "the secret");
    let outside = JoinToken { is_outside: true, ..token(2, "another secret").parse().unwrap() }.to_string();
    let node = Node::new();
    assert!(node.start(&["--outside-cluster"], None).unwrap_err().contains("needs a cluster"));
    assert!(node.start(&["--token", &outside], None).unwrap().is_outside);
    assert!(!node.start(&["--token", &plain], None).unwrap().is_outside, "it has never reached the cluster");
    assert!(node.start(&["--token", &plain, "--outside-cluster"], None).unwrap().is_outside);
    assert!(node.start(&["--token", &plain], None).unwrap().is_outside, "a new peer of the same mesh");
}

#[test]
fn node_with_a_token_never_founds_and_needs_the_token_once() {
    let node = Node::new();
    let token = token(1, "the secret");
    let joined = node.start(&["--token", &token], None).unwrap();
    assert_eq!((joined.founds, &joined.init, joined.peers.len()), (false, &IpallocInit::Observer, 1));
    assert_eq!(joined.joins, Some(token.parse::<JoinToken>().unwrap().universe));
    for args in [&[][..], &["--token", &token], &["10.0.0.9"]] {
        let again = node.start(args, None).unwrap();
        assert!(!again.founds && again.init == IpallocInit::Observer, "{again:?}");
        assert_eq!(again.secret, "the secret\n");
    }
    // After a change of the secret, the node still starts with the old token.
    for (kept, notes) in [("the next\nthe secret\n", 0), ("the next\n", 1)] {
        std::fs::write(node.folder.path().join(SECRET.name), kept).unwrap();
        let again = node.start(&["--token", &token], Some(founding(1))).unwrap();
        assert_eq!((&*again.secret, again.notes.len()), (kept, notes), "{:?}", again.notes);
        assert!(again.notes.iter().all(|note| note.contains(SECRET.name)), "{:?}", again.notes);
    }
    // The note names this remedy for a node that was away during the change.
    std::fs::remove_file(node.folder.path().join(SECRET.name)).unwrap();
    assert_eq!(node.start(&["--token", &token], Some(founding(1))).unwrap().secret, "the secret\n");
}

#[test]
fn used_token_undoes_neither_new_targets_nor_a_later_token() {
    let node = Node::new();
    let first = token(1, "the secret");
    let start = |token: &str| node.start(&["--token", token], Some(founding(1))).unwrap();
    node.start(&["--token", &first], None).unwrap();
    let (store, _) = Store::open(node.folder.path(), &Machine::named(node.machine)).unwrap();
    store.commit(vec![StoreOp::Targets(vec!["moved".parse().unwrap()])]).unwrap();
    drop(store);
    assert_eq!(start(&first).peers, ["moved"]);

    // 0.3.0 has no such file.
    weave_state_files::data_dir::USED_TOKENS.at(node.folder.path()).remove().unwrap();
    assert_eq!(start(&first).peers, ["moved", "10.0.0.1:6783"]);

    let peers = vec!["later".parse().unwrap()];
    let later = JoinToken { peers, options: "--multicast".to_owned(), ..first.parse().unwrap() }.to_string();
    for token in [&later, &first] {
        let started = start(token);
        assert!(started.has_multicast && started.peers == ["later"], "{started:?}");
    }
}

#[test]
fn node_that_lost_its_state_founds_no_second_mesh() {
    let mut node = Node::new();
    node.was_other = true;
    for args in [&[][..], &["--open-to-anyone"], &["--password=a", "--ipalloc-init=consensus=1"]] {
        let error = node.start(args, None).unwrap_err();
        assert!(error.contains("weave token") && error.contains("weave reset"), "{args:?}: {error}");
    }
    node.start(&["--open-to-anyone"], Some(founding(1))).unwrap();
    node.start(&["--open-to-anyone", "10.0.0.1"], None).unwrap();
    assert!(!node.start(&["--token", &token(1, "the secret")], None).unwrap().founds);
    // `weave reset` removes the device.
    let node = Node::new();
    assert!(node.start(&[], None).unwrap().founds);
}

#[test]
fn member_of_another_mesh_is_refused() {
    let node = Node::new();
    node.start(&[], None).unwrap();
    let error = node.start(&["--token", &token(1, "the secret")], Some(founding(2))).unwrap_err();
    assert!(error.contains("weave reset"), "{error}");
}

#[test]
fn copied_disk_founds_no_second_mesh() {
    let mut node = Node::new();
    node.start(&[], None).unwrap();
    node.machine = "two";
    for _ in 0..2 {
        let error = node.start(&[], None).unwrap_err();
        assert!(error.contains("weave token"), "{error}");
    }
    assert_eq!(node.start(&["--token", &token(1, "the secret")], None).unwrap().secret, "the secret\n");
}

#[test]
fn named_peers_without_a_secret_are_refused_with_the_remedies() {
    let node = Node::new();
    let joining = token(1, "the secret");
    for (args, remedies) in [
        (&["10.0.0.1"][..], &["weave token", "--secret-file", "--open-to-anyone"][..]),
        (&["--ipalloc-init=observer"], &["weave token"]),
        (&["--ipalloc-init=consensus=3", "10.0.0.1"], &["consensus=3", "--secret-file"]),
        (&["--ipalloc-init=consensus=3", "--token", &joining], &["consensus=3", "--secret-file"]),
        (&["--token", "weave-join-xyz"], &["damaged"]),
    ] {
        let error = node.start(args, None).unwrap_err();
        for remedy in remedies {
            assert!(error.contains(remedy), "{args:?}: {remedy} is not in {error}");
        }
    }
    assert!(node.start(&[], None).unwrap().founds, "an error leaves nothing behind");
    let open = node.start(&["--open-to-anyone", "--ipalloc-init=consensus=3", "10.0.0.1"], None).unwrap();
    assert_eq!(open.init, IpallocInit::Consensus(NonZeroU16::new(3)));
}
