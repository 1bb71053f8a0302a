use std::time::{Duration, Instant};

use super::*;
use crate::liveness::lost_peers;
use crate::scope::tests::{Knowledge, OUTSIDER, record};

fn request(name: &str, kind: RecordType) -> Message {
    let mut request = Message::query();
    request.add_query(Query::query(Name::from_ascii(name).unwrap(), kind));
    request
}

/// Returns the records of the answer, or else its code.
fn answer(request: &Message) -> String {
    let mut web = record("10.32.0.2", &["web"]);
    web.names
        .push(weave_proto::containers::DnsName { name: "web".into(), address: "fd00::2".parse().unwrap() });
    let containers = vec![
        web,
        record("10.32.0.4", &["a.shop"]),
        record("192.0.2.7", &["printer"]),
        record("10.40.0.3", &["db", "web"]),
        record("10.44.0.2", &["cache", "my_app-cache-1"]),
    ];
    let zone = Zone { domain: "weave.local".parse().unwrap(), ttl: 1 };
    let mut known = Knowledge { containers, ..Knowledge::default() };
    known.services.add_local("db", "shop", 0);
    known.nodes.insert([10, 32, 0, 1].into(), crate::node_name("Hub.example.com").unwrap());
    let ranges = ["10.32.0.0/12".parse().unwrap()];
    let Some(answer) = known.with_scope(OUTSIDER, |scope| zone.answer(request, scope, &ranges)) else {
        return "forwarded".to_owned();
    };
    assert_eq!((answer.metadata.id, &answer.queries), (request.metadata.id, &request.queries));
    let records: Vec<_> = answer.answers.iter().map(|record| record.data.to_string()).collect();
    if records.is_empty() { format!("{:?}", answer.metadata.response_code) } else { records.join(" ") }
}

#[test]
fn each_query_is_answered_or_forwarded() {
    use RecordType::{A, AAAA, MX, NS, PTR, SOA};
    for (name, kind, expected) in [
        ("web.weave.local.", A, "10.32.0.2 10.40.0.3"),
        ("WeB.Weave.LOCAL.", AAAA, "fd00::2"),
        ("a.shop.weave.local.", A, "10.32.0.4"),
        ("db.", A, "10.40.0.3"),
        ("db.", AAAA, "NoError"),
        ("db.", NS, "forwarded"),
        ("db.weave.local.", AAAA, "NoError"),
        ("db.weave.local.", MX, "NoError"),
        ("shop.weave.local.", A, "NoError"),
        ("weave.local.", A, "NoError"),
        ("weave.local.", SOA, "weave.local. nobody.weave.local. 1 3600 600 86400 1"),
        ("hop.weave.local.", A, "NXDomain"),
        ("a\\.shop.weave.local.", A, "NXDomain"),
        ("cache.my-app.", A, "10.44.0.2"),
        ("cache.my_app.weave.local.", A, "10.44.0.2"),
        ("cache.my-app.", AAAA, "NoError"),
        ("db.shop.", A, "NXDomain"),
        ("db.shop.", MX, "forwarded"),
        ("a.shop.", A, "forwarded"),
        ("www.db.shop.", A, "forwarded"),
        ("hub.node.", A, "10.32.0.1"),
        ("hub.node.weave.local.", A, "10.32.0.1"),
        ("hub.", A, "forwarded"),
        ("1.0.32.10.in-addr.arpa.", PTR, "hub.node.weave.local."),
        ("other.", A, "forwarded"),
        ("web.example.", A, "forwarded"),
        ("web.xweave.local.", A, "forwarded"),
        ("3.0.40.10.in-addr.arpa.", PTR, "web.weave.local."),
        ("7.2.0.192.in-addr.arpa.", PTR, "printer.weave.local."),
        (
            "2.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.0.d.f.ip6.arpa.",
            PTR,
            "web.weave.local.",
        ),
        ("9.0.32.10.in-addr.arpa.", PTR, "NXDomain"),
        ("8.2.0.192.in-addr.arpa.", PTR, "forwarded"),
    ] {
        assert_eq!(answer(&request(name, kind)), expected, "{name} {kind}");
    }
}

#[test]
fn only_negative_answers_of_the_domain_have_its_soa() {
    let zone = Zone { domain: "weave.local".parse().unwrap(), ttl: 7 };
    let known = Knowledge { containers: vec![record("10.32.0.2", &["db"])], ..Knowledge::default() };
    let authorities = |name, kind| {
        let records = known
            .with_scope(OUTSIDER, |scope| zone.answer(&request(name, kind), scope, &[]))
            .unwrap()
            .authorities;
        records.iter().map(ToString::to_string).collect::<String>()
    };
    let soa = "weave.local. 7 IN SOA weave.local. nobody.weave.local. 1 3600 600 86400 7";
    assert_eq!(authorities("none.weave.local.", RecordType::A), soa);
    assert_eq!(authorities("db.weave.local.", RecordType::AAAA), soa);
    assert_eq!(authorities("db.weave.local.", RecordType::A) + &authorities("db.", RecordType::AAAA), "");
}

#[test]
fn updates_and_requests_without_a_question_are_refused() {
    let mut update = request("web.example.", RecordType::A);
    update.metadata.op_code = OpCode::Update;
    assert_eq!([answer(&update), answer(&Message::query())], ["NotImp", "FormErr"]);
}

#[test]
fn names_outlast_their_agent_while_their_node_replies() {
    let (owner, lost) = (weave_proto::PeerName::from_bits([2; 6]), Instant::now());
    let at = |seconds| lost + Duration::from_secs(seconds);
    for (reply, end) in [(None, 10), (Some(100), 110), (Some(3599), 3600)] {
        let replies = reply.map(|seconds| (owner, at(seconds))).into_iter().collect();
        let count = |seconds| lost_peers(&[(owner, lost)].into(), &replies, at(seconds)).len();
        assert_eq!([count(end - 1), count(end)], [0, 1], "{reply:?}");
    }
}
