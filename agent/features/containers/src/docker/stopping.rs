//! Finds out which of Docker's containers have got their stop signal.
//!
//! Docker has no state for that, but an event `kill` for each signal. It is the same for `docker stop` and for a signal that
//! only makes a server reload its files, so the signal is compared with the container's stop signal.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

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

/// The containers that have got signals since their start, by ID.
#[derive(Default)]
pub(super) struct StoppingContainers {
    unchecked: BTreeMap<String, BTreeSet<i32>>,
    stopping: BTreeSet<String>,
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
    pub(super) async fn check(&mut self, engine: &Path) -> &BTreeSet<String> {
        for (id, signals) in std::mem::take(&mut self.unchecked) {
            match inspect(engine, &id).await {
                Ok(Some(details)) if is_stopped_by(&signals, &details.config.stop_signal) => {
                    self.stopping.insert(id);
                }
                Ok(_) => {}
                // Its names still end with the container.
                Err(error) => tracing::debug!(error = format!("{error:#}"), "cannot read a stop signal"),
            }
        }
        &self.stopping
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
