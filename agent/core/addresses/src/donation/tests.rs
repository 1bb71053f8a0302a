use rand::SeedableRng;
use rand::rngs::StdRng;
use weave_proto::{AddressRange, Cidr};

use super::*;
use crate::space::{QUARANTINE, Space};

const SECOND: Duration = Duration::from_secs(1);

const ALL_PRESENT: MeshCounts = MeshCounts { addresses: 1 << 20, present: 2, absent: 0, peers: 2 };

#[test]
fn donor_gives_about_half_of_its_free_addresses() {
    assert_eq!(
        block_to_donate(&owning("10.0.0.0/24"), SpaceNeed::Share, ALL_PRESENT, start()),
        Some("10.0.0.128/26".parse().unwrap())
    );
}

#[test]
fn donor_gives_addresses_in_quarantine_only_as_leftovers() {
    let mut space = owning("10.0.0.0/30");
    for last in [1, 2] {
        space.take([10, 0, 0, last].into());
    }
    space.release([10, 0, 0, 2].into(), 1, start());

    assert_eq!(block_to_donate(&space, SpaceNeed::Share, ALL_PRESENT, start()), None);
    assert_eq!(
        block_to_donate(&space, SpaceNeed::Leftover, ALL_PRESENT, start()),
        Some("10.0.0.2/32".parse().unwrap())
    );
    assert_eq!(
        block_to_donate(&space, SpaceNeed::Share, ALL_PRESENT, start() + QUARANTINE),
        Some("10.0.0.2/32".parse().unwrap())
    );
}

#[test]
fn balancing_leaves_the_donor_with_more() {
    let space = owning("10.0.0.0/24");
    for owned in 0..=256_u64 {
        if let Some(block) = block_to_donate(&space, SpaceNeed::Balance { owned }, ALL_PRESENT, start()) {
            assert!(256 - block.len() >= u128::from(owned) + block.len() && block.len() >= 64, "{owned}");
        } else {
            assert!(owned >= 128, "{owned}");
        }
    }
}

#[test]
fn size_of_a_donation_depends_on_proportions_and_not_on_the_number_of_absent_owners() {
    let size = |present, absent, peers| {
        let counts = MeshCounts { addresses: 1 << 20, present, absent, peers };
        block_to_donate(&owning("10.0.16.0/20"), SpaceNeed::Share, counts, start()).unwrap().len()
    };
    assert_eq!(size(40, 10, 41), size(50, 0, 51));
    assert!(size(1, 10, 2) <= size(50, 0, 51) / 4, "a lasting node keeps room");
    assert_eq!(size(1, 0, 5000), 128, "one donor serves all new peers");
}

#[test]
fn busy_donor_denies_balancing() {
    let mut space = owning("10.0.0.0/28");
    (1..=9).for_each(|last| {
        space.take([10, 0, 0, last].into());
    });

    assert_eq!(block_to_donate(&space, SpaceNeed::Balance { owned: 0 }, ALL_PRESENT, start()), None);
    assert!(block_to_donate(&space, SpaceNeed::Share, ALL_PRESENT, start()).is_some());
}

#[test]
fn donors_are_asked_once_in_order_of_free_addresses() {
    let mut requester = SpaceRequester::default();
    let mesh = Mesh::new(&[(1, 100, 5), (2, 100, 50), (3, 100, 0)]);

    let mut asked = Vec::new();
    for _ in 0..2 {
        let (donor, token) = mesh.expect_request(&mut requester, SpaceNeed::Share, start());
        asked.push(donor);
        assert_eq!(mesh.next(&mut requester, start()), RequestAction::Wait, "only one request is pending");
        requester.on_denied(donor, token, start());
    }

    assert_eq!(asked, [name(2), name(1)]);
}

#[test]
fn new_peers_of_a_large_mesh_exhaust_no_donor() {
    // The advertisement of the third is from before the first split.
    let Mesh { donors, .. } = Mesh::new(&[(1, 6400, 6400), (2, 3200, 3200), (3, 3100, 0), (4, 100, 100)]);
    let view = DonorView { donors: &donors, owned: 0, peers: 100, needs_address: true, quarantined: None };
    let (mut rng, mut asked) = (StdRng::seed_from_u64(1), BTreeMap::<_, u128>::new());
    for _ in 0..96 {
        let action = SpaceRequester::default().next(&view, &mut rng, start());
        let RequestAction::Request(request) = action else { panic!("no request: {action:?}") };
        *asked.entry(request.donor).or_default() += 100;
    }
    assert!(asked.iter().all(|(donor, &given)| given < donors[donor].owned), "{asked:?}");
}

#[test]
fn after_denials_own_quarantine_is_used_before_leftovers() {
    let mut requester = SpaceRequester::default();
    let mut mesh = Mesh::new(&[(1, 100, 5), (2, 100, 0)]);
    mesh.quarantined = Some([10, 0, 0, 1].into());
    let (donor, token) = mesh.expect_request(&mut requester, SpaceNeed::Share, start());
    requester.on_denied(donor, token, start());
    assert_eq!(mesh.next(&mut requester, start()), RequestAction::CutQuarantine([10, 0, 0, 1].into()));

    mesh.quarantined = None;
    for expected in [1, 2] {
        let (donor, token) = mesh.expect_request(&mut requester, SpaceNeed::Leftover, start());
        assert_eq!(donor, name(expected));
        requester.on_denied(donor, token, start());
    }
    assert_eq!(mesh.next(&mut requester, start()), RequestAction::Wait);
    assert_eq!(requester.deadline(), Some(start() + ROUND_DELAY));
    mesh.expect_request(&mut requester, SpaceNeed::Share, start() + ROUND_DELAY);
}

