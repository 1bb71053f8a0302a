//! Decides whether packets that use the NIC's offloads reach a peer. It does no I/O.
//!
//! A faulty NIC passes ordinary probes, and damages the packets of pods. So a test sends *rounds* of probes:
//! some that need the offloads, and then a *control* that needs none. Packet loss hits both alike. Only many
//! answered controls, next to a probe that is never answered, show a fault. The test then turns the offload
//! off. A firewall may have changed at that moment, so if the probes now arrive, the test turns the offload on
//! once more. It blames the NIC only if the fault returns.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::time::{Duration, Instant};

use weave_paths::Method;
use weave_proto::PeerName;

/// The number of the control within a round. A probe carries its number in the field `len`, in which 0 has
/// another meaning.
pub(super) const CONTROL: u32 = 1;
/// The probe whose checksum the NIC computes.
pub(super) const CHECKSUMMED: Range<u32> = 2..3;
/// The probes that the NIC cuts out of one large packet.
pub(super) const SEGMENTED: Range<u32> = 3..7;

/// Time between two rounds, and between two tests.
const ROUND_INTERVAL: Duration = Duration::from_millis(100);
/// So many answered controls show a fault. If half of all packets are lost, chance does that in one of 300
/// million tests.
const MIN_CONTROLS: u32 = 25;
/// So many answered controls show that the fault has returned. Connections stall meanwhile.
const MIN_RETEST_CONTROLS: u32 = 8;
/// The pause before the first round with the offload on again, which is switched in another task.
const SWITCH_DELAY: Duration = Duration::from_millis(300);
/// A test ends without a result if no control is answered for so long.
const CONTROL_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a path with traffic is tested. A bond or a live migration can change the NIC unnoticed.
const TEST_INTERVAL: Duration = Duration::from_secs(4);

/// How often an idle path is tested that has failed. A failing test sends 75 kB.
const IDLE_RETRY_INTERVAL: Duration = Duration::from_secs(3600);

/// A direct path by VXLAN, UDP, or QUIC over UDP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TestedPath {
    pub(super) peer: PeerName,
    pub(super) method: Method,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OffloadAction {
    SendRound {
        nonce: u64,
    },
    /// Turns the offload off as a trial, without a warning.
    TurnOff,
    /// Reverts the last [`Self::TurnOff`].
    Revert,
    /// Turns the offload off for good, and warns about the NIC.
    BlameNic,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    AsConfigured,
    TurnedOff,
    /// Turning the offload off has helped, and it is on again.
    Retest,
}

#[derive(Debug)]
struct RunningTest {
    path: TestedPath,
    nonce: u64,
    phase: Phase,
    unanswered: BTreeSet<u32>,
    answered_controls: u32,
    last_control: Instant,
}

/// What the rounds of a test's present phase have shown. A test without a fault ends at its last reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Finding {
    /// More rounds are needed.
    Undecided,
    /// The controls arrive, and another probe never does.
    Fault,
    /// The controls are lost too, which says nothing about the NIC.
    Outage,
}

impl RunningTest {
    fn finding(&self, now: Instant) -> Finding {
        let min_controls = if self.phase == Phase::Retest { MIN_RETEST_CONTROLS } else { MIN_CONTROLS };
        if self.answered_controls >= min_controls {
            Finding::Fault
        } else if now >= self.last_control + CONTROL_TIMEOUT {
            Finding::Outage
        } else {
            Finding::Undecided
        }
    }
}

/// Runs one test at a time.
#[derive(Debug)]
pub(super) struct OffloadTests {
    running: Option<RunningTest>,
    next_round: Instant,
    next_nonce: u64,
    last_tests: BTreeMap<TestedPath, Instant>,
    last_traffic: BTreeMap<PeerName, Instant>,
    /// The paths that damage packets also without the offloads.
    failed: BTreeSet<TestedPath>,
    actions: VecDeque<(TestedPath, OffloadAction)>,
}

impl OffloadTests {
    pub(super) const fn new(first_nonce: u64, now: Instant) -> Self {
        Self {
            running: None,
            next_round: now,
            next_nonce: first_nonce,
            last_tests: BTreeMap::new(),
            last_traffic: BTreeMap::new(),
            failed: BTreeSet::new(),
            actions: VecDeque::new(),
        }
    }

