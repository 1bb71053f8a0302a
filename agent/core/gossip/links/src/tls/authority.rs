//! Derives a certificate authority from each mesh secret, and signs this peer's certificate with one.

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, SerialNumber, date_time_ymd,
};
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use weave_proto::PeerKey;
use weave_state_files::identity::Identity;
use zeroize::Zeroizing;

use super::error::{TrustError, tls_error};
use crate::secret::Secrets;

/// The server name in each certificate.
pub(crate) const SERVER_NAME: &str = "weave";
/// The bytes before the seed in an Ed25519 key of PKCS#8 version 1 (RFC 8410).
const ED25519_PKCS8_PREFIX: [u8; 16] =
    [0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20];

/// Returns the certificates of all authorities, and the authority that signs, which is the first secret's.
pub(super) fn derive_authorities(secrets: &Secrets) -> Result<(RootCertStore, ClusterCa), TrustError> {
    let mut roots = RootCertStore::empty();
    let mut signer = None;
    let seeds = secrets.stretch().map_err(TrustError::Stretch)?;
    for seed in seeds.iter() {
        let authority = ClusterCa::from_seed(seed)?;
        roots.add(authority.certificate()?).map_err(tls_error)?;
        signer.get_or_insert(authority);
    }
    Ok((roots, signer.ok_or(TrustError::NoSecret)?))
}

/// The certificate authority that is derived from one secret.
pub(super) struct ClusterCa {
    issuer: Issuer<'static, KeyPair>,
    params: CertificateParams,
}

impl ClusterCa {
    pub(super) fn from_seed(seed: &[u8; 32]) -> Result<Self, TrustError> {
        let key = key_pair(seed)?;
        let mut params = certificate_params();
        // Each secret gives another name, so the verifier finds the right authority by name. A certificate of
        // another secret then fails as "unknown issuer", not as a wrong signature.
        let public_key = key.public_key_raw().try_into();
        let public_key = public_key.map_err(|_| TrustError::KeyLength)?;
        let fingerprint = weave_state_files::identity::name_of(&PeerKey(public_key));
        params.distinguished_name = common_name(&format!("weave cluster {fingerprint}"));
        // A path length of 0 allows no intermediate authorities.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        Ok(Self { issuer: Issuer::new(params.clone(), key), params })
    }

    pub(super) fn certificate(&self) -> Result<CertificateDer<'static>, TrustError> {
        Ok(self.params.self_signed(self.issuer.key())?.der().clone())
    }

    /// Signs a certificate for a peer's key, which the peer uses both as a client and as a server.
    pub(super) fn certify(&self, identity: &Identity) -> Result<CertificateDer<'static>, TrustError> {
        let mut params = certificate_params();
        params.subject_alt_names = CertificateParams::new([SERVER_NAME.to_owned()])?.subject_alt_names;
        params.distinguished_name = common_name(&format!("weave peer {}", identity.name()));
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages =
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        Ok(params.signed_by(&key_pair(identity.seed())?, &self.issuer)?.der().clone())
    }
}

/// Returns the settings that all certificates have in common. They are fixed, so that each start gives the
/// same bytes.
fn certificate_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    // A node without a battery starts in 1970, and needs the mesh before NTP can correct its clock. Trust
    // ends when a secret is replaced, so certificates need not expire.
    params.not_before = date_time_ymd(1970, 1, 1);
    params.not_after = date_time_ymd(4096, 1, 1);
    params.serial_number = Some(SerialNumber::from(1_u64));
    params
}

fn common_name(name: &str) -> DistinguishedName {
    let mut distinguished = DistinguishedName::new();
    distinguished.push(DnType::CommonName, name);
    distinguished
}

fn key_pair(seed: &[u8; 32]) -> Result<KeyPair, TrustError> {
    let der = Zeroizing::new(pkcs8(seed));
    Ok(KeyPair::from_pkcs8_der_and_sign_algo(&der, &rcgen::PKCS_ED25519)?)
}

pub(super) fn pkcs8(seed: &[u8; 32]) -> PrivatePkcs8KeyDer<'static> {
    PrivatePkcs8KeyDer::from([&ED25519_PKCS8_PREFIX[..], seed].concat())
}
