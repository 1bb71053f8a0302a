//! Explains to the operator why a connection failed or ended.
//!
//! QUIC reports a wrong secret as "the cryptographic handshake failed: error 48". The texts here say what is
//! wrong and what helps, and `weave status connections` shows them. Either side can detect a wrong
//! certificate first, and sends the other one a TLS alert. So both cases have a text: this peer rejected the
//! certificate, or the other one did.
//!
//! A *refusal* is the code and the text with which an agent closes a connection, also at a normal shutdown.

use quinn::{ConnectionError, TransportErrorCode};
use rustls::AlertDescription;
use weave_proto::peer::{Refusal, RefusalCode};
use weave_topology::{ConnectionLoss, Reason, ReasonKind};

use super::endpoint::Protocol;

/// The code with which the watchdog closes a connection. No refusal has it.
pub(super) const SILENT_CODE: u32 = 1000;

/// QUIC sends TLS alerts as the codes 0x100 to 0x1ff (RFC 9001, section 4.8).
const FIRST_ALERT_CODE: u64 = 0x100;

/// The other peer's certificate was not signed with one of this peer's secrets.
pub(super) const UNTRUSTED_CERTIFICATE: &str = "the other side holds another mesh secret: its certificate does not \
     come from one of ours; put the same secret on both nodes, unless that node must stay out";
/// This peer's certificate was not signed with one of the other peer's secrets.
pub(super) const CERTIFICATE_REJECTED: &str = "the other side holds another mesh secret: it does not accept our \
     certificate; put the same secret on both nodes, unless that node must stay out";

/// Returns true if the other peer has ended an attempt without any error.
pub(super) fn is_abandoned(reason: &Reason) -> bool {
    matches!(reason.kind, ReasonKind::Abandoned | ReasonKind::Refused(RefusalCode::Goodbye))
}

/// Explains a refusal that the other peer sent.
pub(super) fn refused(refusal: &Refusal) -> Reason {
    let text = if refusal.text.is_empty() {
        format!("the other side closed the connection ({})", title(refusal.code))
    } else {
        format!("the other side refused: {}", printable(&refusal.text))
    };
    Reason::new(ReasonKind::Refused(refusal.code), text)
}

/// Explains a refusal that this peer sent.
pub(super) fn closed_locally(refusal: &Refusal) -> Reason {
    let text = if refusal.text.is_empty() { title(refusal.code) } else { &refusal.text };
    // The kind `Refused` normally means that the other peer has refused. But the data plane must retire the
    // keys from a withdrawn secret whichever side has closed the link, and it needs the code for that.
    let kind = if refusal.code == RefusalCode::SecretWithdrawn {
        ReasonKind::Refused(refusal.code)
    } else {
        ReasonKind::Other
    };
    Reason::new(kind, format!("closed by this agent: {text}"))
}

fn lost(loss: ConnectionLoss) -> Reason {
    let text = match loss {
        ConnectionLoss::Unanswered => {
            "no answer: is an agent running there, and does a firewall let this UDP port through?"
        }
        ConnectionLoss::Silent => "the other side is silent: no packet received for 3 seconds",
        ConnectionLoss::ClosedLocally => "closed by this agent",
    };
    Reason::new(ReasonKind::Lost(loss), text)
}

/// Corrects the result of [`explain`] for a connection over TCP.
pub(super) fn for_protocol(reason: Reason, protocol: Protocol) -> Reason {
    match (protocol, reason.kind) {
        (Protocol::Tcp, ReasonKind::Lost(ConnectionLoss::Silent | ConnectionLoss::Unanswered)) => {
            Reason::from("the TCP connection has carried nothing for 15 seconds")
        }
        // When a TCP connection ends, this agent closes the QUIC connection in it.
        (Protocol::Tcp, ReasonKind::Lost(ConnectionLoss::ClosedLocally)) => {
            Reason::from("the TCP connection has ended")
        }
        (Protocol::Tcp | Protocol::Udp, _) => reason,
    }
}

/// Explains why the TLS handshake on a TCP connection has failed.
pub(super) fn explain_tls(error: &std::io::Error) -> Reason {
    let tls = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    if matches!(tls, Some(rustls::Error::InvalidCertificate(_))) {
        other_secret(&format!(
            "{UNTRUSTED_CERTIFICATE}. A web server, or a proxy that decrypts TLS, causes this error too"
        ))
    } else if matches!(tls, Some(&rustls::Error::AlertReceived(alert)) if is_certificate_alert(alert)) {
        other_secret(CERTIFICATE_REJECTED)
    } else {
        Reason::from(format!(
            "TLS has failed ({}): is a weave agent listening there, and do proxies and firewalls allow this host?",
            printable(&error.to_string())
        ))
    }
}

/// How far a connection has come.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    Connecting,
    /// The peers have exchanged their first messages, the hellos.
    Established,
}

