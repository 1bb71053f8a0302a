//! Encodes and decodes the frame inside a [`Message::Routed`].

use super::{DecodeError, EncodeError, Kind, decode_frame, encode_frame};
use crate::peer::{Message, RoutedBody, WireVersion};

/// The version of the frame. Peers without a link have exchanged no hello, so they cannot agree on another.
const VERSION: WireVersion = WireVersion(1);

/// Encodes the body of a [`Message::Routed`].
///
/// # Errors
/// Returns an error if the message is too long.
pub fn encode_routed(body: RoutedBody) -> Result<Vec<u8>, EncodeError> {
    let message = match body {
        RoutedBody::Handshake(handshake) => Message::Handshake(handshake),
        RoutedBody::Introduction(introduction) => Message::Introduction(introduction),
        RoutedBody::Reachability(message) => Message::Reachability(message),
        RoutedBody::RosterCheck(check) => Message::RosterCheck(check),
        RoutedBody::Admission(message) => Message::Admission(message),
    };
    encode_frame(&message, VERSION)
}

/// Decodes the body of a [`Message::Routed`].
///
/// # Errors
/// Returns an error if the frame is malformed or of another kind. Neither is a fault of the link on which it
/// arrived: peers forward a body without reading it, and its sender may run a later version.
pub fn decode_routed(frame: &[u8]) -> Result<RoutedBody, RoutedError> {
    match decode_frame(VERSION, frame)? {
        Some(Message::Handshake(handshake)) => Ok(RoutedBody::Handshake(handshake)),
        Some(Message::Introduction(introduction)) => Ok(RoutedBody::Introduction(introduction)),
        Some(Message::Reachability(message)) => Ok(RoutedBody::Reachability(message)),
        Some(Message::RosterCheck(check)) => Ok(RoutedBody::RosterCheck(check)),
        Some(Message::Admission(message)) => Ok(RoutedBody::Admission(message)),
        Some(other) => Err(RoutedError::NotRoutable(Kind::of(&other))),
        None => Err(RoutedError::UnknownKind),
    }
}

/// The reason why a frame is not a [`RoutedBody`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the text of each error explains it")]
pub enum RoutedError {
    #[error(transparent)]
    Decode(#[from] DecodeError),
    #[error("{} messages cannot be routed", .0.name())]
    NotRoutable(Kind),
    #[error("the kind of the message is unknown")]
    UnknownKind,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::peer::{HandshakeStep, MeshHandshake};

    #[test]
    fn body_is_one_whole_frame_of_a_routed_kind() {
        let handshake = MeshHandshake { attempt: 7, step: HandshakeStep::Request };
        let frame = encode_frame(&Message::Handshake(handshake.clone()), WireVersion(1)).unwrap();
        let body = RoutedBody::Handshake(handshake);
        assert_eq!(encode_routed(body.clone()).unwrap(), frame);
        assert_eq!(decode_routed(&frame), Ok(body));

        let wrong_length = [&frame[..7], &[9; 40]].concat();
        assert_eq!(decode_routed(&wrong_length), Err(RoutedError::Decode(DecodeError::NotOneFrame)));
        let news = encode_frame(&Message::News(Vec::new()), VERSION).unwrap();
        assert_eq!(decode_routed(&news), Err(RoutedError::NotRoutable(Kind::News)));
    }
}
