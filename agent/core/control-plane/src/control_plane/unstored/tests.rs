#![expect(clippy::disallowed_methods, reason = "the virtual clock needs a start")]

use super::*;

#[test]
fn later_changes_do_not_extend_the_wait_of_the_first() {
    let (mut unstored, start) = (Unstored::default(), Instant::now());
    for seconds in 0..3 {
        add_change(&mut unstored);
        assert!(unstored.take_due(MeshSize::Large, start + Duration::from_secs(seconds)).is_none());
    }
    let due = start + Duration::from_secs(3);
    assert_eq!(unstored.deadline(), Some(due));
    assert!(matches!(unstored.take_due(MeshSize::Large, due), Some(Output::Persist(ops)) if ops.len() == 3));
    assert_eq!(unstored.deadline(), None);
}

#[test]
fn small_mesh_stores_changes_at_once() {
    let mut unstored = Unstored::default();
    add_change(&mut unstored);
    assert!(matches!(unstored.take_due(MeshSize::Small, Instant::now()), Some(Output::Persist(_))));
}

fn add_change(unstored: &mut Unstored) {
    let mut outputs = VecDeque::from([Output::Persist(vec![StoreOp::Peers(Vec::new())])]);
    assert!(unstored.next_output(&mut outputs, PeerName::from_bits([2; 6])).is_none());
}
