use std::path::Path;
use std::time::Duration;

use weave_proto::codec::Kind as Message;
use weave_proto::local::status::{
    ConnectionState, ExitState, LossStatus, MethodName, PeerTraffic, ReceivedTraffic, SessionStatus,
    TunnelStatus,
};
use weave_reporting::notes::ProblemKind;
use weave_status::problems::{Problem, ProblemTracker};
use weave_status::samples::large::{mesh, mesh_with_faults};
use weave_status::samples::{connection, nickname, peer, route, sample};

use super::table::Origin;
use super::*;

fn text(status: Status, format: Format) -> String {
    let process = Process::observe();
    let problems = Problems::default();
    encode(Snapshot { status: Arc::new(status), problems, recorder: Recorder::default(), process }, format)
        .unwrap()
}

/// Returns the samples, without those of the process and the recorder, whose values change.
fn samples(status: Status) -> String {
    let text = text(status, Format::Classic);
    let changing = ["#", "process_", "weave_processor_", "weave_event_loop_"];
    let kept = text.lines().filter(|line| !changing.iter().any(|start| line.starts_with(start)));
    kept.map(|line| format!("{line}\n")).collect()
}

/// Returns a status in which all metrics have values.
fn complete() -> Status {
    let mut status = sample();
    let mut method = connection(2, ConnectionState::Established, "").method.unwrap();
    (method.name, method.encrypted, method.round_trip_us) = (MethodName::Sleeve, true, Some(1500));
    method.loss = Some(LossStatus { probes: 400, lost: 2, sustained: false });
    method.session = Some(SessionStatus { sealed_records: 9, opened_records: 9, rekeys: 2 });
    status.router.peers[1].method = Some(method);
    let traffic = |received_packets, reason: &str| PeerTraffic {
        received_packets,
        received_bytes: received_packets * 100,
        drops: [(reason.to_owned(), 3)].into(),
    };
    status.node.vxlan_peers =
        [(peer(2), traffic(40, "forged_source")), (peer(3), PeerTraffic::default())].into();
    status.received = [("vxlan".to_owned(), ReceivedTraffic { packets: 50, bytes: 5000 })].into();
    status.tunnels = Some(TunnelStatus {
        sent_bytes: 1,
        received_bytes: 2,
        opened_records: 3,
        relayed_frames: 4,
        overdue_keys: [].into(),
        drops: [("forged".to_owned(), 5), ("replayed".to_owned(), 0)].into(),
        fallbacks: [("cut for the device".to_owned(), 6)].into(),
        peers: [(peer(2), traffic(7, "forged"))].into(),
    });
    status
}