    pub(super) const fn failed(&self) -> &BTreeSet<TestedPath> {
        &self.failed
    }

    pub(super) fn poll_action(&mut self) -> Option<(TestedPath, OffloadAction)> {
        self.actions.pop_front()
    }

    pub(super) fn next_timeout(&self) -> Option<Instant> {
        if self.running.is_some() { Some(self.next_round) } else { None }
    }

    pub(super) fn retain_peers(&mut self, is_known: impl Fn(PeerName) -> bool) {
        self.last_tests.retain(|path, _| is_known(path.peer));
        self.last_traffic.retain(|&peer, _| is_known(peer));
        self.failed.retain(|path| is_known(path.peer));
    }

    pub(super) fn handle_traffic(&mut self, peers: &[PeerName], now: Instant) {
        self.last_traffic.extend(peers.iter().map(|&peer| (peer, now)));
    }

    /// Handles a reply to an ordinary probe. Starts a test of its path if one is due.
    pub(super) fn handle_alive(&mut self, path: TestedPath, now: Instant) {
        if self.running.is_some() || now < self.next_round || !self.is_due(path, now) {
            return;
        }
        self.begin_phase(path, Phase::AsConfigured, now);
        self.handle_timeout(now);
    }

    /// Begins to wait for all probes. The new nonce keeps replies of earlier rounds from counting.
    fn begin_phase(&mut self, path: TestedPath, phase: Phase, now: Instant) {
        self.running = Some(RunningTest {
            path,
            nonce: self.next_nonce,
            phase,
            unanswered: CHECKSUMMED.chain(SEGMENTED).collect(),
            answered_controls: 0,
            last_control: now,
        });
        self.next_nonce = self.next_nonce.wrapping_add(1);
    }

    fn is_due(&self, path: TestedPath, now: Instant) -> bool {
        let Some(&last_test) = self.last_tests.get(&path) else { return true };
        let has_traffic = self.last_traffic.get(&path.peer).is_some_and(|&at| at > last_test);
        if has_traffic && now >= last_test + TEST_INTERVAL {
            return true;
        }
        self.failed.contains(&path) && now >= last_test + IDLE_RETRY_INTERVAL
    }

    /// Handles a reply to the probe with this number. Ignores replies that belong to no test.
    pub(super) fn handle_reply(&mut self, path: TestedPath, nonce: u64, number: u32, now: Instant) {
        let Some(test) = &mut self.running else { return };
        if test.path != path || test.nonce != nonce {
            return;
        }
        if number == CONTROL {
            test.answered_controls += 1;
            test.last_control = now;
        }

        test.unanswered.remove(&number);
        if !test.unanswered.is_empty() {
            return;
        }
        if test.phase == Phase::TurnedOff {
            self.actions.push_back((path, OffloadAction::Revert));
            self.next_round = now + SWITCH_DELAY;
            self.begin_phase(path, Phase::Retest, self.next_round);
        } else {
            self.failed.remove(&path);
            self.last_tests.insert(path, now);
            self.running = None;
        }
    }

    /// Sends the next round of the running test, or ends the test.
    pub(super) fn handle_timeout(&mut self, now: Instant) {
        let Some(mut test) = self.running.take_if(|_| now >= self.next_round) else { return };
        self.next_round = now + ROUND_INTERVAL;

        let may_turn_off = test.phase == Phase::AsConfigured && !self.failed.contains(&test.path);
        match test.finding(now) {
            Finding::Undecided => self.send_round(test),
            Finding::Fault if test.phase == Phase::Retest => {
                self.actions.push_back((test.path, OffloadAction::BlameNic));
                self.last_tests.insert(test.path, now);
            }
            Finding::Fault if may_turn_off => {
                self.actions.push_back((test.path, OffloadAction::TurnOff));
                test.phase = Phase::TurnedOff;
                test.answered_controls = 0;
                self.send_round(test);
            }
            Finding::Fault => {
                self.failed.insert(test.path);
                self.give_up(&test, now);
            }
            Finding::Outage => self.give_up(&test, now),
        }
    }

