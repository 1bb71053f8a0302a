use weave_proto::peer::{AdvertisedLink, Advertisement};

use super::*;
use crate::testing::{addr, advertisement, name, now};

#[test]
fn links_that_no_other_end_confirms_delay_the_next_update() {
    let (mut peers, mut snapshot, start) = (Peers::default(), MeshSnapshot::default(), now());
    let invented = |at: u16| {
        let [high, low] = at.to_be_bytes();
        AdvertisedLink { peer: PeerName::from_bits([2, 1, 0, 0, high, low]), addr: addr(1), outbound: true }
    };
    for number in 2..102 {
        let links = (0..1000).map(invented).collect();
        peers.merge(Advertisement { links, ..advertisement(number, 1, 1, &[]) }, name(2), start);
    }
    snapshot.invalidate();
    assert!(
        snapshot.advance(name(1), &Links::default(), &mut peers, start).is_none(),
        "the first step reads not all links"
    );
    assert_eq!(snapshot.due(), Some(start), "the next step follows at once");
    assert!((0..100).any(|_| snapshot.advance(name(1), &Links::default(), &mut peers, start).is_some()));
    assert_eq!(snapshot.due(), None);
    snapshot.invalidate();
    assert_eq!(snapshot.due(), Some(start + INTERVAL_PER_LINK * 100_000));
}

#[test]
fn large_mesh_is_updated_at_once_and_then_less_often() {
    let (mut snapshot, start) = (MeshSnapshot { is_mesh_large: true, ..MeshSnapshot::default() }, now());
    snapshot.invalidate();
    assert!(snapshot.is_due(start));
    snapshot.advance(name(1), &Links::default(), &mut Peers::default(), start);
    snapshot.invalidate();
    assert_eq!(snapshot.due(), Some(start + LARGE_MIN_INTERVAL));
}
