//! Finds out which of Docker's containers have got their stop signal.
//!
//! Docker has no state for that, but an event `kill` for each signal. It is the same for `docker stop` and for a signal that
//! only makes a server reload its files, so the signal is compared with the container's stop signal. `docker kill` can
//! send that too, so a container that outlives its stop timeout counts as running again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use tokio::time::Instant;

use super::engine::inspect;
use crate::api::{Event, EventAction};

/// The names of Linux's signals from 1 on.
const SIGNALS: [&str; 31] = [
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2", "PIPE",
    "ALRM", "TERM", "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG", "XCPU", "XFSZ",
    "VTALRM", "PROF", "WINCH", "IO", "PWR", "SYS",
];
const SIGKILL: i32 = 9;
const SIGTERM: i32 = 15;
/// The real-time signals, as Docker numbers them.
const SIGRTMIN: i32 = 34;
const SIGRTMAX: i32 = 64;
/// The seconds after which `docker stop` kills a container that has no timeout of its own.
const DEFAULT_STOP_TIMEOUT: i32 = 10;
/// The time for Docker to report that it has killed a container.
const KILL_MARGIN: Duration = Duration::from_secs(2);

/// The containers that have got signals since their start, by ID.
#[derive(Default)]
pub(super) struct StoppingContainers {
    unchecked: BTreeMap<String, BTreeSet<i32>>,
    /// Each has the time by which Docker would have killed it. `None` if Docker waits for ever.
    stopping: BTreeMap<String, Option<Instant>>,
}

impl StoppingContainers {
    pub(super) fn on_event(&mut self, event: &Event) {
        let id = &event.actor.id;
        match event.action {
            EventAction::Kill => {
                let signal = event.actor.attributes.get("signal").and_then(|signal| signal_number(signal));
                self.unchecked.entry(id.clone()).or_default().extend(signal);
            }
            EventAction::Start | EventAction::Die => {
                self.unchecked.remove(id);
                self.stopping.remove(id);
            }
            EventAction::Rename | EventAction::HealthStatus | EventAction::Other => {}
        }
    }

    /// Asks Docker for the stop signals of the containers that have got a signal. Returns the stopping ones.
    pub(super) async fn check(&mut self, engine: &Path) -> BTreeSet<String> {
        for (id, signals) in std::mem::take(&mut self.unchecked) {
            match inspect(engine, &id).await {
                Ok(Some(details)) if is_stopped_by(&signals, &details.config.stop_signal) => {
                    let timeout = details.config.stop_timeout.unwrap_or(DEFAULT_STOP_TIMEOUT);
                    let timeout = u64::try_from(timeout).ok().map(Duration::from_secs);
                    self.stopping.insert(id, timeout.map(|timeout| Instant::now() + timeout + KILL_MARGIN));
                }
                Ok(_) => {}
                // Its names still end with the container.
                Err(error) => tracing::debug!(error = format!("{error:#}"), "cannot read a stop signal"),
            }
        }
        self.stopping.keys().cloned().collect()
    }

    /// Forgets the containers that have outlived their stop timeouts.
    pub(super) fn forget_survivors(&mut self) {
        self.stopping.retain(|_, end| end.is_none_or(|end| Instant::now() < end));
    }

    /// Returns when to call [`Self::forget_survivors`].
    pub(super) fn next_timeout(&self) -> Option<Instant> {
        self.stopping.values().flatten().copied().min()
    }
}

/// Returns whether one of the `signals` ends a container. `stop_signal` is empty if it has the default.
fn is_stopped_by(signals: &BTreeSet<i32>, stop_signal: &str) -> bool {
    signals.contains(&SIGKILL) || signals.contains(&signal_number(stop_signal).unwrap_or(SIGTERM))
}

/// Parses a signal such as `3`, `QUIT`, `SIGQUIT` or `SIGRTMIN+3`.
fn signal_number(text: &str) -> Option<i32> {
    let text = text.to_ascii_uppercase();
    let name = text.strip_prefix("SIG").unwrap_or(&text);
    for (prefix, base) in [("RTMIN", SIGRTMIN), ("RTMAX", SIGRTMAX)] {
        if let Some(offset) = name.strip_prefix(prefix) {
            return base.checked_add(if offset.is_empty() { 0 } else { offset.parse().ok()? });
        }
    }
    name.parse()
        .ok()
        .or_else(|| (1..).zip(SIGNALS).find(|&(_, known)| known == name).map(|(number, _)| number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_stop_signal_and_sigkill_stop_a_container() {
        for (stop_signal, number) in [
            ("", 15),
            ("SIGQUIT", 3),
            ("winch", 28),
            ("2", 2),
            ("SIGRTMIN+3", 37),
            ("RTMAX-1", 63),
            ("HUP", 1),
        ] {
            let stopping: BTreeSet<_> =
                (1..=64).filter(|&signal| is_stopped_by(&[signal].into(), stop_signal)).collect();
            assert_eq!(stopping, [number, 9].into(), "{stop_signal}");
        }
    }
}
