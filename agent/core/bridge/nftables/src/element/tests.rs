use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use weave_lab::damage::{Edit, damaged};

use super::*;
use crate::flow_counters::CounterSet;

fn element() -> impl Strategy<Value = Element> {
    let bytes = || vec(any::<u8>(), 1..20);
    let chain = || any::<u16>().prop_map(|number| format!("chain-{number}"));
    let verdict = prop_oneof![
        Just(Verdict::Accept),
        Just(Verdict::Drop),
        Just(Verdict::Return),
        chain().prop_map(Verdict::Goto),
        chain().prop_map(Verdict::Jump),
    ];
    (bytes(), proptest::option::of(bytes()), proptest::option::of(verdict), proptest::option::of(bytes()))
        .prop_map(|(key, end, verdict, value)| {
            let value = value.filter(|_| verdict.is_none()).map(Vec::into_boxed_slice);
            Element { end: end.unwrap_or_else(|| key.clone()), key, verdict, value, count: None }
        })
}

fn reply(elements: &[Element]) -> Vec<u8> {
    Message::encode_attributes(|reply| {
        reply.nest(NFTA_SET_ELEM_LIST_ELEMENTS, |list| {
            elements.iter().for_each(|element| element.encode(list))
        });
    })
}

/// Returns a reply with one element that has a counter and expires.
fn counted_reply(key: &[u8], count: Count, expiration: u64) -> Vec<u8> {
    let element = Message::encode_attributes(|element| {
        element.nest(NFTA_SET_ELEM_KEY, |data| data.bytes(NFTA_DATA_VALUE, key));
        element.bytes(NFTA_SET_ELEM_EXPIRATION, &expiration.to_be_bytes());
        element.expression(NFTA_SET_ELEM_EXPR, "counter", |counter| {
            counter.bytes(NFTA_COUNTER_PACKETS, &count.packets.to_be_bytes());
            counter.bytes(NFTA_COUNTER_BYTES, &count.bytes.to_be_bytes());
        });
    });
    Message::encode_attributes(|reply| {
        reply.nest(NFTA_SET_ELEM_LIST_ELEMENTS, |list| list.bytes(NFTA_LIST_ELEM, &element));
    })
}

fn decoded(reply: &[u8]) -> Vec<Element> {
    let mut elements = Vec::new();
    Element::decode_all(reply, |element| elements.push(element));
    elements
}

proptest! {
    #[test]
    fn attributes_are_read_up_to_a_cut(
        sent in vec((0..=NLA_TYPE_MASK, vec(any::<u8>(), 0..12)), 1..6),
        end: Index,
    ) {
        let list = Message::encode_attributes(|list| sent.iter().for_each(|(kind, value)| list.bytes(*kind, value)));
        let read = |bytes: &[u8]| Vec::from_iter(attributes(bytes).map(|(kind, value)| (kind, value.to_vec())));
        prop_assert!(sent.starts_with(&read(&list[..end.index(list.len())])));
        prop_assert_eq!(read(&list), sent);
    }

    #[test]
    fn elements_survive_encoding(elements in vec(element(), 0..5)) {
        prop_assert_eq!(decoded(&reply(&elements)), elements);
    }

    // The agent deletes a foreign element by the key that it has read.
    #[test]
    fn keys_of_a_damaged_reply_survive_encoding(elements in vec(element(), 1..5), edits in vec(any::<Edit>(), 1..4)) {
        let valid = reply(&elements);
        let found = decoded(&damaged(&valid, &valid, &edits));
        let keys = |all: Vec<Element>| Vec::from_iter(all.into_iter().map(|element| (element.key, element.end)));
        let again = decoded(&reply(&found));
        prop_assert_eq!(keys(again), keys(found));
    }

    #[test]
    fn flow_counter_needs_a_key_of_its_set(key in vec(any::<u8>(), 0..44), packets: u64, bytes: u64, expiration: u64) {
        let count = Count { packets, bytes };
        let reply = counted_reply(&key, count, expiration);
        prop_assert_eq!(decoded(&reply)[0].count, Some(count));
        for (set, key_lens) in [
            (CounterSet::Keys, [16, 40]),
            (CounterSet::PortExcess, [12, 24]),
            (CounterSet::SourceExcess, [4, 16]),
            (CounterSet::DestinationExcess, [4, 16]),
        ] {
            let mut connections = None;
            set.decode_all(&reply, |counter| connections = Some(counter.connections));
            prop_assert_eq!(connections, key_lens.contains(&key.len()).then_some(packets));
        }
    }
}
