//! Joins the TCP segments from a DNS server to messages. Each message begins with its length (RFC 1035 section 4.2.2).

/// The most segments that are kept while an earlier one is missing. They hold the largest message at the usual MTU.
const MAX_EARLY_SEGMENTS: usize = 64;

/// The server's direction of a connection.
#[derive(Debug)]
pub(super) struct Stream {
    /// The sequence number of the first byte that has not arrived.
    next: u32,
    /// The beginning of the next message.
    bytes: Vec<u8>,
    /// The segments after a gap, each with its sequence number. The pod keeps them too, so the server need not repeat them.
    early: Vec<(u32, Vec<u8>)>,
}

impl Stream {
    pub(super) const fn new(first_sequence: u32) -> Self {
        Self { next: first_sequence, bytes: Vec::new(), early: Vec::new() }
    }

    /// Returns whether there is a gap before this sequence number. The numbers wrap around.
    pub(super) const fn lacks_bytes_before(&self, sequence: u32) -> bool {
        sequence.wrapping_sub(self.next).cast_signed() > 0
    }

    /// Returns the messages that a segment completes. Segments may arrive in any order, and may overlap.
    /// Those after a gap are discarded once [`MAX_EARLY_SEGMENTS`] wait.
    pub(super) fn receive(&mut self, sequence: u32, payload: &[u8]) -> Vec<Vec<u8>> {
        if self.lacks_bytes_before(sequence) {
            if !payload.is_empty() && self.early.len() < MAX_EARLY_SEGMENTS {
                self.early.push((sequence, payload.to_vec()));
            }
            return Vec::new();
        }
        self.append(sequence, payload);
        while let Some(position) = self.early.iter().position(|(start, _)| !self.lacks_bytes_before(*start)) {
            let (start, early) = self.early.swap_remove(position);
            self.append(start, &early);
        }
        std::iter::from_fn(|| self.take_message()).collect()
    }

    /// Appends the new part of a segment that follows no gap.
    fn append(&mut self, sequence: u32, payload: &[u8]) {
        let repeated = self.next.wrapping_sub(sequence) as usize;
        // A retransmitted segment may end before `next`.
        let Some(new) = payload.get(repeated..) else { return };
        self.bytes.extend_from_slice(new);
        self.next = self.next.wrapping_add(new.len() as u32);
    }

    fn take_message(&mut self) -> Option<Vec<u8>> {
        let (length, after_length) = self.bytes.split_first_chunk()?;
        let (message, rest) = after_length.split_at_checked(u16::from_be_bytes(*length).into())?;
        let message = message.to_vec();
        self.bytes = rest.to_vec();
        Some(message)
    }
}
