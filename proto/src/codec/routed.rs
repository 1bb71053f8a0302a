//! Encodes and decodes the frame inside a [`Message::Routed`].

use super::{EncodeError, decode_frame, encode_frame};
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

/// Decodes the body of a [`Message::Routed`]. Returns `None` if it is malformed or of another kind.
///
/// Neither is an error of the link on which the frame arrived: peers forward a body without reading it, and
/// its sender may run a later version.
pub fn decode_routed(frame: &[u8]) -> Option<RoutedBody> {
    match decode_frame(VERSION, frame) {
        Ok(Some(Message::Handshake(handshake))) => Some(RoutedBody::Handshake(handshake)),
        Ok(Some(Message::Introduction(introduction))) => Some(RoutedBody::Introduction(introduction)),
        Ok(Some(Message::RosterCheck(check))) => Some(RoutedBody::RosterCheck(check)),
        Ok(Some(Message::Admission(message))) => Some(RoutedBody::Admission(message)),
        Ok(Some(Message::Reachability(message))) => Some(RoutedBody::Reachability(message)),
        Ok(_) | Err(_) => None,
    }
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
        assert_eq!(decode_routed(&frame), Some(body));
        assert_eq!(decode_routed(&[&frame[..7], &[9; 40]].concat()), None);
        assert_eq!(decode_routed(&encode_frame(&Message::News(Vec::new()), VERSION).unwrap()), None);
    }
}
