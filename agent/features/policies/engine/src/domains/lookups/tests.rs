//! Tests which packets count as answers.

use etherparse::PacketBuilder;
use hickory_proto::rr::rdata::CNAME;
use hickory_proto::rr::{Record, RecordType};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;

use super::*;

const POD: [u8; 4] = [10, 32, 0, 2];
const RESOLVER: [u8; 4] = [10, 96, 0, 10];
const POD_PORT: u16 = 40_000;

fn name(text: &str) -> Name {
    Name::from_ascii(format!("{text}.")).unwrap()
}

fn address_record(owner: &str, number: u8) -> Record {
    Record::from_rdata(name(owner), 30, IpAddr::from([192, 0, 2, number]).into())
}

fn alias_record(owner: &str, alias: &str) -> Record {
    Record::from_rdata(name(owner), 30, RData::CNAME(CNAME(name(alias))))
}

fn message(id: u16, asked: &str, records: Vec<Record>) -> Message {
    let kind = if records.is_empty() { MessageType::Query } else { MessageType::Response };
    let mut message = Message::new(id, kind, OpCode::Query);
    message.add_query(Query::query(name(asked), RecordType::A));
    message.answers = records;
    message
}

fn datagram(
    (source, source_port): ([u8; 4], u16),
    (destination, port): ([u8; 4], u16),
    message: &Message,
) -> Vec<u8> {
    let mut packet = Vec::new();
    let headers = PacketBuilder::ipv4(source, destination, 64).udp(source_port, port);
    headers.write(&mut packet, &message.to_vec().unwrap()).unwrap();
    packet
}

fn to_pod(message: &Message) -> Vec<u8> {
    datagram((RESOLVER, 53), (POD, POD_PORT), message)
}

fn segment(sequence: u32, is_syn: bool, payload: &[u8]) -> Vec<u8> {
    let headers = PacketBuilder::ipv4(RESOLVER, POD, 64).tcp(53, POD_PORT, sequence, 1000);
    let mut packet = Vec::new();
    if is_syn { headers.syn() } else { headers }.write(&mut packet, payload).unwrap();
    packet
}

/// Returns lookups in which the pod has asked for `www.example.com`, with the ID 7.
fn after_question() -> Lookups {
    let mut lookups = Lookups::default();
    lookups.handle_from_pod(&datagram(
        (POD, POD_PORT),
        (RESOLVER, 53),
        &message(7, "WwW.example.com", Vec::new()),
    ));
    lookups
}

/// Returns the last byte of each address.
fn numbers(answers: Vec<DnsAnswer>) -> Vec<u8> {
    let addresses = answers.into_iter().flat_map(|answer| answer.addresses);
    addresses.filter_map(|(address, _)| weave_policy::ipv4(address)).map(|it| it.octets()[3]).collect()
}

#[test]
fn only_the_first_answer_to_the_pods_question_counts() {
    let mut lookups = after_question();
    let answer = |id, asked| message(id, asked, vec![address_record(asked, 1)]);
    let right = answer(7, "www.EXAMPLE.com");
    for unasked in [
        to_pod(&answer(8, "www.example.com")),
        to_pod(&answer(7, "api.example.com")),
        datagram(([10, 96, 0, 11], 53), (POD, POD_PORT), &right),
        datagram((RESOLVER, 53), (POD, POD_PORT + 1), &right),
        datagram((RESOLVER, 53), ([10, 32, 0, 3], POD_PORT), &right),
        segment(1, false, &[&[0, 49], &right.to_vec().unwrap()[..]].concat()),
    ] {
        assert_eq!(lookups.handle_to_pod(&unasked), []);
    }
    let addresses = vec![([192, 0, 2, 1].into(), 30)];
    let expected = DnsAnswer {
        pod: POD.into(),
        name: "www.example.com".parse().unwrap(),
        aliases: Vec::new(),
        has_unusual_alias: false,
        alias_ttl: 0,
        addresses,
    };
    assert_eq!(lookups.handle_to_pod(&to_pod(&right)), [expected]);
    assert_eq!(lookups.handle_to_pod(&to_pod(&right)), []);
}

