use std::time::Duration;

use rustls::NamedGroup;
use rustls::crypto::SupportedKxGroup;
use rustls::crypto::aws_lc_rs::kx_group;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use weave_proto::PeerUid;

use super::authority::ClusterCa;
use super::*;
use crate::endpoint;

/// A peer of the mesh whose secret gives the seed of ones.
struct Member {
    identity: Identity,
    roots: RootCertStore,
    certificate: CertificateDer<'static>,
    trust: Trust,
}

impl Member {
    fn new() -> Self {
        let identity = Identity::generate(PeerUid(1)).unwrap();
        let authority = ClusterCa::from_seed(&[1; 32]).unwrap();
        let certificate = authority.certify(&identity).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(authority.certificate().unwrap()).unwrap();
        let trust = Trust::from_certificates(roots.clone(), certificate.clone(), &identity).unwrap();
        Self { identity, roots, certificate, trust }
    }

    /// Returns the settings of both ends, as if the agent had these key exchanges.
    fn with_groups(
        &self,
        kx_groups: &[&'static dyn SupportedKxGroup],
        alpn: &[u8],
    ) -> (rustls::ClientConfig, rustls::ServerConfig) {
        let credentials = Credentials {
            roots: Arc::new(self.roots.clone()),
            verifier: Arc::clone(&self.trust.verifier),
            certificate: self.certificate.clone(),
            identity: &self.identity,
        };
        let provider = CryptoProvider { kx_groups: kx_groups.to_vec(), ..default_provider() };
        credentials.configs(&Arc::new(provider), alpn).unwrap()
    }
}

/// Makes a QUIC connection on the loopback device. Returns whether both ends have completed the handshake.
async fn connects(client: Arc<QuicClientConfig>, server: Arc<QuicServerConfig>) -> bool {
    let endpoint =
        quinn::Endpoint::server(endpoint::server_config(server), ([127, 0, 0, 1], 0).into()).unwrap();
    let addr = endpoint.local_addr().unwrap();
    let dial = endpoint::connect(&endpoint, endpoint::client_config(client), addr).unwrap();
    let (dialled, accepted) = tokio::join!(dial, async { endpoint.accept().await.unwrap().await });
    dialled.is_ok() && accepted.is_ok()
}

/// Does a handshake in memory, as through the mesh. Returns its key exchange.
#[expect(clippy::unwrap_in_result, reason = "only errors of TLS are results")]
fn negotiate(
    client: Arc<rustls::ClientConfig>,
    server: Arc<rustls::ServerConfig>,
) -> Result<NamedGroup, rustls::Error> {
    let name = ServerName::try_from(SERVER_NAME).unwrap();
    let mut sender = rustls::Connection::from(rustls::ClientConnection::new(client, name)?);
    let mut receiver = rustls::Connection::from(rustls::ServerConnection::new(server)?);
    // A handshake has three flights, unless the listener has to ask for another key share.
    for _ in 0..3 {
        let mut flight = Vec::new();
        while sender.wants_write() {
            sender.write_tls(&mut flight).unwrap();
        }
        receiver.read_tls(&mut flight.as_slice()).unwrap();
        receiver.process_new_packets()?;
        std::mem::swap(&mut sender, &mut receiver);
    }
    assert!(!sender.is_handshaking() && !receiver.is_handshaking());
    Ok(sender.negotiated_key_exchange_group().unwrap().name())
}

/// The key exchanges of another agent, and whether they include the post-quantum one.
static OTHER_GROUPS: [(&[&dyn SupportedKxGroup], bool); 3] = [
    (&[kx_group::X25519MLKEM768], true),
    (&[kx_group::X25519MLKEM768, kx_group::X25519], true),
    (&[kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1], false),
];

#[test]
fn handshake_through_the_mesh_is_post_quantum_or_fails() {
    let (one, other) = (Member::new(), Member::new());
    for (groups, is_accepted) in OTHER_GROUPS {
        let (client, server) = other.with_groups(groups, MESH_ALPN);
        let expected = is_accepted.then_some(NamedGroup::X25519MLKEM768);
        assert_eq!(negotiate(Arc::clone(&one.trust.mesh_client), Arc::new(server)).ok(), expected);
        assert_eq!(negotiate(Arc::new(client), Arc::clone(&one.trust.mesh_server)).ok(), expected);
    }
}

#[tokio::test]
async fn links_and_data_connections_are_post_quantum_or_fail() {
    let (one, other) = (Member::new(), Member::new());
    for (groups, is_accepted) in OTHER_GROUPS {
        let trust = one.trust.clone();
        for (alpn, dialer, listener) in
            [(LINK_ALPN, trust.client, trust.server), (DATA_ALPN, trust.data_client, trust.data_server)]
        {
            let (client, server) = other.with_groups(groups, alpn);
            assert_eq!(connects(Arc::new(client.try_into().unwrap()), listener).await, is_accepted);
            assert_eq!(connects(dialer, Arc::new(server.try_into().unwrap())).await, is_accepted);
        }
    }
}

/// The secret lets a member make the certificate of any peer. The handshake also needs that peer's private key.
#[tokio::test]
async fn member_cannot_use_the_certificate_of_another_peer() {
    let (honest, victim, member) = (Member::new(), Member::new(), Member::new());
    for (signer, is_accepted) in [(&victim, true), (&member, false)] {
        let key = PrivateKeyDer::Pkcs8(pkcs8(signer.identity.seed()));
        let key = provider().key_provider.load_private_key(key).unwrap();
        let shown =
            Arc::new(SingleCertAndKey::from(CertifiedKey::new(vec![victim.certificate.clone()], key)));
        let configs = |alpn| {
            let (mut client, mut server) = member.with_groups(&provider().kx_groups, alpn);
            client.client_auth_cert_resolver = shown.clone();
            server.cert_resolver = shown.clone();
            (client, server)
        };
        let trust = honest.trust.clone();

        let (client, server) = configs(MESH_ALPN);
        assert_eq!(negotiate(Arc::new(client), trust.mesh_server).is_ok(), is_accepted);
        assert_eq!(negotiate(trust.mesh_client, Arc::new(server)).is_ok(), is_accepted);

        for (alpn, dialer, listener) in
            [(LINK_ALPN, trust.client, trust.server), (DATA_ALPN, trust.data_client, trust.data_server)]
        {
            let (client, server) = configs(alpn);
            assert_eq!(connects(Arc::new(client.try_into().unwrap()), listener).await, is_accepted);
            assert_eq!(connects(dialer, Arc::new(server.try_into().unwrap())).await, is_accepted);
        }
    }
}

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
    let Member { certificate, trust, .. } = Member::new();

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
    let (fast, all) = (suites(&prefer_fast_ciphers()), suites(&default_provider()));
    assert_eq!(fast.first(), Some(&CipherSuite::TLS13_AES_128_GCM_SHA256));
    assert!(fast.len() == all.len() && all.iter().all(|suite| fast.contains(suite)));
}

#[test]
fn secret_keeps_the_fingerprint_that_a_release_has_saved() {
    use weave_state_files::data_dir::{SECRET, SECRET_HISTORY};

    let identity = Identity::generate(PeerUid(1)).unwrap();
    for archive in weave_lab::releases::archives_with(SECRET_HISTORY.name) {
        let dir = tempfile::tempdir().unwrap();
        weave_lab::releases::unpack(&archive, dir.path());
        let secrets = Secrets::from_file(&dir.path().join(SECRET.name)).unwrap();
        let history = std::fs::read_to_string(dir.path().join(SECRET_HISTORY.name)).unwrap();
        for fingerprint in Trust::new(&secrets, &identity).unwrap().fingerprints {
            assert!(history.contains(&fingerprint.to_string()), "{fingerprint}: {history}");
        }
    }
}
