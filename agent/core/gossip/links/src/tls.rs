//! Makes the TLS settings of all connections, with the certificates of the module `authority`.
//!
//! Each peer derives the same certificate authority from a secret, and signs its own certificate with it. So
//! a valid certificate proves that its owner has the secret.
//!
//! Both ends of a connection verify the other's certificate with rustls's standard verifier. Two choices are
//! special:
//!
//! * **Certificates are valid from 1970 to 4096.** A node without a battery starts in 1970, and needs the
//!   mesh before NTP can correct its clock. An expiry date would add no security: the secrets decide which
//!   certificates are trusted.
//! * **Sessions are not resumed.** TLS does not verify the certificate of a resumed session, so the session
//!   would stay valid after its secret is replaced. A full handshake costs a millisecond, and links last for
//!   months.
//!
//! The key exchange is post-quantum: see [`provider`].
//!
//! All certificates have the server name `weave`. The Ed25519 key in the verified certificate identifies the
//! peer (see [`peer_certificate`]).

mod authority;
mod error;
mod fixed_name;
mod key_exchange;

use std::collections::BTreeSet;
use std::sync::Arc;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{NoServerSessionStorage, ParsedCertificate, WebPkiClientVerifier};
use rustls::{CipherSuite, RootCertStore};
use weave_proto::PeerKey;
use weave_proto::hash::fnv1a;
use weave_state_files::identity::Identity;

pub(super) use self::authority::SERVER_NAME;
use self::authority::{derive_authorities, pkcs8};
pub use self::error::TrustError;
use self::error::tls_error;
use self::fixed_name::FixedNameVerifier;
use super::secret::Secrets;

/// The ALPN protocol of links. It has no version: the peers negotiate that in their hello messages.
const LINK_ALPN: &[u8] = b"weave";
/// The ALPN protocol of connections for pods' packets ([`super::data`]).
const DATA_ALPN: &[u8] = b"weave-data";
/// The ALPN protocol of handshakes between peers without a link, which other peers forward
/// ([`super::mesh_tls`]).
pub(super) const MESH_ALPN: &[u8] = b"weave-mesh/1";
/// The ALPN protocol of the TLS around QUIC connections over TCP ([`super::tcp`]).
pub(super) const TCP_ALPN: &[u8] = b"weave-tcp/1";

/// The bytes before the raw key in the SubjectPublicKeyInfo of an Ed25519 certificate (RFC 8410).
const ED25519_SPKI_PREFIX: [u8; 12] =
    [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];

/// The TLS settings that follow from the secrets.
#[derive(Clone)]
pub(super) struct Trust {
    /// For links, the control connections between peers.
    pub(super) client: Arc<QuicClientConfig>,
    pub(super) server: Arc<QuicServerConfig>,
    /// For connections for pods' packets.
    pub(super) data_client: Arc<QuicClientConfig>,
    pub(super) data_server: Arc<QuicServerConfig>,
    /// For handshakes that other peers forward.
    pub(super) mesh_client: Arc<rustls::ClientConfig>,
    pub(super) mesh_server: Arc<rustls::ServerConfig>,
    /// For the TLS around QUIC connections over TCP.
    pub(super) tcp_client: Arc<rustls::ClientConfig>,
    pub(super) tcp_server: Arc<rustls::ServerConfig>,
    /// A hash of each authority's public key. It reveals no more about a secret than a certificate does.
    pub(super) fingerprints: BTreeSet<u64>,
    /// One hash of all these keys, in their order.
    pub(super) list_fingerprint: u64,
    verifier: Arc<WebPkiServerVerifier>,
}

fn fingerprint_roots(roots: &RootCertStore) -> u64 {
    fnv1a(roots.roots.iter().flat_map(|root| root.subject_public_key_info.iter().copied()))
}

/// Returns a number that identifies these secrets and their order. Takes about 100 ms per secret.
///
/// # Errors
/// Returns an error if no keys can be derived.
pub fn list_fingerprint(secrets: &Secrets) -> Result<u64, TrustError> {
    let (roots, _) = derive_authorities(secrets)?;
    Ok(fingerprint_roots(&roots))
}

impl Trust {
    /// Derives a certificate authority from each secret, and signs this peer's certificate with the first
    /// one. Takes about 100 ms per secret.
    pub(super) fn new(secrets: &Secrets, identity: &Identity) -> Result<Self, TrustError> {
        let (roots, signer) = derive_authorities(secrets)?;
        Self::from_certificates(roots, signer.certify(identity)?, identity)
    }