#[test]
fn next_donor_is_asked_after_a_timeout() {
    let mut requester = SpaceRequester::default();
    let mesh = Mesh::new(&[(1, 100, 5), (2, 100, 50)]);
    mesh.expect_request(&mut requester, SpaceNeed::Share, start());

    let (donor, _) = mesh.expect_request(&mut requester, SpaceNeed::Share, start() + DONOR_TIMEOUT);

    assert_eq!(donor, name(1));
}

#[test]
fn denial_of_another_request_is_ignored() {
    let mut requester = SpaceRequester::default();
    let mesh = Mesh::new(&[(1, 100, 5)]);
    let (donor, token) = mesh.expect_request(&mut requester, SpaceNeed::Share, start());

    requester.on_denied(donor, token.wrapping_add(1), start());
    requester.on_denied(name(9), token, start());
    assert_eq!(requester.pending_donor(), Some(name(1)));
}

#[test]
fn uneven_shares_are_balanced_with_the_largest_owner_after_a_delay() {
    let mut requester = SpaceRequester::default();
    let mesh = Mesh { needs_address: false, owned: 10, ..Mesh::new(&[(1, 21, 5), (2, 90, 5), (3, 20, 20)]) };
    assert_eq!(mesh.next(&mut requester, start()), RequestAction::Wait);

    let due = requester.deadline().unwrap();
    assert!(due >= start() + BALANCE_DELAY && due <= start() + 2 * BALANCE_DELAY);
    let (donor, token) = mesh.expect_request(&mut requester, SpaceNeed::Balance { owned: 10 }, due);
    assert_eq!(donor, name(2));

    requester.on_denied(donor, token, due);
    assert_eq!(mesh.next(&mut requester, due), RequestAction::Wait);
    let next = requester.deadline().unwrap();
    let (donor, token) = mesh.expect_request(&mut requester, SpaceNeed::Balance { owned: 10 }, next);
    assert_eq!(donor, name(1), "a peer that has denied is not asked for a while");
    requester.on_denied(donor, token, due);
    assert_eq!(mesh.next(&mut requester, due + SECOND), RequestAction::Wait);
    assert!(requester.deadline().unwrap() >= due + BALANCE_RETRY);
}

#[test]
fn peer_of_a_large_mesh_balances_late_if_it_has_enough_for_its_pods() {
    let donors: Vec<_> = (1..=33).map(|peer| (peer, 4096, 4000)).collect();
    for (owned, delay) in [(255, BALANCE_DELAY), (256, LARGE_MESH_BALANCE_DELAY)] {
        let mut requester = SpaceRequester::default();
        Mesh { needs_address: false, owned, ..Mesh::new(&donors) }.next(&mut requester, start());
        assert!((delay..=2 * delay).contains(&(requester.deadline().unwrap() - start())), "{owned}");
    }
}

#[test]
fn even_shares_need_no_balancing() {
    let mut requester = SpaceRequester::default();
    let mesh = Mesh { needs_address: false, owned: 10, ..Mesh::new(&[(1, 20, 5), (2, 5, 5)]) };

    assert_eq!(mesh.next(&mut requester, start()), RequestAction::Wait);
    assert_eq!(requester.deadline(), None);
}

#[test]
fn needed_address_does_not_wait_for_balancing() {
    let mut requester = SpaceRequester::default();
    let mut mesh = Mesh { needs_address: false, owned: 10, ..Mesh::new(&[(1, 90, 5)]) };
    mesh.next(&mut requester, start());
    let due = requester.deadline().unwrap();
    mesh.expect_request(&mut requester, SpaceNeed::Balance { owned: 10 }, due);

    mesh.needs_address = true;

    mesh.expect_request(&mut requester, SpaceNeed::Share, due);
}

struct Mesh {
    donors: BTreeMap<PeerName, Donor>,
    owned: u128,
    needs_address: bool,
    quarantined: Option<IpAddr>,
}

impl Mesh {
    /// Returns the donors by name, size and free addresses. A container waits for an address.
    fn new(donors: &[(u8, u128, u64)]) -> Self {
        let donors = donors.iter().map(|&(peer, owned, free)| (name(peer), Donor { owned, free })).collect();
        Self { donors, owned: 0, needs_address: true, quarantined: None }
    }

    fn next(&self, requester: &mut SpaceRequester, now: Instant) -> RequestAction {
        let Self { donors, owned, needs_address, quarantined } = self;
        let view = DonorView {
            donors,
            owned: *owned,
            peers: donors.len(),
            needs_address: *needs_address,
            quarantined: *quarantined,
        };
        requester.next(&view, &mut StdRng::seed_from_u64(1), now)
    }

    fn expect_request(
        &self,
        requester: &mut SpaceRequester,
        wanted: SpaceNeed,
        now: Instant,
    ) -> (PeerName, u64) {
        let action = self.next(requester, now);
        let RequestAction::Request(OpenRequest { donor, token, want, .. }) = action else {
            panic!("no request: {action:?}")
        };
        assert_eq!(want, wanted);
        (donor, token)
    }
}

fn owning(range: &str) -> Space {
    let range: Cidr = range.parse().unwrap();
    let mut space = Space::new(range);
    space.set_own(vec![AddressRange::from(range)]);
    space
}

fn name(index: u8) -> PeerName {
    PeerName::from_bits([2, 0, 0, 0, 0, index])
}

#[expect(clippy::disallowed_methods, reason = "the virtual clock needs a start")]
fn start() -> Instant {
    static START: std::sync::LazyLock<Instant> = std::sync::LazyLock::new(Instant::now);
    *START
}
