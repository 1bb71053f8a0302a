//! The reasons why a proxy opens no tunnel.

use std::time::Duration;

/// Why a proxy has opened no tunnel. In each text, "it" is the proxy.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains it")]
pub enum TunnelError {
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error("it sends no HTTP response to CONNECT")]
    NoResponse,
    #[error("it refuses with status {status}: check the user and the password in HTTPS_PROXY")]
    LoginRequired { status: u16 },
    /// The proxy has refused the password, now or less than `delay` ago.
    #[error(
        "it refuses with status {status}: check the user and the password in HTTPS_PROXY, and restart the agent. It \
         waits {} s between logins, so that the account is not locked",
        .delay.as_secs()
    )]
    PasswordRefused { status: u16, delay: Duration },
    #[error("it refuses with status 403: let it allow CONNECT to {to}")]
    Forbidden { to: String },
    #[error("it answers with status {status}: check that it reaches {to}")]
    Status { status: u16, to: String },
}