/// The metrics of the complete status.
const SAMPLES: &str = r#"weave_ready 1.0
weave_problems{kind="not_ready",severity="error"} 0.0
weave_problems{kind="node_not_configured",severity="error"} 0.0
weave_problems{kind="lost_containers",severity="error"} 0.0
weave_problems{kind="no_path",severity="error"} 0.0
weave_problems{kind="hidden_clients",severity="error"} 0.0
weave_problems{kind="broken_route",severity="error"} 0.0
weave_problems{kind="unreachable_peers",severity="warning"} 1.0
weave_problems{kind="failed_connections",severity="warning"} 1.0
weave_problems{kind="slow_path",severity="warning"} 0.0
weave_problems{kind="packet_loss",severity="warning"} 0.0
weave_problems{kind="few_addresses",severity="warning"} 0.0
weave_problems{kind="dropped_packets",severity="warning"} 0.0
weave_problems{kind="failed_exit_node",severity="warning"} 0.0
weave_problems{kind="warning",severity="warning"} 0.0
weave_warnings 0.0
weave_build_info{version="0.6.0"} 1.0
weave_start_time_seconds 1795250000.0
weave_connections{state="established",type="fastdp",encryption=""} 1.0
weave_connections{state="pending",type="unknown",encryption=""} 1.0
weave_connections{state="retrying",type="unknown",encryption=""} 1.0
weave_connections{state="failed",type="unknown",encryption=""} 1.0
weave_connections{state="connecting",type="unknown",encryption=""} 1.0
weave_connection_terminations_total 5
weave_other_secret_connections 0.0
weave_peers{state="reachable"} 2.0
weave_peers{state="unreachable"} 1.0
weave_targets 2.0
weave_encryption_enabled 0.0
weave_paths{method="fastdp"} 0.0
weave_paths{method="none"} 0.0
weave_paths{method="quic"} 0.0
weave_paths{method="relay"} 0.0
weave_paths{method="sleeve"} 1.0
weave_encryption_required_paths{method="fastdp"} 0.0
weave_encryption_required_paths{method="none"} 0.0
weave_encryption_required_paths{method="quic"} 0.0
weave_encryption_required_paths{method="relay"} 0.0
weave_encryption_required_paths{method="sleeve"} 0.0
weave_limited_paths 0.0
weave_received_bytes_total{transport="vxlan"} 5000
weave_received_packets_total{transport="vxlan"} 50
weave_omitted_peers 0.0
weave_peer_reachable{peer="7a:3f:00:00:00:02",nickname="node2",method="sleeve",encryption="yes"} 1.0
weave_peer_reachable{peer="7a:3f:00:00:00:03",nickname="node3",method="none",encryption=""} 0.0
weave_peer_round_trip_seconds{peer="7a:3f:00:00:00:02",nickname="node2"} 0.0015
weave_peer_packet_loss_ratio{peer="7a:3f:00:00:00:02",nickname="node2"} 0.005
weave_peer_received_bytes_total{peer="7a:3f:00:00:00:02",nickname="node2",transport="vxlan"} 4000
weave_peer_received_bytes_total{peer="7a:3f:00:00:00:02",nickname="node2",transport="tunnel"} 700
weave_peer_received_bytes_total{peer="7a:3f:00:00:00:03",nickname="node3",transport="vxlan"} 0
weave_peer_received_packets_total{peer="7a:3f:00:00:00:02",nickname="node2",transport="vxlan"} 40
weave_peer_received_packets_total{peer="7a:3f:00:00:00:02",nickname="node2",transport="tunnel"} 7
weave_peer_received_packets_total{peer="7a:3f:00:00:00:03",nickname="node3",transport="vxlan"} 0
weave_peer_dropped_packets_total{peer="7a:3f:00:00:00:02",nickname="node2",transport="vxlan",reason="forged_source"} 3
weave_peer_dropped_packets_total{peer="7a:3f:00:00:00:02",nickname="node2",transport="tunnel",reason="forged"} 3
weave_peer_rekeys_total{peer="7a:3f:00:00:00:02",nickname="node2"} 2
weave_refused_messages_total{reason="update for a range I own"} 1
weave_ips{state="local-used"} 3.0
weave_max_ips 1048576.0
weave_ipam_unreachable_count 1.0
weave_ipam_unreachable_percentage 33.333396911621097
weave_ipam_pending_allocates 0.0
weave_ipam_pending_claims 0.0
weave_ipam_ready 1.0
weave_ipam_owned_ips 349525.0
weave_ipam_free_ips 349520.0
weave_ipam_quarantined_ips 2.0
weave_ipam_ring_entries 1.0
weave_pods 2.0
weave_pod_mtu_bytes 1450.0
weave_node_problems 0.0
weave_node_repairs_total{object="firewall"} 1
weave_node_repairs_total{object="route"} 2
weave_dropped_packets_total{reason="forged_arp"} 0
weave_dropped_packets_total{reason="pod_ipv6"} 12
weave_flow_cache_enabled 1.0
weave_flow_cache_flows 4.0
weave_flow_cache_packets_total 9000
weave_policies 3.0
weave_policy_pods 1.0
weavenpc_policy_enforcement_errors 0.0
weavenpc_blocked_connections_total{protocol="tcp",dport="5432"} 7
weave_policy_denied_packets_total{policy="NetworkPolicy shop/db",direction="ingress",protocol="TCP",port="5432"} 7
weave_flow_log_connections_total{source_namespace="shop",destination_namespace="(outside)",verdict="allowed"} 40
weave_flow_log_connections_total{source_namespace="shop",destination_namespace="(outside)",verdict="denied"} 2
weave_flow_log_flows 12.0
weave_flow_log_unlisted_connections_total 0
weave_tunnel_sent_bytes_total 1
weave_tunnel_received_bytes_total 2
weave_tunnel_opened_records_total 3
weave_tunnel_relayed_frames_total 4
weave_tunnel_drops_total{reason="forged"} 5
weave_tunnel_drops_total{reason="replayed"} 0
weave_tunnel_fallbacks_total{kind="cut for the device"} 6
"#;

#[test]
fn names_and_values_match_the_list() {
    assert_eq!(samples(complete()), SAMPLES);
}