    fn send_round(&mut self, test: RunningTest) {
        self.actions.push_back((test.path, OffloadAction::SendRound { nonce: test.nonce }));
        self.running = Some(test);
    }

    /// Ends a test with unanswered probes. If it has turned the offload off, that has not helped.
    fn give_up(&mut self, test: &RunningTest, now: Instant) {
        if test.phase == Phase::TurnedOff {
            self.actions.push_back((test.path, OffloadAction::Revert));
        }
        self.last_tests.insert(test.path, now);
    }
}

#[cfg(test)]
mod tests {
    use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

    use super::*;

    const PATH: TestedPath =
        TestedPath { peer: PeerName::from_bits([2, 0, 0, 0, 0, 1]), method: Method::FastDp };

    struct Network {
        tests: OffloadTests,
        now: Instant,
        has_traffic: bool,
        switches: Vec<OffloadAction>,
        rounds: u32,
    }

    impl Network {
        fn new() -> Self {
            let now = Instant::now();
            Self { tests: OffloadTests::new(1, now), now, has_traffic: true, switches: Vec::new(), rounds: 0 }
        }

        fn is_offload_off(&self) -> bool {
            self.switches.last().is_some_and(|&action| action != OffloadAction::Revert)
        }

        fn run(&mut self, seconds: u32, is_answered: impl Fn(&Self, u32) -> bool) {
            for _ in 0..seconds * 10 {
                self.now += ROUND_INTERVAL;
                if self.has_traffic {
                    self.tests.handle_traffic(&[PATH.peer], self.now);
                }
                self.tests.handle_timeout(self.now);
                self.tests.handle_alive(PATH, self.now);
                while let Some((_, action)) = self.tests.poll_action() {
                    let OffloadAction::SendRound { nonce } = action else {
                        self.switches.push(action);
                        continue;
                    };
                    self.rounds += 1;
                    for number in CONTROL..SEGMENTED.end {
                        if is_answered(self, number) {
                            self.tests.handle_reply(PATH, nonce, number, self.now);
                        }
                    }
                }
            }
        }
    }

    #[test]
    fn any_damaged_probe_turns_the_offload_off_once() {
        for damaged in CHECKSUMMED.chain(SEGMENTED) {
            let mut network = Network::new();
            network.run(1, |_, _| true);
            for seconds in [9, 60] {
                network.run(seconds, |network, number| number != damaged || network.is_offload_off());
                assert_eq!(
                    network.switches,
                    [OffloadAction::TurnOff, OffloadAction::Revert, OffloadAction::BlameNic]
                );
                assert!(network.tests.failed().is_empty());
            }
        }
    }

    #[test]
    fn fault_that_ends_during_the_trial_is_not_blamed_on_the_nic() {
        let mut network = Network::new();
        network.run(60, |network, number| number == CONTROL || !network.switches.is_empty());
        assert_eq!(network.switches, [OffloadAction::TurnOff, OffloadAction::Revert]);
        assert!(network.tests.failed().is_empty());
    }

    #[test]
    fn loss_and_outages_leave_the_offload_on() {
        for percent in [10, 50, 75, 95, 100] {
            let mut network = Network::new();
            network.run(3600, |network, number| {
                BuildHasherDefault::<DefaultHasher>::new().hash_one((network.rounds, number)) % 100 >= percent
            });
            assert_eq!(network.switches, [], "{percent} %");
        }
    }

    #[test]
    fn path_fails_while_turning_off_does_not_help() {
        let mut network = Network::new();
        network.run(60, |_, number| number == CONTROL);
        assert_eq!(network.switches, [OffloadAction::TurnOff, OffloadAction::Revert]);
        assert!(network.tests.failed().contains(&PATH));
        network.run(5, |_, _| true);
        assert!(network.tests.failed().is_empty());
    }

    #[test]
    fn idle_path_gets_one_round() {
        let mut network = Network::new();
        network.has_traffic = false;
        network.run(600, |_, _| true);
        assert_eq!(network.rounds, 1);
    }
}
