use std::time::Duration;

use weave_proto::PeerUid;

use super::*;

#[test]
fn same_seed_gives_the_same_authority() {
    let one = ClusterCa::from_seed(&[1; 32]).unwrap().certificate().unwrap();
    let same = ClusterCa::from_seed(&[1; 32]).unwrap().certificate().unwrap();
    let other = ClusterCa::from_seed(&[2; 32]).unwrap().certificate().unwrap();

    assert_eq!(one, same);
    assert_ne!(one, other);
}

#[test]
fn certificate_contains_the_peers_key() {
    let identity = Identity::generate(PeerUid(1)).unwrap();
    let certificate = ClusterCa::from_seed(&[1; 32]).unwrap().certify(&identity).unwrap();

    assert_eq!(key_of(&certificate), Some(identity.key()));
    assert_eq!(key_of(&CertificateDer::from(vec![0x30, 0x00])), None);
}

#[test]
fn certificates_are_valid_at_any_date() {
    let identity = Identity::generate(PeerUid(1)).unwrap();
    let authority = ClusterCa::from_seed(&[1; 32]).unwrap();
    let certificate = authority.certify(&identity).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(authority.certificate().unwrap()).unwrap();
    let trust = Trust::from_certificates(roots, certificate.clone(), &identity).unwrap();

    let year = 31_556_952;
    for seconds in [0, year, 56 * year, 68 * year, 136 * year, 2000 * year] {
        let now = UnixTime::since_unix_epoch(Duration::from_secs(seconds));
        let name = ServerName::try_from(SERVER_NAME).unwrap();
        trust.verifier.verify_server_cert(&certificate, &[], &name, &[], now).unwrap();
    }
}

#[test]
fn certificate_of_another_secret_is_not_trusted() {
    let identity = Identity::generate(PeerUid(1)).unwrap();
    let trust = Trust::new(&Secrets::from_lines("one\ntwo", "a test").unwrap(), &identity).unwrap();
    let seeds = Secrets::from_lines("two\nthree", "a test").unwrap().stretch().unwrap();
    let certified = |seed| ClusterCa::from_seed(seed).unwrap().certify(&identity).unwrap();

    assert!(trust.is_trusted(&certified(&seeds[0])));
    assert!(!trust.is_trusted(&certified(&seeds[1])));
}

#[test]
fn secret_is_trusted_with_and_without_a_byte_order_mark() {
    let identity = Identity::generate(PeerUid(1)).unwrap();
    let secrets = ["one", "\u{feff}one\r\n"].map(|text| Secrets::from_lines(text, "a test").unwrap());
    for (own, other) in [(0, 1), (1, 0)] {
        let signer = ClusterCa::from_seed(&secrets[other].stretch().unwrap()[0]).unwrap();
        assert!(
            Trust::new(&secrets[own], &identity).unwrap().is_trusted(&signer.certify(&identity).unwrap())
        );
    }
}

#[test]
fn aes_128_comes_first_and_all_ciphers_stay() {
    let suites = |provider: &CryptoProvider| -> Vec<_> {
        provider.cipher_suites.iter().map(rustls::SupportedCipherSuite::suite).collect()
    };
    let (fast, all) =
        (suites(&prefer_fast_ciphers()), suites(&rustls::crypto::aws_lc_rs::default_provider()));
    assert_eq!(fast.first(), Some(&CipherSuite::TLS13_AES_128_GCM_SHA256));
    assert!(fast.len() == all.len() && all.iter().all(|suite| fast.contains(suite)));
}
