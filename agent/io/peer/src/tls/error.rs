//! The errors of setting up TLS.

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
    /// rustls refused the settings.
    #[error("cannot set up TLS: {0}")]
    Tls(String),
}

pub(super) fn tls_error(error: impl std::fmt::Display) -> TrustError {
    TrustError::Tls(error.to_string())
}
