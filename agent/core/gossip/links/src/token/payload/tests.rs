use std::net::SocketAddr;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use weave_lab::damage::{Edit, damaged};

use super::*;
use crate::token::PREFIX;

fn target() -> impl Strategy<Value = Target> {
    let ipv4 = (1_u8..224, any::<[u8; 3]>(), 1..=u16::MAX)
        .prop_map(|(a, [b, c, d], port)| SocketAddr::from(([a, b, c, d], port)).to_string());
    let ipv6 = (any::<u16>(), 1..=u16::MAX).prop_map(|(last, port)| format!("[fd00::{last:x}]:{port}"));
    let name = (any::<u8>(), 1..=u16::MAX).prop_map(|(node, port)| format!("node-{node}.example:{port}"));
    (select(vec!["", "tcp://"]), prop_oneof![ipv4, ipv6, name])
        .prop_map(|(scheme, address)| format!("{scheme}{address}").parse().unwrap())
}

fn token() -> impl Strategy<Value = JoinToken> {
    // A secret may look like any other line of a token, except for its first character.
    let word = select(vec!["#outside", "#options ", "# ", "é", "\t", "=", "weave-join-"]);
    let secret = (any::<u128>(), word).prop_map(|(number, word)| format!("{number:032x}{word}x"));
    let options = select(vec!["", "--encrypt", "--encrypt --ipv6-prefix auto"]);
    let keys = any::<Option<([u8; 32], [u8; 32])>>();
    (any::<(u64, bool)>(), vec(target(), 0..5), vec(secret, 1..4), options, keys).prop_map(
        |((universe, is_outside), mut peers, secrets, options, keys)| {
            peers.sort_by_key(Target::is_tcp);
            JoinToken {
                universe: UniverseId(universe),
                peers,
                secrets: Secrets::from_lines(&secrets.join("\n"), "the join token").unwrap(),
                is_outside,
                options: options.to_owned(),
                invitation: keys.map(|(key, seed)| InvitationKeys { admin_key: PeerKey(key), seed }),
            }
        },
    )
}

/// Returns the text in a token's payload.
fn text_of(token: &JoinToken) -> Vec<u8> {
    URL_SAFE_NO_PAD.decode(encode(token).unwrap().as_bytes()).unwrap().split_off(CHECKSUM_LEN)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn token_survives_blanks_and_line_breaks(
        token in token(),
        blanks in vec((any::<Index>(), select(vec![" ", "\n", "\r\n", "\t"])), 0..6),
    ) {
        let mut text = token.to_string();
        prop_assert!(JoinToken::is_in(&text));
        for (at, blank) in blanks {
            text.insert_str(at.index(text.len() + 1), blank);
        }
        prop_assert_eq!(text.parse::<JoinToken>(), Ok(token));
    }

    #[test]
    fn damaged_token_never_becomes_a_third_one(
        first in token(),
        second in token(),
        edits in vec(any::<Edit>(), 1..4),
    ) {
        let bytes = damaged(first.to_string().as_bytes(), second.to_string().as_bytes(), &edits);
        if let Ok(read) = String::from_utf8_lossy(&bytes).parse::<JoinToken>() {
            prop_assert!(read == first || read == second);
        }
    }

    #[test]
    fn accepted_text_with_a_right_checksum_can_be_passed_on(
        first in token(),
        second in token(),
        edits in vec(any::<Edit>(), 1..3),
    ) {
        let text = damaged(&text_of(&first), &text_of(&second), &edits);
        let payload = URL_SAFE_NO_PAD.encode([&checksum(&text)[..], &text].concat());
        if let Ok(read) = format!("{PREFIX}{payload}").parse::<JoinToken>() {
            let written = read.to_string();
            prop_assert_eq!(written.parse::<JoinToken>().map(|again| again.to_string()), Ok(written));
        }
    }
}