#[test]
fn each_present_cause_has_one_series() {
    let mut status = sample();
    let kinds = [ProblemKind::StalePolicies, ProblemKind::PolicyAccess, ProblemKind::OtherNetwork];
    let twice = kinds.iter().chain(&kinds).map(|&kind| Problem::new(kind, "a text")).collect();
    let problems = ProblemTracker::default().update(&mut status, twice, 0);
    let text = render(Arc::new(status), problems, Format::Classic).unwrap();
    for (cause, count) in [("StalePolicies", 1), ("PolicyAccess", 1), ("OtherNetwork", 1), ("KubeProxy", 0)] {
        let line = format!("weave_problem_causes{{cause=\"{cause}\",severity=\"warning\"}} 1.0\n");
        assert_eq!(text.matches(&line).count(), count, "{cause}: {text}");
    }
}

#[test]
fn series_of_5000_peers_are_bounded_and_totals_count_all() {
    let of_peers = |text: &str| text.lines().filter(|line| line.starts_with("weave_peer_")).count();
    assert_eq!(of_peers(&samples(mesh(200))), 4 * 199);
    assert_eq!(of_peers(&samples(mesh(5000))), 4 * 32);
    let text = samples(mesh_with_faults());
    assert_eq!(of_peers(&text), 4 * 96);
    for line in [
        r#"weave_paths{method="fastdp"} 4379.0"#,
        r#"weave_paths{method="none"} 20.0"#,
        r#"weave_paths{method="sleeve"} 500.0"#,
        r#"weave_peers{state="unreachable"} 100.0"#,
        "weave_ipam_unreachable_count 100.0",
        "weave_omitted_peers 4903.0",
    ] {
        assert!(text.lines().any(|it| it == line), "{line} is missing");
    }
}

#[test]
fn recorded_events_are_counted_and_measured() {
    let recorder = Recorder::default();
    recorder.sent.add(Message::Topology, 300);
    recorder.sent.add(Message::Topology, 40);
    recorder.received.add(Message::Digest, 7);
    recorder.count_cni("add", true, Duration::from_millis(80));
    recorder.count_cni("del", false, Duration::from_secs(2));
    recorder.turns.observe(0.002);
    let snapshot = Snapshot {
        status: Arc::new(sample()),
        problems: Problems::default(),
        recorder,
        process: Process::default(),
    };
    let text = encode(snapshot, Format::Classic).unwrap();
    for line in [
        "weave_messages_sent_total{kind=\"topology\"} 2",
        "weave_message_sent_bytes_total{kind=\"topology\"} 340",
        "weave_messages_received_total{kind=\"digest\"} 1",
        "weave_message_received_bytes_total{kind=\"digest\"} 7",
        "weave_cni_request_seconds_bucket{le=\"0.05\",verb=\"add\",result=\"ok\"} 0",
        "weave_cni_request_seconds_bucket{le=\"0.1\",verb=\"add\",result=\"ok\"} 1",
        "weave_cni_request_seconds_sum{verb=\"del\",result=\"error\"} 2.0",
        "weave_event_loop_turn_seconds_count 1",
    ] {
        assert!(text.lines().any(|it| it == line), "{line} is not in\n{text}");
    }
}