/// Explains an error of QUIC.
pub(super) fn explain(error: &ConnectionError, stage: Stage) -> Reason {
    match error {
        ConnectionError::TimedOut if stage == Stage::Established => lost(ConnectionLoss::Silent),
        ConnectionError::TimedOut => lost(ConnectionLoss::Unanswered),
        ConnectionError::Reset => Reason::from("the other side has restarted"),
        ConnectionError::VersionMismatch => {
            Reason::from("the other side supports no QUIC version that weave does: is it a weave agent?")
        }
        ConnectionError::TransportError(error) => {
            explain_code(error.code, &error.to_string(), Sender::ThisPeer)
        }
        ConnectionError::ConnectionClosed(close) => {
            explain_code(close.error_code, &String::from_utf8_lossy(&close.reason), Sender::OtherPeer)
        }
        ConnectionError::ApplicationClosed(close) if close.error_code == SILENT_CODE.into() => Reason::new(
            ReasonKind::Lost(ConnectionLoss::Silent),
            "the other side has found this peer silent: packets to it were lost or late",
        ),
        ConnectionError::ApplicationClosed(close) => {
            // No agent sends a code above 32 bits. Such a code becomes an unknown one.
            let code = u32::try_from(close.error_code.into_inner()).unwrap_or(u32::MAX);
            let text = String::from_utf8_lossy(&close.reason).into_owned();
            refused(&Refusal { code: RefusalCode::from(code), text })
        }
        ConnectionError::LocallyClosed => lost(ConnectionLoss::ClosedLocally),
        ConnectionError::CidsExhausted => Reason::from("too many connections at once"),
    }
}

/// The peer that detected an error and closed the connection.
#[derive(Clone, Copy)]
enum Sender {
    ThisPeer,
    OtherPeer,
}

fn explain_code(code: TransportErrorCode, detail: &str, sender: Sender) -> Reason {
    match (tls_alert(code), sender) {
        (Some(alert), Sender::ThisPeer) if is_certificate_alert(alert) => other_secret(UNTRUSTED_CERTIFICATE),
        (Some(alert), Sender::OtherPeer) if is_certificate_alert(alert) => other_secret(CERTIFICATE_REJECTED),
        (Some(AlertDescription::CertificateRequired), _) => {
            Reason::from("the other side sent no certificate: it is no weave agent")
        }
        (Some(AlertDescription::NoApplicationProtocol), _) => {
            Reason::from("the other side uses QUIC for another protocol: it is no weave agent")
        }
        _ if code == TransportErrorCode::CONNECTION_REFUSED => Reason::from(
            "the other side accepts no connections at the moment: it is stopping or has too many attempts",
        ),
        // During the handshake, QUIC sends this code instead of the application's reason (RFC 9000, section
        // 10.2.3).
        (_, Sender::OtherPeer) if code == TransportErrorCode::APPLICATION_ERROR => Reason::new(
            ReasonKind::Abandoned,
            "the other side gave up the handshake, as an agent does that stops",
        ),
        (_, Sender::ThisPeer) => Reason::from(format!("the connection failed: {}", printable(detail))),
        (_, Sender::OtherPeer) => Reason::from(
            format!("the other side closed the connection: {code} {}", printable(detail)).trim_end(),
        ),
    }
}

/// Returns the TLS alert that a code stands for, if any.
fn tls_alert(code: TransportErrorCode) -> Option<AlertDescription> {
    let alert = u64::from(code).checked_sub(FIRST_ALERT_CODE)?;
    u8::try_from(alert).ok().map(AlertDescription::from)
}

fn other_secret(text: &str) -> Reason {
    Reason::new(ReasonKind::OtherSecret, text)
}

/// Returns true if an untrusted certificate leads to this alert (RFC 8446, section 6.2).
pub(super) fn is_certificate_alert(alert: AlertDescription) -> bool {
    use AlertDescription as Alert;
    matches!(
        alert,
        Alert::BadCertificate
            | Alert::CertificateUnknown
            | Alert::UnknownCA
            | Alert::AccessDenied
            | Alert::DecryptError
    )
}

/// Replaces control characters in a text from the network, so that a log or a terminal can show it.
pub(super) fn printable(text: &str) -> String {
    weave_proto::text::one_line(text)
}

/// Describes a refusal without a text.
const fn title(code: RefusalCode) -> &'static str {
    match code {
        RefusalCode::Goodbye => "goodbye",
        RefusalCode::Duplicate => "these two peers have another connection",
        RefusalCode::SelfConnection => "the peer has dialled itself",
        RefusalCode::Version => "no common wire version",
        RefusalCode::NameCollision => "another peer has the same name",
        RefusalCode::Range => "another address range",
        RefusalCode::Universe => "another first split of the range",
        RefusalCode::FounderCount => "another number of founders",
        RefusalCode::Limit => "the connection limit is reached",
        RefusalCode::Malformed => "a message could not be read",
        RefusalCode::Removed => "the peer has been removed",
        RefusalCode::SecretWithdrawn => "the mesh secret that this link was made with is no longer valid",
        RefusalCode::NotMember => "the peer is not a member of the locked mesh",
        RefusalCode::AdmissionPending => "the peer is not yet admitted to the locked mesh",
        RefusalCode::Other(_) => "a reason that only later versions know",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopping_agent_abandons_its_attempt_but_a_wrong_secret_fails() {
        let closed = |code| explain_code(code, "", Sender::OtherPeer);
        assert!(is_abandoned(&closed(TransportErrorCode::APPLICATION_ERROR)));
        assert!(is_abandoned(&refused(&Refusal { code: RefusalCode::Goodbye, text: String::new() })));
        assert!(!is_abandoned(&closed(TransportErrorCode::crypto(AlertDescription::UnknownCA.into()))));
    }
}
