//! Decodes DNS requests, and encodes responses for their transport.

use hickory_proto::op::{Message, MessageType};
use hickory_proto::serialize::binary::{BinEncodable, BinEncoder};

use crate::client::Transport;
use crate::zone::MAX_UDP_ANSWER;

/// Parses a request. `None` for anything else, which gets no answer.
pub(crate) fn parse_query(bytes: &[u8]) -> Option<Message> {
    Message::from_vec(bytes).ok().filter(|message| message.metadata.message_type == MessageType::Query)
}

/// Encodes as many DNS records as fit, and marks the message as truncated if some are left out.
pub(crate) fn encode(message: &Message, request: &Message, transport: Transport) -> Vec<u8> {
    let max_len = match transport {
        Transport::Udp => request.max_payload().min(MAX_UDP_ANSWER),
        Transport::Tcp => u16::MAX,
    };

    let mut bytes = Vec::new();
    let mut encoder = BinEncoder::new(&mut bytes);
    encoder.set_max_size(max_len);
    let len = message.emit(&mut encoder).map_or(0, |()| encoder.offset());
    bytes.truncate(len);
    bytes
}