#[test]
fn connections_are_counted_by_state_method_and_encryption() {
    let mut status = sample();
    let mut encrypted = connection(2, ConnectionState::Established, "");
    encrypted.method.as_mut().unwrap().encrypted = true;
    status.router.connections = vec![encrypted];
    let samples = samples(status);
    assert!(samples.contains(r#"weave_connections{state="established",type="fastdp",encryption="yes"} 1.0"#));
    assert!(samples.contains(r#"weave_connections{state="failed",type="unknown",encryption=""} 0.0"#));
}

#[test]
fn pending_claims_and_allocations_are_counted_separately() {
    let mut status = sample();
    let pending = ["claim 10.32.0.9 for a", "an address for b", "an address for c"];
    status.ipam.as_mut().unwrap().pending = pending.map(str::to_owned).to_vec();
    status.ipam.as_mut().unwrap().pending_claims = Some(1);
    let samples = samples(status);
    assert!(samples.contains("weave_ipam_pending_claims 1.0\n"), "{samples}");
    assert!(samples.contains("weave_ipam_pending_allocates 2.0\n"), "{samples}");
}

#[test]
fn offline_outside_machine_is_marked() {
    let mut status = sample();
    status.ipam.as_mut().unwrap().shares[2].outside = true;
    let samples = samples(status);
    let marked: Vec<_> = samples.lines().filter(|line| line.starts_with("weave_peer_outside")).collect();
    assert_eq!(marked, [format!("weave_peer_outside{{peer=\"{}\"}} 1.0", peer(3))]);
}

#[test]
fn deleted_node_has_no_series() {
    let mut status = sample();
    status.ipam.as_mut().unwrap().shares[2].node_deleted = true;
    let samples = samples(status);
    assert!(!samples.contains("node3") && samples.contains("weave_omitted_peers 0.0"), "{samples}");
}

#[test]
fn starting_agent_has_metrics() {
    let status = Status::starting(peer(1), nickname(1), weave_proto::PeerUid(1));
    let samples = samples(status);
    assert!(samples.contains("weave_ready 0.0\n") && !samples.contains("weave_max_ips"), "{samples}");
}

#[test]
fn counter_names_follow_each_format() {
    let classic = text(sample(), Format::Classic);
    assert!(classic.contains("# TYPE weave_connection_terminations_total counter\n"), "{classic}");
    assert!(classic.contains("# HELP weave_connection_terminations_total Number of"), "{classic}");
    assert!(
        classic.contains("# TYPE process_cpu_seconds_total counter\nprocess_cpu_seconds_total "),
        "{classic}"
    );
    assert!(!classic.contains("# EOF"));
    let open = text(sample(), Format::OpenMetrics);
    assert!(
        open.contains(
            "# TYPE weave_connection_terminations counter\nweave_connection_terminations_total 5\n"
        )
    );
    assert!(open.ends_with("# EOF\n"));
}

#[test]
fn each_metric_of_the_table_is_written_once() {
    let mut status = complete();
    status.node.routes = vec![route([ExitState::Ready; 2])];
    let text = text(status, Format::OpenMetrics);
    let mut written: Vec<&str> =
        text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()).collect();
    let mut expected: Vec<&str> = table::ALL.iter().map(|metric| metric.name).collect();
    written.sort_unstable();
    expected.sort_unstable();
    assert_eq!(written, expected);
}

#[test]
fn route_has_series_for_itself_and_each_exit_node() {
    let mut status = sample();
    assert!(!samples(status.clone()).contains("weave_route_"));
    status.node.routes = vec![route([ExitState::Unreachable, ExitState::Ready])];
    let samples = samples(status);
    for sample in [
        r#"weave_route_up{destination="default",from="billing"} 1"#,
        r#"weave_route_exit_ready{destination="default",from="billing",exit="node2"} 0"#,
        r#"weave_route_exit_active{destination="default",from="billing",exit="node2"} 0"#,
        r#"weave_route_exit_active{destination="default",from="billing",exit="node3"} 1"#,
    ] {
        assert!(samples.contains(sample), "{sample}: {samples}");
    }
}

#[test]
fn quotes_and_line_ends_in_labels_are_escaped() {
    let mut status = sample();
    status.router.refused = [("a \"b\"\nc\\".to_owned(), 1)].into();
    let samples = samples(status);
    assert!(samples.contains(r#"weave_refused_messages_total{reason="a \"b\"\nc\\"} 1"#), "{samples}");
}

/// Returns the documentation's table of metrics.
fn documented_table() -> String {
    let mut out = String::from("| name | type | labels | meaning | from |\n|---|---|---|---|---|\n");
    for metric in table::ALL {
        let kind = metric.kind.as_str();
        let suffix = if kind == "counter" { "_total" } else { "" };
        let labels: Vec<String> = metric.labels.iter().map(|label| format!("`{label}`")).collect();
        let origin = match metric.origin {
            Origin::WeaveNet => "Weave Net",
            Origin::Weave => "weave",
        };
        let Metric { name, help, .. } = metric;
        out += &format!("| `{name}{suffix}` | {kind} | {} | {help} | {origin} |\n", labels.join(", "));
    }
    out
}

#[test]
fn documentation_has_the_table_of_metrics() {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/reference/metrics.md");
    let before = std::fs::read_to_string(&page).unwrap();
    let table = documented_table();
    let (head, rest) = before.split_once(table.lines().next().unwrap()).unwrap();
    let (_, tail) = rest.split_once("\n\n").unwrap();
    let after = format!("{head}{table}\n{tail}");
    // After a change of the table, set this variable and review the difference.
    if std::env::var_os("WEAVE_UPDATE_DOCS").is_some() {
        std::fs::write(&page, after).unwrap();
    } else {
        assert_eq!(before, after);
    }
}

#[test]
fn released_metrics_keep_their_types_and_labels() {
    let names = table::ALL.iter().flat_map(|&&Metric { name, kind, labels, .. }| {
        let labels = labels.iter().map(move |label| format!("{name}{{{label}}}"));
        labels.chain([format!("{name} {}", kind.as_str())])
    });
    weave_lab::releases::assert_kept("metric", names);
}
