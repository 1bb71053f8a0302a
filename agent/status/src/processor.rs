//! Warns while the agent gets too little CPU time for the packets that it carries.

mod kernel;

use std::time::{Duration, Instant};

use weave_reporting::notes::{Notes, ProblemKind};
use weave_settings::advice;

/// The time between two readings.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long a warning stays after the last shortage, so that it does not come and go with each burst of
/// traffic.
const WARNING_DURATION: Duration = Duration::from_mins(2);
/// A CPU limit is a problem if it stops the agent for more than one part in this many of the time.
const THROTTLED_DIVISOR: u32 = 10;
/// The packet threads have traffic if they run for more than one part in this many of the time.
const TRAFFIC_DIVISOR: u32 = 200;
/// They lack a CPU if they wait for half of the time, and for more than this multiple of their running time.
const WAITING_FACTOR: u32 = 3;

/// Sums since the agent's start. Those that the kernel does not report are zero.
#[derive(Debug, Default, Clone, Copy)]
pub struct ProcessorTimes {
    /// How long the packet threads have run.
    running: Duration,
    /// How long the packet threads have had packets, but no processor.
    pub waiting: Duration,
    /// How long the limit of its control group has stopped the agent.
    pub throttled: Duration,
}

/// What keeps the agent from a processor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shortage {
    Limit,
    OtherPrograms,
}

impl ProcessorTimes {
    /// Reads the current values. Those that cannot be read are zero.
    pub fn observe() -> Self {
        Self::default().refreshed()
    }

    /// Reads the values again. One that cannot be read stays as it is, whatever the cause. If it fell to zero,
    /// the next reading would count the whole sum for one interval, and warn without a reason.
    fn refreshed(mut self) -> Self {
        if let Ok(throttled) = kernel::throttled_time() {
            self.throttled = throttled;
        }
        if let Ok(threads) = kernel::packet_thread_times() {
            self.running = threads.iter().map(|thread| Duration::from_nanos(thread.sum_exec_runtime)).sum();
            self.waiting = threads.iter().map(|thread| Duration::from_nanos(thread.run_delay)).sum();
        }
        self
    }

    fn shortage_since(self, earlier: Self, elapsed: Duration) -> Option<Shortage> {
        if self.throttled.saturating_sub(earlier.throttled) > elapsed / THROTTLED_DIVISOR {
            return Some(Shortage::Limit);
        }

        // At full speed, the threads also wait on an idle node: for the pods that send and read the packets.
        let waiting = self.waiting.saturating_sub(earlier.waiting);
        let running = self.running.saturating_sub(earlier.running);
        let has_traffic = running > elapsed / TRAFFIC_DIVISOR;
        let is_starved = waiting > elapsed / 2 && waiting > running * WAITING_FACTOR;
        if has_traffic && is_starved { Some(Shortage::OtherPrograms) } else { None }
    }
}

/// Keeps the warning up to date.
pub async fn watch(notes: Notes, in_kubernetes: bool) {
    let mut earlier = ProcessorTimes::observe();
    let mut warn_until = Instant::now();
    loop {
        let start = Instant::now();
        tokio::time::sleep(CHECK_INTERVAL).await;
        let times = earlier.refreshed();
        if let Some(shortage) = times.shortage_since(earlier, start.elapsed()) {
            notes.set(ProblemKind::Processor, Some(shortage.warning(in_kubernetes)));
            warn_until = Instant::now() + WARNING_DURATION;
        } else if Instant::now() > warn_until {
            notes.set(ProblemKind::Processor, None);
        }
        earlier = times;
    }
}

impl Shortage {
    fn warning(self, in_kubernetes: bool) -> String {
        let problem = match self {
            Self::Limit => {
                "a limit of processor time throttles the agent, which delays encrypted packets and new pods"
            }
            Self::OtherPrograms => {
                "encrypted packets wait for a processor, because other programs keep this node busy"
            }
        };
        let remedy = match self {
            Self::Limit if in_kubernetes => {
                "remove resources.limits.cpu from weave's chart values or DaemonSet"
            }
            Self::Limit if advice::is_service() => "run `systemctl set-property weave CPUQuota=`",
            Self::Limit => "remove the limit from the agent's control group (cpu.max) or container (--cpus)",
            Self::OtherPrograms if in_kubernetes => {
                "raise resources.requests.cpu in weave's chart values or DaemonSet"
            }
            Self::OtherPrograms if advice::is_service() => {
                "run `systemctl set-property weave CPUWeight=10000`"
            }
            Self::OtherPrograms => {
                "raise the weight of the agent's control group (cpu.weight) or container (--cpu-shares)"
            }
        };
        format!("{problem}; {remedy} (docs/tasks/encryption.md#processor-time)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_lasting_lack_of_processors_is_a_shortage() {
        for (case, milliseconds, expected) in [
            ("full speed on an idle node", [12_000, 6000, 0], None),
            ("probes on a busy node", [5, 6000, 0], None),
            ("a short burst at the limit", [100, 100, 300], None),
            ("a stream on a busy node", [760, 9000, 0], Some(Shortage::OtherPrograms)),
            ("a stream at the limit", [1000, 9000, 9000], Some(Shortage::Limit)),
        ] {
            let [running, waiting, throttled] = milliseconds.map(Duration::from_millis);
            let times = ProcessorTimes { running, waiting, throttled };
            assert_eq!(times.shortage_since(ProcessorTimes::default(), CHECK_INTERVAL), expected, "{case}");
            assert_eq!(times.shortage_since(times, CHECK_INTERVAL), None, "after {case}");
        }
    }
}
