//! The figure for packet loss, and its warning.

use proptest::prelude::*;
use weave_proto::local::status::LossStatus;

use super::*;

const TWO_MINUTES: Duration = secs(120);

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

impl Simulation {
    /// A node whose path has carried traffic without loss for two minutes.
    fn after_clean_traffic(seed: u64) -> Self {
        let mut sim = Self::with(&[FASTDP]);
        sim.random = seed;
        sim.run(TWO_MINUTES);
        sim
    }

    fn figure(&self) -> Option<LossStatus> {
        self.overlay.report(PEER, self.now)?.loss
    }

    fn warns(&self) -> bool {
        self.figure().is_some_and(|loss| loss.sustained)
    }

    /// Runs until the warning appears, at most for `time`. Calls `change` every 100 ms.
    fn warns_within_changing(&mut self, time: Duration, mut change: impl FnMut(&mut Self)) -> bool {
        let end = self.now + time;
        while self.now < end && !self.warns() {
            change(self);
            self.run(millis(100));
        }
        self.warns()
    }

    fn warns_within(&mut self, time: Duration) -> bool {
        self.warns_within_changing(time, |_| ())
    }

    fn extra_probes(&self) -> usize {
        self.sent.iter().filter(|(_, probe)| probe.packet_len == probing::EXTRA_PROBE_LEN).count()
    }

