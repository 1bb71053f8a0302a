use proptest::prelude::*;

use super::*;
use crate::nodes::Node;

fn peer(number: u8) -> PeerName {
    PeerName::from_bits([2, 0, 0, 0, 0, number])
}

fn range() -> Cidr {
    "10.32.0.0/12".parse().unwrap()
}

fn node(name: &str, peer: Option<PeerName>, universe: Option<&str>) -> (String, Node) {
    (name.to_owned(), Node { peer, universe: universe.map(str::to_owned), ..Node::default() })
}

fn decision() -> Decision {
    Decision { range: range(), founders: BTreeSet::from([peer(1), peer(2)]), nonce: u64::MAX }
}

fn object_with(decision: &Decision) -> ConfigMap {
    serde_json::from_value(decision.content()).unwrap()
}

#[test]
fn written_decision_is_read_again_and_immutable() {
    assert_eq!(Decision::read(&ConfigMap::default(), range()), Ok(None));
    let object = object_with(&decision());
    assert_eq!(Decision::read(&object, range()), Ok(Some(decision())));
    assert_eq!(object.immutable, Some(true));
}

#[test]
fn decision_that_most_nodes_contradict_is_refused() {
    let id = nodes::universe_name(universe_id(range(), &decision().into_founding()));
    let nodes = |universes: &[Option<&str>]| -> Nodes {
        let named = universes.iter().enumerate();
        named.map(|(index, universe)| node(&format!("n{index}"), None, *universe)).collect()
    };
    let (same, other) = (Some(id.as_str()), Some("00ff"));
    for accepted in [&[None, None][..], &[same, None], &[same, other], &[same, same, other]] {
        assert_eq!(decision().check(&nodes(accepted), "own"), Ok(()), "{accepted:?}");
    }
    for refused in [&[other][..], &[same, other, other]] {
        assert!(decision().check(&nodes(refused), "own").is_err(), "{refused:?}");
    }
    assert_eq!(
        decision().check(&nodes(&[other]), "n0"),
        Ok(()),
        "the former peer of the own Node does not count"
    );
}

#[test]
fn malformed_decision_or_another_range_is_refused_with_a_remedy() {
    let object = object_with(&decision());
    let error = Decision::read(&object, "10.64.0.0/12".parse().unwrap()).unwrap_err().to_string();
    assert!(error.contains("10.32.0.0/12") && error.contains("IPALLOC_RANGE"), "{error}");
    for text in ["", "{}", r#"{"range":"10.32.0.0/12","founders":[],"nonce":1}"#] {
        let object =
            ConfigMap { data: Some([("universe".to_owned(), text.to_owned())].into()), ..object.clone() };
        assert!(Decision::read(&object, range()).unwrap_err().to_string().contains("delete it"));
    }
}

#[test]
fn agents_that_register_in_time_become_founders() {
    let mut nodes = Nodes::from([node("a", Some(peer(1)), None), node("b", None, None)]);
    assert!(matches!(next_step(&nodes, "a", peer(1), Duration::ZERO), FoundingStep::Wait(_)));
    assert_eq!(
        next_step(&nodes, "a", peer(1), FOUNDER_WAIT),
        FoundingStep::Bootstrap(BTreeSet::from([peer(1)]))
    );
    nodes.extend([node("b", Some(peer(2)), None)]);
    assert_eq!(
        next_step(&nodes, "a", peer(1), Duration::ZERO),
        FoundingStep::Bootstrap(BTreeSet::from([peer(1), peer(2)]))
    );
}

#[test]
fn no_second_universe_while_another_node_has_one() {
    let nodes = Nodes::from([node("a", Some(peer(1)), None), node("b", Some(peer(2)), Some("00ff"))]);
    for later in [0, 1, 60, 86_400] {
        let found = next_step(&nodes, "a", peer(1), Duration::from_secs(later));
        assert!(
            matches!(&found, FoundingStep::Wait(why) if why.contains('b') && why.contains("kubectl annotate"))
        );
    }
    // The annotation of this Node's former peer does not prevent a new universe.
    let alone = Nodes::from([node("a", Some(peer(9)), Some("00ff"))]);
    assert!(matches!(next_step(&alone, "a", peer(1), Duration::ZERO), FoundingStep::Bootstrap(_)));
}

proptest! {
    #[test]
    fn founders_are_limited_registered_and_include_this_peer(
        peers in proptest::collection::vec(proptest::option::of(0..=255_u8), 0..600), own: u8, waited in 0..60_u64,
    ) {
        let nodes: Nodes = peers.iter().enumerate()
            .map(|(index, name)| node(&format!("n{index}"), name.map(peer), None)).collect();
        match next_step(&nodes, "own", peer(own), Duration::from_secs(waited)) {
            FoundingStep::Bootstrap(founders) => {
                prop_assert!(founders.contains(&peer(own)) && founders.len() <= MAX_FOUNDERS);
                let known: BTreeSet<_> = nodes::registered(&nodes).into_iter().chain([peer(own)]).collect();
                prop_assert!(founders.is_subset(&known));
            }
            FoundingStep::Wait(_) => prop_assert!(waited < FOUNDER_WAIT.as_secs()),
        }
    }
}
