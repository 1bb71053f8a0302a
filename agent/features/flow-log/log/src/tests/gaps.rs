//! The log names what it has missed, whatever the wall clock does.

use weave_proto::PeerName;

use super::*;
use crate::clock::DAY;

/// A node with a log and its clocks.
struct Node {
    log: FlowLog,
    clocks: Clocks,
}

impl Node {
    fn new() -> Self {
        let uptime = Uptime { boot_id: String::new(), seconds: 0 };
        let mut log = FlowLog::new(START);
        log.note_reading(START);
        Self { log, clocks: Clocks { steady: START, wall: START, uptime } }
    }

    fn wait(&mut self, seconds: u64) {
        self.clocks.steady += seconds;
        self.clocks.wall += seconds;
        self.clocks.uptime.seconds += seconds;
    }

    fn run(&mut self, minutes: u64) {
        for _ in 0..minutes {
            self.wait(60);
            self.log.note_reading(self.clocks.steady);
        }
        self.log.expire(self.clocks.steady);
    }

    fn step_clock(&mut self, days: i64) {
        self.clocks.wall = self.clocks.wall.saturating_add_signed(days * 86_400);
    }

    fn restart(&mut self, meanwhile: impl FnOnce(&mut Self)) {
        let mut saved = self.log.to_saved(self.clocks.steady);
        saved.move_to_wall_clock(&self.clocks);
        let mut saved: SavedLog = serde_json::from_str(&serde_json::to_string(&saved).unwrap()).unwrap();
        meanwhile(self);
        self.clocks.steady = self.clocks.wall;
        saved.move_to_steady_clock(&self.clocks);
        self.log = FlowLog::from_saved(saved, self.clocks.steady).unwrap();
        self.log.note_reading(self.clocks.steady);
    }

    fn warnings(&self, filter: &FlowFilter) -> Vec<String> {
        report(&[&self.log], filter, self.clocks.steady).warnings()
    }
}

fn in_namespace(name: &str) -> FlowFilter {
    FlowFilter { namespace: Some(name.to_owned()), ..FlowFilter::default() }
}

proptest! {
    #[test]
    fn clock_steps_change_neither_flows_nor_reach(
        runs in prop::collection::vec(
            (1..600_u64, [-400..400_i64, -400..400_i64], prop_oneof![4 => 0..100_u64, 1 => 120..9000_u64], prop::bool::weighted(0.2)),
            1..9,
        ),
    ) {
        let (web, mut node) = (workload("shop", "web"), Node::new());
        let (mut elapsed, mut observed, mut has_rebooted) = (0, 0, false);
        for (port, (minutes, [while_running, while_stopped], pause, reboots)) in (1..).zip(runs) {
            add(&mut node.log, &tcp(&web, &web, port), 1, node.clocks.steady);
            node.step_clock(while_running);
            node.run(minutes);
            node.restart(|node| {
                if reboots {
                    node.clocks.uptime = Uptime { boot_id: port.to_string(), seconds: 0 };
                }
                node.step_clock(while_stopped);
                node.wait(pause);
            });
            has_rebooted |= reboots;
            elapsed += minutes * 60 + pause;
            observed += minutes * 60 + if reboots || pause >= LIFETIME.as_secs() { 0 } else { pause };

            let (mut builder, asker_time) = (ReportBuilder::new(usize::MAX), 2 * START);
            builder.add("a", Ok(node.log.select(&FlowFilter::default(), node.clocks.steady).on_clock(asker_time)));
            let report = builder.finish();
            prop_assert_eq!(report.flows.len(), usize::from(port));
            prop_assert_eq!(report.newest_start, Some(asker_time - observed));
            prop_assert_eq!(report.is_complete(), !has_rebooted && observed == elapsed);
            prop_assert!(has_rebooted || report.flows[0].last == asker_time - elapsed);
        }
    }
}

#[test]
fn many_stops_are_one_warning_for_seven_days() {
    let (mut node, all) = (Node::new(), FlowFilter::default());
    for _ in 0..200 {
        node.restart(|node| node.wait(600));
        node.run(5);
    }
    let expected = "incomplete flows from node0: the agent was stopped, or did not count, for two minutes or more (last 5m ago)";
    assert_eq!(node.warnings(&all), [expected]);
    assert!(node.warnings(&since(299)).is_empty());
    let answer = node.log.select(&all, node.clocks.steady);
    assert_eq!((answer.losses.len(), node.clocks.steady - answer.started), (64, 200 * 300));
    node.run(RETENTION / 60);
    assert!(node.warnings(&all).is_empty());
}

#[test]
fn node_that_is_removed_during_a_restart_stays_a_gap() {
    let [a, b] = [1, 2].map(|number| PeerName::from_mac([2, 0, 0, 0, 0, number]).unwrap());
    let mut node = Node::new();
    node.log.note_nodes(&[(a, Some("a")), (b, Some("b"))].into(), START);
    node.log.note_nodes(&BTreeMap::new(), START);
    node.log.note_nodes(&[(a, Some("a")), (b, None)].into(), START);
    node.restart(|_| {});
    assert!(node.warnings(&in_namespace("shop")).is_empty());
    node.log.note_nodes(&[(a, Some("a"))].into(), START);
    node.restart(|node| node.wait(9));
    assert_eq!(
        node.warnings(&in_namespace("shop")),
        ["lost the flows of b: removed from the mesh (last 9s ago)"]
    );
}

#[test]
fn namespace_gets_only_the_gaps_that_may_affect_it() {
    let mut log = FlowLog::new(START);
    log.note_loss(Loss::Untracked, Some("shop"), START);
    let unlabelled = Arc::new(End::Container { name: "job".to_owned(), workload: None });
    add(&mut log, &tcp(&unlabelled, &workload("shop", "db"), 5432), 1, START);
    let kinds =
        |filter| Vec::from_iter(report(&[&log], &filter, START + DAY).gaps.iter().map(|gap| gap.kind));
    assert_eq!(kinds(FlowFilter::default()), [GapKind::Missed]);
    assert_eq!(kinds(in_namespace("shop")), [GapKind::Missed]);
    assert_eq!(kinds(in_namespace("bank")), [GapKind::Unlabelled]);
    assert_eq!(kinds(FlowFilter { port: Some(80), ..in_namespace("bank") }), []);
}

#[test]
fn logs_and_answers_of_other_versions_claim_no_unknown_time() {
    let fields = r#""started":1,"written":9,"flows":{"ends":[],"rows":[]},"pending":0"#;
    let old = format!("{{{fields}}}");
    let later = format!(r#"{{{fields},"now":9,"losses":[{{"loss":"new","until":9,"downtime":0}}]}}"#);
    let updated = FlowLog::from_saved(serde_json::from_str(&old).unwrap(), 10).unwrap();
    let mut builder = ReportBuilder::new(usize::MAX);
    builder.add("later", Ok(serde_json::from_str(&later).unwrap()));
    builder.add("updated", Ok(updated.select(&FlowFilter::default(), 10)));
    let report = builder.finish();
    assert_eq!(report.newest_start, Some(9));
    let kinds: Vec<_> = report.gaps.iter().map(|gap| gap.kind).collect();
    assert_eq!(kinds, [GapKind::Missed]);
}