    fn random_millis(&mut self, limit: u64) -> Duration {
        self.loses();
        millis((self.random >> 33) % limit)
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    /// No test of random samples is always in time, so this one allows a few late warnings.
    #[test]
    fn five_percent_cause_a_warning_within_two_minutes(seeds: [u64; 25]) {
        let mut late = 0;
        for seed in seeds {
            let mut sim = Simulation::after_clean_traffic(seed);
            // 4.94 % of the round trips.
            sim.loss = 25;
            late += u32::from(!sim.warns_within(TWO_MINUTES));
            prop_assert!(sim.warns_within(2 * TWO_MINUTES));
        }
        prop_assert!(late <= 4, "{late} of 25 warnings were late");
    }

    #[test]
    fn heavy_loss_causes_a_warning_that_stays_until_the_loss_ends(seed: u64, loss in 50_u64..250) {
        let mut sim = Simulation::after_clean_traffic(seed);
        sim.loss = loss;
        prop_assert!(sim.warns_within(TWO_MINUTES));
        for _ in 0..300 {
            sim.run(secs(1));
            prop_assert!(sim.warns(), "{:?}", sim.figure());
        }
        sim.loss = 0;
        sim.run(TWO_MINUTES);
        prop_assert!(!sim.warns());
    }

    /// The worst case is a dead link of two, which loses three of four round trips.
    #[test]
    fn bad_link_of_a_bond_causes_a_warning_and_no_other_path(seed: u64, loss in 75_u64..=750) {
        let mut sim = Simulation::with(&[FASTDP, SLEEVE]);
        sim.random = seed;
        sim.run(secs(10));
        let history = sim.history.clone();
        sim.other_ports_loss = loss;
        prop_assert!(sim.warns_within(2 * TWO_MINUTES), "{:?}", sim.figure());
        sim.run(secs(1800));
        prop_assert_eq!(&sim.history, &history);
        prop_assert_eq!((sim.path(), sim.mtu()), (Some(FASTDP), Some(MAX_PACKET)));

        let figure = sim.figure().unwrap();
        let per_thousand = u64::from(1000 * figure.lost / figure.probes);
        prop_assert!(per_thousand.abs_diff(loss) < 200, "{figure:?}");
    }

    #[test]
    fn one_percent_causes_no_warning_and_few_extra_probes(seed: u64, loss in 0_u64..=5) {
        let mut sim = Simulation::after_clean_traffic(seed);
        sim.loss = loss;
        prop_assert!(!sim.warns_within(secs(1800)), "{:?}", sim.figure());
        prop_assert!(sim.extra_probes() < 2 * 1800, "{}", sim.extra_probes());
    }

    #[test]
    fn mean_figure_is_the_loss_of_round_trips(seed: u64, loss in 5_u64..200) {
        let mut sim = Simulation::after_clean_traffic(seed);
        sim.loss = loss;
        let (mut probes, mut lost) = (0.0, 0.0);
        for _ in 0..20 {
            sim.run(TWO_MINUTES);
            let figure = sim.figure().unwrap();
            probes += f64::from(figure.probes);
            lost += f64::from(figure.lost);
        }
        let real = 1.0 - (1.0 - loss as f64 / 1000.0).powi(2);
        // Five standard deviations, and the bias from leaving out the longest run.
        let tolerance = 5.0 * (real / probes).sqrt() + real / 10.0;
        prop_assert!((lost / probes - real).abs() < tolerance, "{lost} of {probes}, not {real}");
    }

    #[test]
    fn restarts_of_the_peer_cause_no_warning(outages in prop::collection::vec((100_u64..20_000, 1_u64..30), 1..6)) {
        let mut sim = Simulation::after_clean_traffic(1);
        for (outage_millis, pause) in outages {
            sim.cut(FASTDP);
            prop_assert!(!sim.warns_within(millis(outage_millis)));
            sim.open(FASTDP);
            prop_assert!(!sim.warns_within(secs(pause)));
        }
        prop_assert!(!sim.warns_within(TWO_MINUTES));
    }

    #[test]
    fn late_and_reordered_replies_are_no_loss(seed: u64, stall in 1_u64..15) {
        let mut sim = Simulation::after_clean_traffic(seed);
        for _ in 0..4 {
            sim.warns_within_changing(secs(10), |sim| sim.delay = sim.random_millis(650));
            sim.delay = Duration::ZERO;
            sim.free_at = sim.now + secs(stall);
            sim.run(secs(stall + 1));
        }
        prop_assert!(sim.figure().is_none_or(|figure| figure.lost == 0), "{:?}", sim.figure());
        prop_assert_eq!(sim.extra_probes(), 0);
    }

    #[test]
    fn loss_in_a_full_queue_is_shown_without_a_warning(seed: u64, queue in 60_u64..400, loss in 20_u64..80) {
        let mut sim = Simulation::after_clean_traffic(seed);
        sim.loss = loss;
        // TCP keeps the queue between 70 and 100 % full.
        let fill = |sim: &mut Simulation| sim.delay = millis(queue).saturating_sub(sim.random_millis(queue * 3 / 10));
        prop_assert!(!sim.warns_within_changing(secs(600), fill), "{:?}", sim.figure());
        sim.loss = 80;
        sim.warns_within_changing(TWO_MINUTES, fill);
        prop_assert!(sim.figure().is_some_and(|figure| figure.lost > 0));
    }

    /// BBR empties a short queue again and again, so only about a third of the replies have waited.
    #[test]
    fn loss_in_a_queue_that_is_often_empty_causes_no_warning(seed: u64) {
        let mut sim = Simulation::after_clean_traffic(seed);
        sim.loss = 60;
        let fill = |sim: &mut Simulation| sim.delay = sim.random_millis(54);
        prop_assert!(!sim.warns_within_changing(secs(600), fill), "{:?}", sim.figure());
    }

    #[test]
    fn loss_on_a_longer_route_or_with_jitter_causes_a_warning(seed: u64) {
        for (delay, jitter) in [(100, 3), (0, 20)] {
            let mut sim = Simulation::after_clean_traffic(seed);
            sim.loss = 60;
            let change = |sim: &mut Simulation| sim.delay = millis(delay) + sim.random_millis(jitter);
            prop_assert!(sim.warns_within_changing(TWO_MINUTES, change), "{delay} ms: {:?}", sim.figure());
        }
    }
}

#[test]
fn figure_needs_enough_probes_and_ends_with_the_traffic() {
    let mut sim = Simulation::with(&[FASTDP]);
    sim.run(secs(30));
    assert_eq!(sim.figure(), None);
    sim.run(secs(30));
    assert!(sim.figure().is_some_and(|figure| figure.lost == 0));
    assert_eq!(sim.extra_probes(), 0);

    sim.busy.clear();
    sim.run(TWO_MINUTES + secs(15));
    assert_eq!(sim.figure(), None);
    assert!(sim.overlay.peers[&PEER].loss.is_none(), "an idle peer needs no memory for it");
}

#[test]
fn idle_path_gets_no_extra_probes_and_no_figure() {
    let mut sim = Simulation::with(&[FASTDP]);
    sim.busy.clear();
    sim.loss = 200;
    sim.run(secs(600));
    assert_eq!((sim.figure(), sim.extra_probes()), (None, 0));
    assert!(sim.sent.iter().all(|(_, probe)| !probe.varies_port));
}

#[test]
fn figure_starts_again_on_another_path() {
    let mut sim = Simulation::with(&[FASTDP, SLEEVE]);
    sim.loss = 100;
    assert!(sim.warns_within(TWO_MINUTES));
    sim.loss = 0;
    sim.cut(FASTDP);
    sim.until(SLEEVE);
    assert_eq!(sim.figure(), None);
    sim.run(secs(60));
    assert!(sim.figure().is_some_and(|figure| figure.lost == 0 && !figure.sustained));
}

#[test]
fn repeated_short_outages_cause_a_warning() {
    let mut sim = Simulation::after_clean_traffic(1);
    for _ in 0..12 {
        sim.cut(FASTDP);
        sim.run(secs(1));
        sim.open(FASTDP);
        sim.run(secs(9));
    }
    assert!(sim.warns(), "{:?}", sim.figure());
}

#[test]
fn extra_probes_to_many_lossy_peers_stay_within_their_budget() {
    let mut sim = Simulation::with(&[FASTDP]);
    for number in 10..40 {
        let peer = PeerName::from_bits([2, 0, 0, 0, 0, number]);
        sim.open.insert((peer, FASTDP), MAX_PACKET);
        sim.add_peer(peer_info(peer), peer);
        sim.up(peer, Transport::Direct(Method::FastDp));
        sim.busy.push(peer);
    }
    sim.loss = 25;
    sim.run(TWO_MINUTES);
    let limit = schedule::EXTRA_PROBE_LIMIT;
    assert!(sim.extra_probes() <= (limit.burst + 120 * limit.per_second) as usize);
    let warns = |&&peer: &&PeerName| sim.overlay.report(peer, sim.now).unwrap().loss.unwrap().sustained;
    assert!(sim.busy.iter().filter(warns).count() >= 15);
}
