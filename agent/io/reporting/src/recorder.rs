//! Counts and measures events for the metrics, where the status document would be too large or too old.
//!
//! There is one recorder per process, so any module can count an event without a parameter for it.
//! Nothing reads the recorder except the metrics.

use std::sync::LazyLock;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use weave_proto::codec::Kind;

/// Upper limits of the histogram of CNI requests, in seconds. A pod is normally attached within 0.1 s. Container runtimes
/// give up after some minutes, but an agent answers within 30 s.
const CNI_BUCKETS: [f64; 10] = [0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 10.0, 30.0];

/// Upper limits of the histogram of turns, in seconds. A *turn* is one iteration of the event loop. Messages of peers take at
/// most 5 ms of it.
const TURN_BUCKETS: [f64; 6] = [0.0001, 0.001, 0.01, 0.05, 0.25, 1.0];

/// A label's name and value.
type Label = (&'static str, &'static str);

/// The counters of messages by kind.
pub type MessageCounter = Family<[Label; 1], Counter>;

/// The histograms of CNI requests by verb and result.
pub type CniHistogram = Family<[Label; 2], Histogram, fn() -> Histogram>;

/// Messages in one direction, by kind.
#[derive(Debug, Clone, Default)]
pub struct Messages {
    /// Their number.
    pub count: MessageCounter,
    /// Their length.
    pub bytes: MessageCounter,
}

/// What was counted since the process started. Clones share their values.
#[derive(Debug, Clone)]
pub struct Recorder {
    /// Messages to other peers.
    pub sent: Messages,
    /// Messages from other peers.
    pub received: Messages,
    /// The time that CNI requests take.
    pub cni: CniHistogram,
    /// The time that the event loop's turns take.
    pub turns: Histogram,
}

impl Default for Recorder {
    fn default() -> Self {
        Self {
            sent: Messages::default(),
            received: Messages::default(),
            cni: Family::new_with_constructor(|| Histogram::new(CNI_BUCKETS)),
            turns: Histogram::new(TURN_BUCKETS),
        }
    }
}

impl Messages {
    /// Counts a message of `bytes` bytes.
    pub fn add(&self, kind: Kind, bytes: usize) {
        let labels = [("kind", kind.name())];
        self.count.get_or_create(&labels).inc();
        self.bytes.get_or_create(&labels).inc_by(bytes as u64);
    }
}

impl Recorder {
    /// Counts a CNI request that took `elapsed`.
    pub fn count_cni(&self, verb: &'static str, succeeded: bool, elapsed: Duration) {
        let result = if succeeded { "ok" } else { "error" };
        self.cni.get_or_create(&[("verb", verb), ("result", result)]).observe(elapsed.as_secs_f64());
    }
}

/// Returns the recorder of this process.
pub fn recorder() -> &'static Recorder {
    static RECORDER: LazyLock<Recorder> = LazyLock::new(Recorder::default);
    &RECORDER
}
