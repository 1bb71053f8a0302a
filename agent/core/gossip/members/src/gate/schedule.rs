//! Remembers whether and when the gate has work to do.

use std::time::Instant;

/// When [`Gate::update`](super::Gate::update) must run: at once, at a time, or both.
#[derive(Debug)]
pub(super) struct UpdateSchedule {
    is_requested: bool,
    timer: Option<Instant>,
}

impl UpdateSchedule {
    /// Returns a schedule whose first update is due at once.
    pub(super) const fn new() -> Self {
        Self { is_requested: true, timer: None }
    }

    /// Makes an update due at once. During an update, causes another one.
    pub(super) const fn request(&mut self) {
        self.is_requested = true;
    }

    /// Makes an update due at this time, or earlier.
    pub(super) fn request_at(&mut self, at: Instant) {
        self.timer = Some(self.timer.map_or(at, |timer| timer.min(at)));
    }

    pub(super) const fn timer(&self) -> Option<Instant> {
        self.timer
    }

    /// Requests an update if the timer has expired.
    pub(super) fn handle_timeout(&mut self, now: Instant) {
        self.is_requested |= self.timer.is_some_and(|at| at <= now);
    }

    pub(super) const fn is_requested(&self) -> bool {
        self.is_requested
    }

    /// Drops the request and the timer at the start of an update. That update sets again what it still needs.
    pub(super) const fn clear(&mut self) {
        self.is_requested = false;
        self.timer = None;
    }
}
