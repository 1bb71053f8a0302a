//! The errors of setting up TLS.

use std::error::Error;

/// Why TLS could not be set up. The operator cannot cause these errors: the crypto library does not work as
/// expected.
#[derive(Debug, thiserror::Error)]
pub enum TrustError {
    /// Argon2id failed.
    #[error("cannot derive a key from the mesh secret: {0}")]
    Stretch(argon2::Error),
    /// A certificate could not be made.
    #[error("cannot make a certificate: {0}")]
    Certificate(#[from] rcgen::Error),
    /// The list of secrets is empty.
    #[error("cannot set up TLS: there is no secret")]
    NoSecret,
    /// A derived key is no Ed25519 key.
    #[error("cannot set up TLS: the public key does not have 32 bytes")]
    KeyLength,
    /// rustls or quinn refused the settings.
    #[error("cannot set up TLS: {0}")]
    Tls(Box<dyn Error + Send + Sync>),
}

pub(super) fn tls_error(error: impl Error + Send + Sync + 'static) -> TrustError {
    TrustError::Tls(Box::new(error))
}
