use netlink_packet_core::{NLM_F_ACK_TLVS, NLM_F_CAPPED};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use weave_lab::damage::{Edit, damaged};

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

/// The type, the flags, the sequence number and the payload of a message.
type Parts = (u16, u16, u32, Vec<u8>);

fn messages() -> impl Strategy<Value = Vec<Parts>> {
    vec((any::<u16>(), any::<u16>(), any::<u32>(), vec(any::<u8>(), 0..24)), 1..6)
}

fn datagram_of(messages: &[Parts]) -> Vec<u8> {
    messages
        .iter()
        .flat_map(|(kind, flags, sequence, payload)| message(*kind, *flags, *sequence, payload))
        .collect()
}

fn parts_of(datagram: &[u8]) -> Vec<Parts> {
    each_message(datagram)
        .map(|(header, payload)| (header.kind, header.flags, header.sequence, payload.to_vec()))
        .collect()
}

/// Returns the flags and the payload of an error message with the text "busy".
fn error_message(code: i32, request: &[u8], is_capped: bool) -> (u16, Vec<u8>) {
    let request = message(16, 0, 1, request);
    let (flags, quoted) = if is_capped { (NLM_F_CAPPED, &request[..HEADER]) } else { (0, &request[..]) };
    let payload =
        [&code.to_ne_bytes()[..], quoted, &9_u16.to_ne_bytes(), &1_u16.to_ne_bytes(), b"busy\0"].concat();
    (flags | NLM_F_ACK_TLVS, payload)
}

proptest! {
    #[test]
    fn datagram_gives_its_messages_up_to_a_cut(sent in messages(), end: Index) {
        let datagram = datagram_of(&sent);
        prop_assert_eq!(&parts_of(&datagram), &sent);

        let end = end.index(datagram.len());
        let is_whole = |at: &usize| datagram_of(&sent[..*at]).len() + HEADER + sent[*at].3.len() <= end;
        let whole = (0..sent.len()).take_while(is_whole).count();
        prop_assert_eq!(parts_of(&datagram[..end]), &sent[..whole]);
    }

    #[test]
    fn messages_of_a_damaged_datagram_do_not_overlap(sent in messages(), edits in vec(any::<Edit>(), 1..4)) {
        let valid = datagram_of(&sent);
        let datagram = damaged(&valid, &valid, &edits);
        let mut start = 0;
        for (.., payload) in parts_of(&datagram) {
            prop_assert!(datagram[start + HEADER..].starts_with(&payload));
            start += (HEADER + payload.len()).next_multiple_of(NLMSG_ALIGNTO);
        }
    }

    #[test]
    fn error_has_its_text_after_any_request(number in 1_i32..4096, request in vec(any::<u8>(), 0..24), is_capped: bool) {
        let (flags, payload) = error_message(-number, &request, is_capped);
        let error = acknowledgement(flags, &payload).unwrap_err();
        prop_assert!(error.to_string().ends_with("(busy)"));
        prop_assert_eq!(errno(&error), Some(Errno::from_raw_os_error(number)));
    }

    #[test]
    fn only_the_number_decides_whether_a_damaged_reply_is_an_error(
        code in prop_oneof![Just(0), Just(i32::MIN), -4095..0, any::<i32>()],
        is_capped: bool,
        edits in vec(any::<Edit>(), 0..4),
    ) {
        let (flags, valid) = error_message(code, b"abcde", is_capped);
        let payload = damaged(&valid, &valid, &edits);
        let is_negative = payload.first_chunk().is_some_and(|&number| i32::from_ne_bytes(number) < 0);
        prop_assert_eq!(acknowledgement(flags, &payload).is_err(), is_negative);
    }
}
