//! The reason why an attempt to connect has failed, or a link has ended.

use std::fmt;

use weave_proto::peer::{Refusal, RefusalCode};

/// Why an attempt failed or a link ended.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reason {
    /// The text for the operator.
    pub text: String,
    /// The other peer's code, if it refused the connection. [`RefusalCode::SecretWithdrawn`] can be from
    /// either peer.
    pub refused: Option<RefusalCode>,
    /// Whether the two peers have different cluster secrets.
    pub other_secret: bool,
    /// Whether the other peer gave up the handshake without an error.
    pub abandoned: bool,
    /// `None` unless the connection has ended without a message from the other peer.
    pub loss: Option<ConnectionLoss>,
}

/// How a connection has ended without a message from the other peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionLoss {
    /// No packet has come back to a dial.
    Unanswered,
    /// An established connection has received nothing for too long.
    Silent,
    /// This peer has closed it without a refusal.
    ClosedLocally,
}

impl From<String> for Reason {
    fn from(text: String) -> Self {
        Self { text, ..Self::default() }
    }
}

impl From<&str> for Reason {
    fn from(text: &str) -> Self {
        Self::from(text.to_owned())
    }
}

impl From<&Refusal> for Reason {
    fn from(refusal: &Refusal) -> Self {
        Self { text: refusal.text.clone(), refused: Some(refusal.code), ..Self::default() }
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
