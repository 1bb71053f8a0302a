//! The reason why an attempt to connect has failed, or a link has ended.

use std::fmt;

use weave_proto::peer::{Refusal, RefusalCode};

/// Why an attempt failed or a link ended.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Reason {
    /// The text for the operator.
    pub text: String,
    /// The case by which the agent decides what to do next.
    pub kind: ReasonKind,
}

/// The cases of a [`Reason`] that peers treat differently.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ReasonKind {
    /// One of the two peers has refused or closed the connection with this code.
    Refused(RefusalCode),
    /// This peer has refused the other one with this code, because it was revoked.
    Revoked(RefusalCode),
    /// The two peers have different cluster secrets.
    OtherSecret,
    /// The other peer gave up the handshake without an error.
    Abandoned,
    /// The connection has ended without a message from the other peer.
    Lost(ConnectionLoss),
    /// Any other failure.
    #[default]
    Other,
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

impl Reason {
    /// Returns a reason of this kind. `From` makes one of [`ReasonKind::Other`] from a text.
    pub fn new(kind: ReasonKind, text: impl Into<String>) -> Self {
        Self { text: text.into(), kind }
    }

    /// Returns the code of the refusal, if the connection was refused.
    pub const fn refusal_code(&self) -> Option<RefusalCode> {
        if let ReasonKind::Refused(code) | ReasonKind::Revoked(code) = self.kind { Some(code) } else { None }
    }

    /// Returns whether this peer has refused the other one as revoked.
    pub const fn is_revoked(&self) -> bool {
        matches!(self.kind, ReasonKind::Revoked(_))
    }

    /// Returns whether the two peers have different cluster secrets.
    pub const fn is_other_secret(&self) -> bool {
        matches!(self.kind, ReasonKind::OtherSecret)
    }
}

impl From<String> for Reason {
    fn from(text: String) -> Self {
        Self::new(ReasonKind::Other, text)
    }
}

impl From<&str> for Reason {
    fn from(text: &str) -> Self {
        Self::from(text.to_owned())
    }
}

impl From<&Refusal> for Reason {
    fn from(refusal: &Refusal) -> Self {
        Self::new(ReasonKind::Refused(refusal.code), &refusal.text)
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}
