use proptest::collection::vec;
use proptest::prelude::*;
use weave_lab::damage::{Edit, damaged};

use super::*;

/// Returns the payload of the kernel's message about a packet.
fn payload(id: u32, hook: u8, bytes: &[u8]) -> Vec<u8> {
    let mut message = Message::new(SUBSYSTEM | NFQNL_MSG_PACKET, 0, 0);
    message.bytes(NFQA_PACKET_HDR, &[&id.to_be_bytes()[..], &[8, 0, hook]].concat());
    if !bytes.is_empty() {
        message.bytes(NFQA_PAYLOAD, bytes);
    }
    each_message(&message.finish()).next().unwrap().1.to_vec()
}

proptest! {
    #[test]
    fn held_packet_keeps_its_id_hook_and_content(id: u32, hook: u8, bytes in vec(any::<u8>(), 0..80)) {
        let packet = HeldPacket::decode(&payload(id, hook, &bytes)).unwrap();
        prop_assert_eq!((packet.id, packet.hook, packet.bytes), (id, hook, bytes));
    }

    #[test]
    fn packet_of_a_damaged_message_has_only_its_bytes(
        id: u32,
        bytes in vec(any::<u8>(), 0..40),
        edits in vec(any::<Edit>(), 1..4),
    ) {
        let valid = payload(id, 1, &bytes);
        let payload = damaged(&valid, &valid, &edits);
        if let Some(packet) = HeldPacket::decode(&payload) {
            let contains = |part: &[u8]| (0..payload.len()).any(|at| payload[at..].starts_with(part));
            prop_assert!(contains(&packet.id.to_be_bytes()) && contains(&packet.bytes));
        }
    }
}
