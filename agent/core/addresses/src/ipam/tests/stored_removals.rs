//! Four founders have stores from before 0.1.0, and the fourth is gone. Only the first store has its removal.

use weave_proto::peer::ipam::{Decision, Removal, RemovalOpinion, Vote};

use super::*;

fn notary(index: u8, ipam: &Ipam) -> Notary {
    Notary { me: name(index), universe: ipam.universe_id().unwrap(), signer: Arc::new(Named(name(index))) }
}

/// Starts the three other founders, and lets twenty seconds pass.
fn run(removal: impl FnOnce(&Ipam) -> Removal) -> Mesh {
    let (now, mode) = (start(), Mode::Seed((1..=4).map(name).collect()));
    let mut peers: Vec<Ipam> = (1..=3).map(|index| peer(index, mode.clone(), now)).collect();
    let mut state = peers[0].state();
    let IpamPhase::Founded(universe) = &mut state.phase else { panic!("the founders are listed") };
    universe.removals.insert(name(4), removal(&peers[0]));
    let restored = Restored { state: Some(state), ..Restored::default() };
    peers[0] = Ipam::new(config(1, mode), restored, 1, now).unwrap();

    let mut mesh = Mesh { peers, replies: BTreeMap::new() };
    for second in 0..20 {
        mesh.deliver_all(now + Duration::from_secs(second));
    }
    mesh
}

fn assert_removed_by_a_checkpoint(mesh: &Mesh) {
    for ipam in &mesh.peers {
        assert_eq!(ipam.checkpoint_number(), 1);
        assert_eq!(ipam.owner_of(range().last()), Some(name(1)));
        assert_eq!(ipam.digest(), mesh.peers[0].digest());
    }
}

fn decision(ipam: &Ipam, signers: &[u8], in_force: bool) -> Removal {
    let sign = |&by: &u8| (name(by), notary(by, ipam).acknowledge(name(4), name(1)));
    Removal::Decided(Decision { heir: name(1), in_force, acknowledged: signers.iter().map(sign).collect() })
}

#[test]
fn finished_removal_reaches_all_and_becomes_a_checkpoint() {
    assert_removed_by_a_checkpoint(&run(|ipam| decision(ipam, &[1, 2], true)));
}

#[test]
fn removal_that_lacks_signatures_is_finished_by_a_vote() {
    assert_removed_by_a_checkpoint(&run(|ipam| decision(ipam, &[1], false)));
}

#[test]
fn requested_removal_is_finished_by_a_vote() {
    assert_removed_by_a_checkpoint(&run(|_| {
        let signature = weave_proto::peer::Signer::sign(&Named(name(1)), b"");
        let opinion = RemovalOpinion { version: 1, asks: true, vote: Vote::default(), signature };
        Removal::Pending([(name(1), opinion)].into())
    }));
}