    fn from_certificates(
        roots: RootCertStore,
        certificate: CertificateDer<'static>,
        identity: &Identity,
    ) -> Result<Self, TrustError> {
        let provider = Arc::new(provider());
        let fingerprints =
            roots.roots.iter().map(|root| fnv1a(root.subject_public_key_info.iter().copied())).collect();
        let list_fingerprint = fingerprint_roots(&roots);

        let roots = Arc::new(roots);
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), Arc::clone(&provider))
            .build()
            .map_err(tls_error)?;
        let credentials = Credentials { roots, verifier: Arc::clone(&verifier), certificate, identity };

        let (client, server) = credentials.configs(&provider, LINK_ALPN)?;
        let (data_client, data_server) = credentials.configs(&Arc::new(prefer_fast_ciphers()), DATA_ALPN)?;
        let (mesh_client, mesh_server) = credentials.configs(&provider, MESH_ALPN)?;
        let (mut tcp_client, tcp_server) = credentials.configs(&Arc::new(prefer_fast_ciphers()), TCP_ALPN)?;

        // Over TCP, the client sends the target's host name, which no certificate has.
        let name = ServerName::try_from(SERVER_NAME).map_err(tls_error)?;
        let fixed_name = FixedNameVerifier { standard: Arc::clone(&verifier), name };
        tcp_client.dangerous().set_certificate_verifier(Arc::new(fixed_name));

        Ok(Self {
            client: Arc::new(QuicClientConfig::try_from(client).map_err(tls_error)?),
            server: Arc::new(QuicServerConfig::try_from(server).map_err(tls_error)?),
            data_client: Arc::new(QuicClientConfig::try_from(data_client).map_err(tls_error)?),
            data_server: Arc::new(QuicServerConfig::try_from(data_server).map_err(tls_error)?),
            mesh_client: Arc::new(mesh_client),
            mesh_server: Arc::new(mesh_server),
            tcp_client: Arc::new(tcp_client),
            tcp_server: Arc::new(tcp_server),
            fingerprints,
            list_fingerprint,
            verifier,
        })
    }

    /// Returns true if one of the current secrets has signed the certificate.
    pub(super) fn is_trusted(&self, certificate: &CertificateDer<'_>) -> bool {
        ServerName::try_from(SERVER_NAME).is_ok_and(|name| {
            self.verifier.verify_server_cert(certificate, &[], &name, &[], UnixTime::now()).is_ok()
        })
    }
}

/// The trusted authorities, and this peer's own certificate and key.
struct Credentials<'a> {
    roots: Arc<RootCertStore>,
    verifier: Arc<WebPkiServerVerifier>,
    certificate: CertificateDer<'static>,
    identity: &'a Identity,
}

impl Credentials<'_> {
    /// Returns the TLS settings of both ends of a connection.
    fn configs(
        &self,
        provider: &Arc<CryptoProvider>,
        alpn: &[u8],
    ) -> Result<(rustls::ClientConfig, rustls::ServerConfig), TrustError> {
        let certificates = vec![self.certificate.clone()];
        let key = PrivateKeyDer::Pkcs8(pkcs8(self.identity.seed()));

        let mut client = rustls::ClientConfig::builder_with_provider(Arc::clone(provider))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(tls_error)?
            .with_webpki_verifier(Arc::clone(&self.verifier))
            .with_client_auth_cert(certificates.clone(), key.clone_key())
            .map_err(tls_error)?;
        client.alpn_protocols = vec![alpn.to_vec()];
        client.resumption = rustls::client::Resumption::disabled();

        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::clone(&self.roots), Arc::clone(provider))
                .build()
                .map_err(tls_error)?;
        let mut server = rustls::ServerConfig::builder_with_provider(Arc::clone(provider))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(tls_error)?
            .with_client_cert_verifier(verifier)
            .with_single_cert(certificates, key)
            .map_err(tls_error)?;
        server.alpn_protocols = vec![alpn.to_vec()];
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        Ok((client, server))
    }
}

/// Returns the crypto provider of all connections.
///
/// Its only key exchange is X25519MLKEM768, so that a quantum computer cannot decrypt recorded traffic later.
fn provider() -> CryptoProvider {
    CryptoProvider { kx_groups: vec![&key_exchange::ReseededKeyExchange], ..default_provider() }
}

/// Returns a crypto provider that prefers AES-128, which costs a tenth less than AES-256. The data plane has
/// already encrypted what it sends on these connections.
fn prefer_fast_ciphers() -> CryptoProvider {
    let mut provider = provider();
    // `false` sorts first, and the other suites keep their order.
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    provider
}

/// Returns the verified certificate of the peer at the other end, and its key. `None` before the handshake
/// is complete, or if [`key_of`] finds no key.
pub(super) fn peer_certificate(connection: &quinn::Connection) -> Option<(CertificateDer<'static>, PeerKey)> {
    let chain = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    let certificate = chain.into_iter().next()?;
    let key = key_of(&certificate)?;
    Some((certificate, key))
}

/// Returns the raw key in a certificate. `None` if the certificate is malformed or has no Ed25519 key.
pub(super) fn key_of(certificate: &CertificateDer<'_>) -> Option<PeerKey> {
    let parsed = ParsedCertificate::try_from(certificate).ok()?;
    let info = parsed.subject_public_key_info();
    let raw = info.as_ref().strip_prefix(&ED25519_SPKI_PREFIX)?;
    Some(PeerKey(<[u8; 32]>::try_from(raw).ok()?))
}

#[cfg(test)]
mod tests;
