use weave_proto::peer::trace::{FirewallReport, FirewallRule, PacketOutcome, TraceAnswer};
use weave_status::samples::{peer, sample};

use super::ends::MeshNode;
use super::policies::{PolicyDecision, PolicyVerdict};
use super::*;
use crate::client::tests::{failure, with_answer};

fn report(answer: TraceAnswer) -> TraceReport {
    TraceReport {
        answer,
        round_trip_us: (answer != TraceAnswer::Missing).then_some(1_234),
        device: Some("weave-vxlan".to_owned()),
        translated: None,
        source: None,
        is_routed_elsewhere: false,
    }
}

fn mesh_node(number: u8) -> MeshNode {
    MeshNode { peer: peer(number), host_name: format!("node{number}") }
}

fn pod(name: &str, address: [u8; 4], node: u8) -> TraceEnd {
    TraceEnd { name: name.to_owned(), address: address.into(), kind: EndKind::Pod(mesh_node(node)) }
}

fn evidence(end_to_end: TraceAnswer) -> Evidence {
    let accepted = || Some(Ok(report(TraceAnswer::Accepted)));
    Evidence {
        from: pod("shop/web", [10, 32, 0, 5], 1),
        to: pod("shop/db", [10, 40, 0, 9], 2),
        content: PacketContent::Tcp(5432),
        service: None,
        end_to_end: report(end_to_end),
        source_pod_ping: accepted(),
        method: sample().router.connections.iter().find_map(|connection| connection.method.clone()).map(Ok),
        node_to_node_ping: accepted(),
        destination_pod_ping: accepted(),
        policies: None,
        firewalls: firewalls::Firewalls::default(),
    }
}

fn printed(evidence: &Evidence) -> String {
    steps::text(&evidence::steps(evidence), evidence.is_accepted(), None)
}

#[test]
fn answered_packet_has_each_step_with_its_time() {
    let expected = "\
ok sender   shop/web (10.32.0.5) on node1                         1.2 ms
ok route    node1 sends it by weave-vxlan
ok path     node1 -> node2 by fastdp (VXLAN), unencrypted, MTU 1450 1.2 ms
ok receiver shop/db (10.40.0.9) on node2                          1.2 ms
ok answer   TCP 5432 is answered                                  1.2 ms

The packet arrives, and the answer comes back.
";
    let squeezed = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    assert_eq!(squeezed(&printed(&evidence(TraceAnswer::Accepted))), squeezed(expected));
}

#[test]
fn first_failed_step_is_the_place_of_the_loss() {
    let mut lost = evidence(TraceAnswer::Missing);
    assert!(printed(&lost).contains("at the step \"answer\""), "{}", printed(&lost));
    lost.destination_pod_ping = Some(Ok(report(TraceAnswer::Missing)));
    assert!(printed(&lost).contains("at the step \"receiver\""), "{}", printed(&lost));
    lost.node_to_node_ping = Some(Ok(report(TraceAnswer::Missing)));
    assert!(printed(&lost).contains("at the step \"path\""), "{}", printed(&lost));
    lost.policies = Some(Ok(PolicyVerdict {
        hint: None,
        decision: PolicyDecision::Denied,
        egress: "allowed, no policy decides".to_owned(),
        ingress: "denied, no rule allows it in NetworkPolicy shop/db".to_owned(),
    }));
    let text = printed(&lost);
    assert!(text.contains("at the step \"policy\"") && text.contains("NetworkPolicy shop/db"), "{text}");

    let mut refused = evidence(TraceAnswer::Refused);
    assert!(printed(&refused).contains("listens on this port"), "{}", printed(&refused));
    refused.end_to_end = report(TraceAnswer::Rejected([10, 0, 0, 2].into()));
    assert!(printed(&refused).contains("rejected by 10.0.0.2"), "{}", printed(&refused));
}

#[test]
fn firewalls_that_explain_nothing_are_not_the_cause() {
    let seen = |packet, reply| Some(Ok(FirewallReport { packet, reply, destination: None }));
    let mut lost = evidence(TraceAnswer::Missing);
    lost.firewalls.first = seen(PacketOutcome::Passed, PacketOutcome::Unseen);
    lost.firewalls.last = seen(PacketOutcome::Passed, PacketOutcome::Passed);
    assert!(printed(&lost).contains("next: run `weave check node1`"), "{}", printed(&lost));
    lost.firewalls.first = seen(PacketOutcome::Lost, PacketOutcome::Unseen);
    assert!(printed(&lost).contains("at the step \"firewall\""), "{}", printed(&lost));
    lost.node_to_node_ping = Some(Ok(report(TraceAnswer::Missing)));
    assert!(printed(&lost).contains("at the step \"path\""), "{}", printed(&lost));
}

