use weave_proto::PeerUid;
use weave_state_files::identity::Identity;

use super::*;
use crate::Secrets;

struct End {
    identity: Identity,
    sender: watch::Sender<Trust>,
    trust: MeshTrust,
}

fn end(secrets: &str) -> End {
    let identity = Identity::generate(PeerUid(1)).unwrap();
    let (sender, receiver) = watch::channel(trust(secrets, &identity));
    End { identity, sender, trust: MeshTrust::new(receiver) }
}

fn trust(secrets: &str, identity: &Identity) -> Trust {
    Trust::new(&Secrets::from_lines(secrets, "a test").unwrap(), identity).unwrap()
}

fn offer(index: u32) -> MeshOffer {
    let records = SessionOffer { index, suites: vec![1], queues: 1, port: 6785 };
    // The first end does not know its source address.
    MeshOffer { records, vxlan_source: (index > 1).then(|| [192, 0, 2, 9].into()) }
}

/// Does a handshake. `change` can modify each of the four flights.
fn handshake(
    one: &End,
    other: &End,
    change: impl Fn(usize, &mut Vec<u8>),
) -> Result<(VerifiedPeer, VerifiedPeer), HandshakeError> {
    let (mut client, mut server) = (one.trust.connect(offer(1))?, other.trust.accept(offer(2))?);
    for number in 0..4 {
        let (from, to) =
            if number % 2 == 0 { (&mut client, &mut server) } else { (&mut server, &mut client) };
        let mut flight = from.write_flight();
        assert!(!flight.is_empty() && flight.len() <= weave_proto::peer::tunnel::MAX_FLIGHT / 2);
        change(number, &mut flight);
        to.read_flight(&flight)?;
    }
    assert!(
        client.write_flight().is_empty() && server.write_flight().is_empty(),
        "there are only four flights"
    );
    Ok((client.finish(other.identity.key())?, server.finish(one.identity.key())?))
}

#[test]
fn handshake_exchanges_keys_offers_and_a_common_secret() {
    let (one, other) = (end("common"), end("common"));
    let (at_one, at_other) = handshake(&one, &other, |_, _| {}).unwrap();
    assert_eq!((at_one.key, at_other.key), (other.identity.key(), one.identity.key()));
    assert_eq!((&at_one.offer, &at_other.offer), (&offer(2), &offer(1)));
    assert_eq!(at_one.export(b"context"), at_other.export(b"context"));
    assert_ne!(at_one.export(b"context"), at_one.export(b"another"));
    let (again, _) = handshake(&one, &other, |_, _| {}).unwrap();
    assert_ne!(at_one.export(b"context"), again.export(b"context"));
}

#[test]
fn different_secrets_are_reported_by_both_ends() {
    let (one, other) = (end("common"), end("another"));
    let error = handshake(&one, &other, |_, _| {}).map(drop).unwrap_err();
    assert!(error.to_string().contains("another mesh secret"), "{error}");

    let (mut client, mut server) =
        (one.trust.connect(offer(1)).unwrap(), other.trust.accept(offer(2)).unwrap());
    server.read_flight(&client.write_flight()).unwrap();
    client.read_flight(&server.write_flight()).unwrap_err();
    let received = server.read_flight(&client.write_flight()).unwrap_err();
    assert!(received.to_string().contains("does not accept our certificate"), "{received}");
}

#[test]
fn changed_flight_fails_the_handshake() {
    let (one, other) = (end("common"), end("common"));
    for number in 0..4 {
        // After the record's header, in the middle and at the end.
        for position in [5, 40, usize::MAX] {
            let changed = handshake(&one, &other, |at, flight| {
                if at == number {
                    let last = flight.len() - 1;
                    flight[position.min(last)] ^= 1;
                }
            });
            assert!(changed.is_err(), "flight {number}, byte {position}");
        }
    }
}

#[test]
fn certificates_are_encrypted() {
    let (one, other) = (end("common"), end("common"));
    let names = [&one, &other].map(|end| format!("weave peer {}", end.identity.name()));
    handshake(&one, &other, |_, flight| {
        for name in &names {
            assert!(!flight.windows(name.len()).any(|window| window == name.as_bytes()));
        }
    })
    .unwrap();
}

#[test]
fn certificate_of_a_replaced_secret_is_not_trusted() {
    let (one, other) = (end("old\nnew"), end("old"));
    let (at_one, _) = handshake(&one, &other, |_, _| {}).unwrap();
    assert!(one.trust.is_trusted(&at_one.certificate));
    one.sender.send_replace(trust("new", &one.identity));
    assert!(!one.trust.is_trusted(&at_one.certificate));
}

#[test]
fn secret_withdrawn_before_the_last_flight_fails_the_handshake() {
    let (client, server) = (end("old"), end("old"));
    for (receiver, last_flight) in [(&server, 2), (&client, 3)] {
        let original = receiver.sender.borrow().clone();
        let result = handshake(&client, &server, |number, _| {
            if number == last_flight {
                receiver.sender.send_replace(trust("new", &receiver.identity));
            }
        });
        assert!(matches!(result, Err(HandshakeError::UntrustedCertificate)), "flight {last_flight}");
        receiver.sender.send_replace(original);
    }
}

#[test]
fn malformed_flight_is_an_error() {
    let one = end("common");
    for flight in [&b"hello"[..], &[0; 100], &[22, 3, 1, 255, 255]] {
        one.trust.accept(offer(1)).unwrap().read_flight(flight).unwrap_err();
    }
}

#[test]
fn certificate_for_another_key_is_refused() {
    let (expected, impostor, other) = (end("common"), end("common"), end("common"));
    let mut client = impostor.trust.connect(offer(1)).unwrap();
    let mut server = other.trust.accept(offer(2)).unwrap();
    server.read_flight(&client.write_flight()).unwrap();
    client.read_flight(&server.write_flight()).unwrap();
    assert_eq!(server.read_flight(&client.write_flight()).unwrap(), HandshakeState::Complete);
    assert!(matches!(server.finish(expected.identity.key()), Err(HandshakeError::OtherKey)));
}