#[test]
fn failure_and_loop_of_aliases_give_no_address() {
    let mut failure = message(7, "www.example.com", vec![address_record("www.example.com", 1)]);
    failure.metadata.response_code = ResponseCode::ServFail;
    let circle = vec![
        alias_record("www.example.com", "a.example.net"),
        alias_record("a.example.net", "www.example.com"),
    ];
    for answer in [failure, message(7, "www.example.com", circle)] {
        assert!(numbers(after_question().handle_to_pod(&to_pod(&answer))).is_empty());
    }
}

#[test]
fn alias_that_no_policy_can_name_is_reported() {
    let unusual = Name::from_labels([&b"a+b"[..], b"example", b"net"]).unwrap();
    let records = vec![
        Record::from_rdata(name("www.example.com"), 30, RData::CNAME(CNAME(unusual.clone()))),
        Record::from_rdata(unusual, 30, IpAddr::from([192, 0, 2, 1]).into()),
    ];
    let answers = after_question().handle_to_pod(&to_pod(&message(7, "www.example.com", records)));
    assert!(answers[0].has_unusual_alias);
    assert_eq!(numbers(answers), [1]);
}

proptest! {
    #[test]
    fn only_the_end_of_the_alias_chain_gives_addresses(records in Just(vec![
        alias_record("www.example.com", "a.example.net"),
        alias_record("A.example.net", "b.example.net"),
        alias_record("other.example.net", "c.example.net"),
        address_record("b.example.net", 1),
        address_record("c.example.net", 2),
        address_record("a.example.net", 3),
    ]).prop_shuffle()) {
        let mut answer = message(7, "www.example.com", records);
        answer.additionals.push(address_record("b.example.net", 4));
        let answers = after_question().handle_to_pod(&to_pod(&answer));
        prop_assert_eq!((answers[0].aliases.len(), answers[0].alias_ttl), (2, 30));
        prop_assert_eq!(numbers(answers), [1]);
    }

    #[test]
    fn damaged_answer_gives_at_most_its_one_address(damage in vec((any::<Index>(), any::<u8>()), 1..4), cut in 0..3usize) {
        let mut packet = to_pod(&message(7, "www.example.com", vec![address_record("www.example.com", 1)]));
        for (position, byte) in damage {
            *position.get_mut(&mut packet) = byte;
        }
        packet.truncate(packet.len() - cut);
        for answer in after_question().handle_to_pod(&packet) {
            prop_assert_eq!((answer.pod, answer.name.to_string()), (POD.into(), "www.example.com".to_owned()));
            prop_assert!(answer.addresses.len() <= 1);
        }
    }

    #[test]
    fn segments_in_any_order_give_each_answer_once(
        first in prop_oneof![any::<u32>(), u32::MAX - 200..],
        length in 8..200usize,
        overlap in 0..20usize,
        order in vec(any::<Index>(), 0..30),
    ) {
        let mut bytes = Vec::new();
        for number in 0..4 {
            let encoded = message(1, "example.com", vec![address_record("example.com", number)]).to_vec().unwrap();
            bytes.extend((encoded.len() as u16).to_be_bytes().into_iter().chain(encoded));
        }
        let starts: Vec<_> = (0..bytes.len()).step_by(length).collect();
        // Some segments arrive in a random order, and then all arrive backwards.
        let arrivals = order.iter().map(|index| index.get(&starts)).chain(starts.iter().rev());
        let mut lookups = Lookups::default();
        let mut answers = lookups.handle_to_pod(&segment(first.wrapping_sub(1), true, &[]));
        for &start in arrivals {
            let payload = &bytes[start..bytes.len().min(start + length + overlap)];
            answers.extend(lookups.handle_to_pod(&segment(first.wrapping_add(start as u32), false, payload)));
        }
        prop_assert_eq!(numbers(answers), [0, 1, 2, 3]);
    }
}
