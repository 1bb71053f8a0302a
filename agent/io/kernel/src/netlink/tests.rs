use netlink_packet_core::{NLM_F_ACK_TLVS, NLM_F_CAPPED};

use super::message::HEADER;
use super::*;

fn message(kind: u16, flags: u16, sequence: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(HEADER + payload.len()).unwrap();
    let mut bytes = length.to_ne_bytes().to_vec();
    bytes.extend(kind.to_ne_bytes());
    bytes.extend(flags.to_ne_bytes());
    bytes.extend(sequence.to_ne_bytes());
    bytes.extend([0; 4]);
    bytes.extend(payload);
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

#[test]
fn a_datagram_is_split_into_messages() {
    let mut datagram = message(3, 0, 7, b"abc");
    datagram.extend(message(16, 2, 8, b""));
    let mut seen = Vec::new();
    split(&datagram, &mut |header, payload| seen.push((header.kind, header.sequence, payload.to_vec())));
    assert_eq!(seen, [(3, 7, b"abc".to_vec()), (16, 8, Vec::new())]);
}

#[test]
fn a_message_with_a_wrong_length_is_ignored() {
    let mut datagram = message(3, 0, 7, b"abcd");
    datagram.truncate(18);
    let mut seen = 0;
    split(&datagram, &mut |_, _| seen += 1);
    split(&[1, 0, 0, 0], &mut |_, _| seen += 1);
    split(&[0; 64], &mut |_, _| seen += 1);
    assert_eq!(seen, 0);
}

#[test]
fn an_error_has_the_kernels_text_and_number() {
    let mut payload = (-17_i32).to_ne_bytes().to_vec();
    payload.extend([0; HEADER]);
    payload.extend(9_u16.to_ne_bytes());
    payload.extend(1_u16.to_ne_bytes());
    payload.extend(b"busy\0");
    let error = acknowledgement(NLM_F_CAPPED | NLM_F_ACK_TLVS, &payload).unwrap_err();
    assert!(error.to_string().ends_with("(busy)"), "{error}");
    assert_eq!(errno(&error), Some(Errno::EXIST));
}

#[test]
fn incomplete_attributes_are_ignored() {
    let seen: Vec<_> = attributes(&[5, 0, 1, 0x80, 9, 0, 0, 0, 200, 0, 2, 0]).collect();
    assert_eq!(seen, [(1, &[9][..])]);
    assert_eq!(attributes(&[0, 0, 0, 0]).next(), None);
}
