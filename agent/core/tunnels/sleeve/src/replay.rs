//! The replay window: remembers which counters have been received (RFC 6479).
//!
//! The window is a circular buffer of 64-bit words with one bit per counter. Moving it clears whole words and
//! shifts nothing.
//!
//! A counter is checked before decryption, so that replayed records cost little. It is marked only after the
//! record has proved authentic. Otherwise an attacker could move the window past all valid records with one
//! forged counter.

/// Number of words in the buffer. A power of two.
const WORDS: usize = 256;
const WORD_BITS: u64 = 64;

/// A counter is too old if it is so far behind the highest one. This is one word less than the buffer has,
/// because the newest word is only partly in use. At 10 Gb/s with records of 1,400 bytes, it allows
/// reordering by 18 ms.
pub const REPLAY_WINDOW: u64 = (WORDS as u64 - 1) * WORD_BITS;

/// The window of one session, queue and epoch.
pub struct ReplayWindow {
    words: [u64; WORDS],
    /// The highest marked counter plus one.
    next: u64,
}

impl Default for ReplayWindow {
    fn default() -> Self {
        Self { words: [0; WORDS], next: 0 }
    }
}

impl ReplayWindow {
    /// Returns true if the counter is not marked and not too old.
    #[inline]
    pub const fn is_fresh(&self, counter: u64) -> bool {
        if counter >= self.next {
            return true;
        }
        self.next - 1 - counter < REPLAY_WINDOW && self.words[word_index(counter)] & bit_mask(counter) == 0
    }

    /// Marks the counter of an authentic record. It is at most [`MAX_COUNTER`](crate::header::MAX_COUNTER).
    ///
    /// # Errors
    /// Returns an error if the counter is already marked or too old.
    #[inline]
    pub fn mark_received(&mut self, counter: u64) -> Result<(), Replayed> {
        if !self.is_fresh(counter) {
            return Err(Replayed);
        }
        if counter >= self.next {
            self.advance_to(counter);
        }
        self.words[word_index(counter)] |= bit_mask(counter);
        Ok(())
    }

    /// Returns the highest marked counter plus one, or 0 if none is marked.
    pub const fn next_counter(&self) -> u64 {
        self.next
    }

    /// Makes `counter` the highest one, and clears the words that the window moves onto.
    #[inline]
    fn advance_to(&mut self, counter: u64) {
        let newest_word = self.next.saturating_sub(1) / WORD_BITS;
        let new_words = counter / WORD_BITS - newest_word;
        for index in 1..=new_words.min(WORDS as u64) {
            self.words[word_index((newest_word + index) * WORD_BITS)] = 0;
        }
        self.next = counter + 1;
    }
}

/// The counter is already marked or too old.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("replayed or too old")]
pub struct Replayed;

const fn word_index(counter: u64) -> usize {
    ((counter / WORD_BITS) % WORDS as u64) as usize
}

const fn bit_mask(counter: u64) -> u64 {
    1 << (counter % WORD_BITS)
}

#[cfg(test)]
mod tests;
