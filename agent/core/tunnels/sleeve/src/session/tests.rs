#![expect(clippy::disallowed_methods, reason = "the virtual clock needs a start")]

use super::*;
use crate::header::{Flags, HEADER_LEN, Header, OVERHEAD, RecordKind};
use crate::sealing_key::{KeyExhausted, RecordFields};

const EXPORTED: [u8; 32] = [7; 32];
const ONE: NonZeroU8 = NonZeroU8::MIN;

fn config(role: Role) -> SessionConfig {
    SessionConfig { role, suite: Suite::Aes128Gcm, send_queues: ONE, receive_queues: ONE, remote_index: 1 }
}

/// A peer: its session, and the keys that are in use.
struct Peer {
    session: Session,
    seal: Option<SealEpoch>,
    open: Vec<OpenEpoch>,
}

impl Peer {
    fn new(role: Role, now: Instant) -> Self {
        let session = Session::new(config(role), &EXPORTED, now);
        let mut peer = Self { session, seal: None, open: Vec::new() };
        peer.drain();
        peer
    }

    fn drain(&mut self) {
        while let Some(output) = self.session.poll_output() {
            match output {
                Output::Open(epoch) => self.open.push(epoch),
                Output::Forget(old) => self.open.retain(|epoch| epoch.epoch != old),
                Output::Seal(epoch) => self.seal = Some(epoch),
            }
        }
    }

    fn open_epochs(&self) -> Vec<u64> {
        self.open.iter().map(|epoch| epoch.epoch).collect()
    }

    fn send(&self) -> Vec<u8> {
        let key = &self.seal.as_ref().unwrap().keys[0];
        let mut record = vec![0; 4 + OVERHEAD];
        let fields = RecordFields {
            counter: key.reserve(1).unwrap(),
            kind: RecordKind::Probe,
            flags: Flags::empty(),
            confirmed: self.session.opened_epoch(),
        };
        key.seal(fields, b"ping", &mut record);
        record
    }

    fn receive(&mut self, record: &[u8], now: Instant) -> bool {
        let header = Header::parse(record).unwrap();
        let header_bytes = record.first_chunk().unwrap();
        let key = self.open.iter().find(|epoch| low_byte(epoch.epoch) == header.epoch);
        let Some(key) = key.map(|epoch| &epoch.keys[0]) else { return false };
        if key.open(header.counter, header_bytes, &record[HEADER_LEN..], &mut [0; 4]).is_err() {
            return false;
        }
        self.session.handle_opened(header.epoch, now);
        self.session.handle_confirmed(header.confirmed);
        self.drain();
        true
    }
}

fn exchange(a: &mut Peer, b: &mut Peer, now: Instant) {
    let record = a.send();
    assert!(b.receive(&record, now));
    let record = b.send();
    assert!(a.receive(&record, now));
}

#[test]
fn no_record_is_lost_in_600_epochs() {
    let mut now = Instant::now();
    let (mut a, mut b) = (Peer::new(Role::Initiator, now), Peer::new(Role::Responder, now));
    for epoch in 0..600 {
        assert_eq!(a.session.sending_epoch(), epoch);
        // This record arrives after the epoch has changed.
        let late = a.send();
        exchange(&mut a, &mut b, now);
        now += REKEY_AFTER;
        a.session.handle_timeout(now);
        b.session.handle_timeout(now);
        a.drain();
        b.drain();
        let record = a.send();
        assert!(b.receive(&record, now));
        assert!(b.receive(&late, now));
        assert!(b.open.len() <= 3, "at most the previous, the current and the next epoch");
        let back = b.send();
        assert!(a.receive(&back, now));
    }
}

#[test]
fn epoch_stays_without_a_confirmation() {
    let now = Instant::now();
    let mut a = Peer::new(Role::Initiator, now);
    a.session.handle_timeout(now + REKEY_AFTER * 100);
    a.session.handle_sealed(u64::MAX, now);
    a.drain();
    assert_eq!(a.session.sending_epoch(), 0);
}

#[test]
fn exhausted_key_encrypts_nothing_more() {
    let now = Instant::now();
    let a = Peer::new(Role::Initiator, now);
    let key = &a.seal.as_ref().unwrap().keys[0];
    let limit = usize::try_from(Suite::Aes128Gcm.record_limit() * 2).unwrap();
    assert_eq!(key.reserve(limit), Ok(0));
    assert_eq!(key.reserve(1), Err(KeyExhausted));
}

#[test]
fn record_limit_starts_the_next_epoch() {
    let now = Instant::now();
    let (mut a, mut b) = (Peer::new(Role::Initiator, now), Peer::new(Role::Responder, now));
    exchange(&mut a, &mut b, now);
    a.session.handle_sealed(Suite::Aes128Gcm.record_limit(), now);
    assert_eq!(a.session.sending_epoch(), 1);
}

#[test]
fn keys_of_the_previous_epoch_are_deleted_later() {
    let now = Instant::now();
    let (mut a, mut b) = (Peer::new(Role::Initiator, now), Peer::new(Role::Responder, now));
    exchange(&mut a, &mut b, now);
    a.session.handle_timeout(now + REKEY_AFTER);
    a.drain();
    let record = a.send();
    assert!(b.receive(&record, now + REKEY_AFTER));
    assert_eq!(b.open_epochs(), [0, 1, 2]);
    b.session.handle_timeout(now + REKEY_AFTER + OLD_EPOCH_LIFETIME);
    b.drain();
    assert_eq!(b.open_epochs(), [1, 2]);
}

#[test]
fn reflected_record_is_not_authentic() {
    let now = Instant::now();
    let mut a = Peer::new(Role::Initiator, now);
    let own = a.send();
    assert!(!a.receive(&own, now));
}
