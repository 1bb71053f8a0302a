use weave_proto::local::control::MAX_ANSWER;
use weave_proto::peer::Query;

use super::*;
use crate::samples::large::{mesh, mesh_with_faults, name};
use crate::samples::schema;

fn size(status: &Status) -> usize {
    serde_json::to_vec(status).unwrap().len()
}

#[test]
fn each_kind_of_peer_has_its_own_limit() {
    let selection = PeerSelection::new(&mesh_with_faults()).unwrap();
    assert_eq!(selection.unreachable, (1000..1032).map(name).collect::<Vec<_>>());
    assert_eq!(selection.impaired, (2000..2020).chain(3000..3012).map(name).collect::<Vec<_>>());
    let busiest = (476..500).rev().map(|number| 10 * number);
    assert_eq!(selection.active, (1..=8).chain(busiest).map(name).collect::<Vec<_>>());
}

#[test]
fn mesh_of_200_nodes_is_described_whole() {
    let status = mesh(200);
    assert!(PeerSelection::new(&status).is_none());
    assert_eq!(
        (excerpt(&status, None).router.peers.len(), excerpt(&status, None).omitted_peers),
        (200, None)
    );
    assert_eq!(overview(&status, None), status);
}

#[test]
fn documents_of_5000_peers_fit_their_limits() {
    let status = mesh_with_faults();
    let (excerpt, overview) = (excerpt(&status, None), overview(&status, Some(name(7))));
    let sizes = [&status, &overview, &excerpt].map(size);
    println!("bytes of the status, the overview and the excerpt: {sizes:?}");
    assert!(sizes[0] < MAX_ANSWER / 4 && sizes[1] < sizes[0] / 4, "{sizes:?}");
    assert!(sizes[2] < Query::Status { brief: false }.max_answer() / 20, "{sizes:?}");
    assert_eq!((excerpt.router.peers.len(), excerpt.omitted_peers), (97, Some(4903)));
    schema::assert_valid(&excerpt);
    assert_eq!(overview.router.peers.len(), 5000);
    assert_eq!(overview.router.peers[7], status.router.peers[7]);
}

#[test]
fn excerpt_has_the_path_to_a_traced_peer() {
    let status = mesh_with_faults();
    let traced = &status.router.peers[4321];
    let method = |address| {
        excerpt(&status, address).router.peers.into_iter().find(|it| it.name == traced.name)?.method
    };
    assert_eq!((method(None), method(traced.overlay)), (None, Some(traced.method.clone().unwrap())));
}