#[test]
fn names_from_another_node_cannot_change_the_suggested_command() {
    let mut lost = evidence(TraceAnswer::Missing);
    let [family, table, chain] = ["ip", "filter", "x;reboot"].map(str::to_owned);
    let packet = PacketOutcome::Dropped(FirewallRule { family, table, chain, handle: None });
    lost.firewalls.last = Some(Ok(FirewallReport { packet, ..FirewallReport::default() }));
    assert!(printed(&lost).contains("`nft --handle list ruleset` on node2"), "{}", printed(&lost));
}

#[test]
fn untested_part_does_not_hide_the_reason() {
    let mut refused = evidence(TraceAnswer::Refused);
    refused.destination_pod_ping = Some(Err(Failure::new(FailureCode::Unsupported, "its agent is too old")));
    refused.node_to_node_ping = Some(Ok(report(TraceAnswer::Missing)));
    assert!(printed(&refused).contains("at the step \"answer\""), "{}", printed(&refused));
}

#[test]
fn silent_part_does_not_matter_if_the_packet_is_answered() {
    let mut evidence = evidence(TraceAnswer::Accepted);
    evidence.destination_pod_ping = Some(Err(Failure::new(FailureCode::Unsupported, "its agent is too old")));
    let text = printed(&evidence);
    assert!(text.contains("unclear receiver") && text.contains("its agent is too old"), "{text}");
    assert!(text.ends_with("The packet arrives, and the answer comes back.\n"), "{text}");
}

#[test]
fn destination_is_a_name_or_address_with_an_optional_port() {
    let parsed = |text: &str| text.parse::<Destination>().map(|it| (it.name.clone(), it.content()));
    assert_eq!(parsed("shop/db:5432"), Ok(("shop/db".to_owned(), PacketContent::Tcp(5432))));
    assert_eq!(parsed("10.96.0.10:53/udp"), Ok(("10.96.0.10".to_owned(), PacketContent::Udp(53))));
    assert_eq!(parsed("node1"), Ok(("node1".to_owned(), PacketContent::Ping)));
    assert_eq!(parsed("fd00::9:80"), Ok(("fd00::9:80".to_owned(), PacketContent::Ping)));
    assert_eq!(parsed("[fd00::9]:80"), Ok(("fd00::9".to_owned(), PacketContent::Tcp(80))));
    assert_eq!(parsed("https://web/cart"), Ok(("web".to_owned(), PacketContent::Tcp(443))));
    assert_eq!(parsed("redis://db:6379/0"), Ok(("db".to_owned(), PacketContent::Tcp(6379))));
    for invalid in ["[fd00::9]:0", "db:http", "db:0"] {
        assert!(parsed(invalid).is_err(), "{invalid}");
    }
}

#[test]
fn addresses_belong_to_nodes_pods_or_the_outside() {
    let status = sample();
    let is_node_and_peer = |address: [u8; 4]| {
        let end = ends::with_address(&status, address.into());
        (matches!(end.kind, EndKind::Node(_)), end.peer())
    };
    assert_eq!(is_node_and_peer([10, 32, 0, 1]), (true, Some(peer(1))));
    assert_eq!(is_node_and_peer([10, 32, 0, 3]), (true, Some(peer(3))));
    assert_eq!(is_node_and_peer([192, 0, 2, 7]), (false, None));
}

#[test]
fn released_fields_of_a_trace_exist() {
    let steps = &evidence::steps(&evidence(TraceAnswer::Accepted));
    let document = serde_json::to_value(steps::TraceDocument { answered: true, steps }).unwrap();
    weave_lab::releases::assert_kept("json trace", weave_lab::releases::fields(&document));
}

/// Returns the step for the policies, if the agent refuses to send them with `code`.
fn policy_step_after(code: FailureCode) -> Option<steps::TraceStep> {
    let mut traced = evidence(TraceAnswer::Missing);
    let evaluate = |agent: &AgentClient| {
        policies::evaluate(agent, &sample(), [&traced.from, &traced.to], traced.content, traced.to.address)
    };
    traced.policies = with_answer(failure(code), evaluate).transpose();
    evidence::steps(&traced).into_iter().find(|step| step.name == "policy")
}

#[test]
fn failed_request_for_policies_is_an_unclear_step() {
    for code in [FailureCode::Internal, FailureCode::TimedOut, FailureCode::Denied] {
        let step = policy_step_after(code).unwrap();
        assert_eq!(step.result, steps::StepResult::Unclear);
        assert!(step.text.starts_with("not tested, ") && step.text.contains("the reason"), "{}", step.text);
    }
}

#[test]
fn agent_without_policies_causes_no_step() {
    assert_eq!(policy_step_after(FailureCode::NotReady), None);
}

#[test]
fn answered_packet_fails_if_the_pod_routes_it_elsewhere() {
    let mut traced = evidence(TraceAnswer::Accepted);
    traced.end_to_end.is_routed_elsewhere = true;
    traced.service = Some(([10, 96, 0, 1], 443).into());
    let text = printed(&traced);
    assert!(!traced.is_accepted() && text.contains("at the step \"route\""), "{text}");
    assert!(text.contains("`ip route get 10.96.0.1` in shop/web"), "{text}");
}
