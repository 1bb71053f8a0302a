use std::num::NonZeroU8;
use std::time::Duration;

use weave_sleeve::keys::{Role, Suite};
use weave_topology::LinkId;

use super::session::{IDLE_TIMEOUT, MAX_CONFIRM_INTERVAL, RETIRED_LIFETIME};
use super::*;

const PEER: PeerName = PeerName::from_bits([2, 0, 0, 0, 0, 7]);

fn two() -> (Sessions, Instant) {
    let (mut sessions, now) = (Sessions::default(), Instant::now());
    let remote = RemoteAddress::new([192, 0, 2, 1].into(), Some(6785));
    let config = SessionConfig {
        role: Role::Initiator,
        suite: Suite::Aes128Gcm,
        send_queues: NonZeroU8::MIN,
        receive_queues: NonZeroU8::MIN,
        remote_index: 1,
    };
    sessions.open(
        SessionSettings { index: 11, peer: PEER, remote, config, predecessor: None },
        Channel::Link(LinkId(1)),
        now,
    );
    sessions.expire(|index| (index == 11).then_some(5), now);
    sessions.open(
        SessionSettings { index: 22, peer: PEER, remote, config, predecessor: None },
        Channel::Link(LinkId(2)),
        now,
    );
    (sessions, now)
}

fn sent_with(sessions: &Sessions) -> Option<u32> {
    sessions.session_for(PEER).map(|(index, _)| index)
}

#[test]
fn new_session_is_selected_once_it_is_confirmed() {
    let (mut sessions, now) = two();
    assert_eq!(sent_with(&sessions), Some(11));
    assert_eq!(sessions.take_due_confirmations(now), [22]);
    assert!(sessions.take_due_confirmations(now).is_empty());
    assert_eq!(sessions.take_due_confirmations(now + CONFIRM_INTERVAL), [22]);
    sessions.expire(|_| Some(5), now);
    assert_eq!(sent_with(&sessions), Some(22));
    assert!(sessions.take_due_confirmations(now + MAX_CONFIRM_INTERVAL).is_empty());
}

#[test]
fn unconfirmed_session_sends_key_confirmations_at_growing_intervals() {
    let (mut sessions, now) = two();
    let greets = |sessions: &mut Sessions, from: u64, to: u64| {
        let moments = (from * 10..to * 10).map(|tenth| now + Duration::from_millis(tenth * 100));
        moments.filter(|&at| !sessions.take_due_confirmations(at).is_empty()).count()
    };
    assert!(greets(&mut sessions, 0, 5) > 8);
    let later = greets(&mut sessions, 600, 700);
    assert!((9..=11).contains(&later), "{later}");
}

#[test]
fn missing_count_does_not_keep_a_session_live() {
    let (mut sessions, now) = two();
    let later = now + SILENCE_TIMEOUT;
    sessions.expire(|_| None, later);
    assert!(!sessions.get(11).unwrap().is_live(later));
}

#[test]
fn session_with_link_is_preferred_to_newer_one_without() {
    let (mut sessions, now) = two();
    sessions.expire(|_| Some(5), now);
    sessions.channel_down(Channel::Link(LinkId(2)), LinkEnd::Closed, now);
    assert_eq!(sent_with(&sessions), Some(11));
    assert!(sessions.expire(|_| Some(5), now).is_empty());
    assert_eq!(sessions.expire(|_| Some(6), now + RETIRED_LIFETIME), [22]);
}

#[test]
fn session_that_was_long_unlinked_still_decrypts_after_its_replacement() {
    let (mut sessions, now) = two();
    sessions.channel_down(Channel::Link(LinkId(1)), LinkEnd::Closed, now);
    let confirmed = now + RETIRED_LIFETIME * 2;
    assert!(sessions.expire(|_| Some(6), confirmed).is_empty());
    assert_eq!(sent_with(&sessions), Some(22));
    assert_eq!(sessions.expire(|_| Some(7), confirmed + RETIRED_LIFETIME), [11]);
}

#[test]
fn without_links_the_session_linked_last_is_selected() {
    let (mut sessions, now) = two();
    sessions.expire(|_| Some(5), now);
    sessions.channel_down(Channel::Link(LinkId(2)), LinkEnd::Closed, now);
    sessions.channel_down(Channel::Link(LinkId(1)), LinkEnd::Closed, now + CONFIRM_INTERVAL);
    assert_eq!(sent_with(&sessions), Some(11));
}

#[test]
fn unlinked_session_ends_after_its_successor_is_confirmed_or_when_idle() {
    let (mut sessions, now) = two();
    sessions.channel_down(Channel::Link(LinkId(1)), LinkEnd::Closed, now);
    assert!(sessions.expire(|_| Some(5), now).is_empty());
    assert_eq!(sessions.expire(|_| Some(5), now + RETIRED_LIFETIME), [11]);
    assert_eq!(sent_with(&sessions), Some(22));
    sessions.channel_down(Channel::Link(LinkId(2)), LinkEnd::Closed, now + RETIRED_LIFETIME);
    assert!(sessions.expire(|_| Some(6), now + IDLE_TIMEOUT).is_empty());
    assert!(sessions.expire(|_| Some(6), now + IDLE_TIMEOUT + RETIRED_LIFETIME).is_empty());
    assert_eq!(sessions.expire(|_| Some(6), now + IDLE_TIMEOUT * 2), [22]);
    assert!(sessions.is_empty());
}

#[test]
fn removed_peer_has_no_session_left() {
    let (mut sessions, _) = two();
    assert!(sessions.remove_peer(PeerName::from_bits([2; 6])).is_empty());
    assert_eq!(sessions.remove_peer(PEER), [11, 22]);
    assert!(sessions.is_empty() && sent_with(&sessions).is_none());
}

#[test]
fn session_is_live_only_while_it_receives() {
    let (sessions, now) = two();
    let [confirmed, unconfirmed] = [11, 22].map(|index| sessions.get(index).unwrap());
    assert!(confirmed.is_live(now) && !unconfirmed.is_live(now));
    assert!(!confirmed.is_live(now + SILENCE_TIMEOUT));
}

#[test]
fn unlinked_session_ends_after_new_secrets_despite_traffic() {
    let (mut sessions, now) = two();
    sessions.channel_down(Channel::Link(LinkId(1)), LinkEnd::Closed, now);
    sessions.withdraw_unlinked(|_| true, now);
    assert_eq!(sessions.expire(|index| (index == 11).then_some(6), now + RETIRED_LIFETIME), [11]);
}

#[test]
fn session_with_withdrawn_secret_ends_soon_despite_traffic() {
    let (mut sessions, now) = two();
    sessions.channel_down(Channel::Link(LinkId(1)), LinkEnd::SecretWithdrawn, now);
    assert!(sessions.expire(|_| Some(6), now).is_empty());
    assert_eq!(sessions.expire(|index| Some(u64::from(index)), now + RETIRED_LIFETIME), [11]);
    sessions.channel_down(Channel::Link(LinkId(2)), LinkEnd::SecretWithdrawn, now);
    assert_eq!(sessions.expire(|_| Some(99), now + RETIRED_LIFETIME), [22]);
}
