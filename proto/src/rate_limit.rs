//! The token bucket that limits the rate of probes, handshakes, messages and log lines.

use std::time::{Duration, Instant};

/// How many tokens a [`TokenBucket`] gives out. A token stands for one of the things that are limited, such
/// as a byte.
#[derive(Debug, Clone, Copy)]
pub struct RateLimit {
    /// The rate at which the bucket refills. It must not be zero.
    pub per_second: u32,
    /// The size of the bucket: how many tokens can be taken at once after a pause.
    pub burst: u32,
}

/// Enforces a [`RateLimit`]. It stores when it will be full again instead of a number of tokens, so it needs
/// no refill step.
#[derive(Debug, Clone, Copy)]
pub struct TokenBucket {
    limit: RateLimit,
    /// `None` until the first token is taken.
    full_at: Option<Instant>,
}

impl TokenBucket {
    /// Creates a full bucket.
    ///
    /// # Panics
    /// Panics if the rate is zero.
    pub const fn new(limit: RateLimit) -> Self {
        assert!(limit.per_second > 0, "a token bucket must refill");
        Self { limit, full_at: None }
    }

    /// Takes tokens if the bucket has them.
    ///
    /// # Errors
    /// Returns how long it takes until the bucket has them. Nothing is taken then. A request for more than
    /// [`RateLimit::burst`] also fails after that wait: use [`Self::overdraw`] for such amounts.
    pub fn take(&mut self, tokens: u32, now: Instant) -> Result<(), Duration> {
        let mut after = *self;
        let wait = after.overdraw(tokens, now);
        if !wait.is_zero() {
            return Err(wait);
        }
        *self = after;
        Ok(())
    }

    /// Takes tokens even if the bucket lacks them. Returns how long it takes to refill those that it lacked.
    pub fn overdraw(&mut self, tokens: u32, now: Instant) -> Duration {
        let full_at = self.full_at.unwrap_or(now).max(now) + self.refill_time(tokens);
        self.full_at = Some(full_at);
        // An empty bucket is full after `refill_time(burst)`. Any time beyond that is for tokens that it did
        // not have.
        (full_at - now).saturating_sub(self.refill_time(self.limit.burst))
    }

    fn refill_time(&self, tokens: u32) -> Duration {
        Duration::from_secs(tokens.into()) / self.limit.per_second
    }

    /// Returns whether the bucket is full. It then behaves like a new one, and need not be stored.
    pub fn is_full(&self, now: Instant) -> bool {
        self.full_at.is_none_or(|full_at| full_at <= now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: RateLimit = RateLimit { per_second: 4_000_000, burst: 40_000_000 };

    #[test]
    fn bucket_gives_its_burst_and_then_its_rate() {
        let (mut bucket, start) = (TokenBucket::new(LIMIT), Instant::now());
        assert_eq!(bucket.take(LIMIT.burst, start), Ok(()));
        assert_eq!(bucket.take(1_000_000, start), Err(Duration::from_millis(250)));
        let later = start + Duration::from_secs(1);
        assert_eq!((0..10).filter(|_| bucket.take(1_000_000, later).is_ok()).count(), 4);
        assert!(!bucket.is_full(later + Duration::from_secs(9)));
        assert!(bucket.is_full(later + Duration::from_secs(10)));
    }

    #[test]
    fn overdrawn_bucket_waits_only_after_a_burst() {
        let (mut bucket, start) = (TokenBucket::new(LIMIT), Instant::now());
        assert!((0..40).all(|_| bucket.overdraw(1_000_000, start).is_zero()));
        assert_eq!(bucket.overdraw(2_000_000, start), Duration::from_millis(500));
        let later = start + Duration::from_secs(3600);
        assert_eq!(bucket.overdraw(LIMIT.burst, later), Duration::ZERO);
        assert_eq!(
            bucket.overdraw(4_000_000, later),
            Duration::from_secs(1),
            "a pause saves up one burst only"
        );
    }
}
