//! Encodes the status document as metrics for Prometheus, at each scrape.
//!
//! Dashboards and alerts for Weave Net must still work, so the metrics that Weave Net had keep their names,
//! labels and meanings. Two are left out: `weave_flows` counted flows of Open vSwitch, which the agent does
//! not use. `weave_dns_entries` counted DNS names, which are not in the status document; `weave status dns`
//! lists them.
//!
//! [`table`] defines all metrics, and [`samples`] and [`peers`] their values. The [`Recorder`] has the values
//! that are not in the status document.

mod peers;
mod process;
mod routes;
mod samples;
mod table;

use std::fmt;
use std::sync::Arc;

use process::Process;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, text};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use table::Metric;
use weave_proto::local::status::Status;
use weave_reporting::recorder::{Recorder, recorder};
use weave_status::problems::Problems;

/// The text format of metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// Prometheus's own format, as in Weave Net.
    Classic,
    /// OpenMetrics 1.0, if the scraper requests it.
    OpenMetrics,
}

impl Format {
    /// Returns the value of the Content-Type header.
    pub(crate) const fn content_type(self) -> &'static str {
        match self {
            Self::Classic => "text/plain; version=0.0.4; charset=utf-8",
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }
}

/// Returns all metrics with their current values.
///
/// # Errors
/// Returns an error if the encoder fails. Writing to memory does not.
pub fn render(status: Arc<Status>, problems: Problems, format: Format) -> Result<String, fmt::Error> {
    encode(Snapshot { status, problems, recorder: recorder().clone(), process: Process::observe() }, format)
}

fn encode(snapshot: Snapshot, format: Format) -> Result<String, fmt::Error> {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(snapshot));
    let mut out = String::new();
    text::encode(&mut out, &registry)?;
    Ok(match format {
        Format::OpenMetrics => out,
        Format::Classic => classic(&out),
    })
}

/// Converts OpenMetrics, the only text format that the library writes, to the classic format. They differ in
/// two points:
///
/// | | OpenMetrics | classic |
/// |---|---|---|
/// | HELP and TYPE lines of a counter with samples `x_total` | `# TYPE x counter` | `# TYPE x_total counter` |
/// | last line | `# EOF` | none |
fn classic(open: &str) -> String {
    let counters: Vec<&str> =
        open.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" counter")).collect();
    let mut out = String::with_capacity(open.len());
    for line in open.lines().filter(|line| *line != "# EOF") {
        match line.splitn(4, ' ').collect::<Vec<_>>()[..] {
            ["#", keyword, name, rest] if counters.contains(&name) => {
                out.push_str(&format!("# {keyword} {name}_total {rest}"));
            }
            _ => out.push_str(line),
        }
        out.push('\n');
    }
    out
}

/// The values for one scrape.
#[derive(Debug)]
struct Snapshot {
    status: Arc<Status>,
    problems: Problems,
    recorder: Recorder,
    process: Process,
}

impl Collector for Snapshot {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let mut out = Writer(encoder);
        out.status(&self.status)?;
        out.routes(&self.status.node.routes)?;
        out.causes(&self.problems)?;
        out.recorder(&self.recorder)?;
        out.process(&self.process)
    }
}

/// Writes the samples of one metric after the other.
struct Writer<'a>(DescriptorEncoder<'a>);

impl Writer<'_> {
    fn gauge(&mut self, metric: &Metric, value: f64) -> fmt::Result {
        self.metric(metric, &ConstGauge::new(value))
    }

    fn counter(&mut self, metric: &Metric, value: u64) -> fmt::Result {
        self.metric(metric, &ConstCounter::new(value))
    }

    /// Writes a metric without labels, or one that holds its own labels.
    fn metric(&mut self, metric: &Metric, value: &impl EncodeMetric) -> fmt::Result {
        let encoder = self.0.encode_descriptor(metric.name, metric.help, None, metric.kind)?;
        value.encode(encoder)
    }

    /// Writes gauges with the values of the metric's labels.
    fn gauges<'a, const N: usize>(
        &mut self,
        metric: &Metric,
        samples: impl IntoIterator<Item = ([&'a str; N], f64)>,
    ) -> fmt::Result {
        self.labelled(metric, samples.into_iter().map(|(labels, value)| (labels, ConstGauge::new(value))))
    }

    /// Writes counters with the values of the metric's labels.
    fn counters<'a, const N: usize>(
        &mut self,
        metric: &Metric,
        samples: impl IntoIterator<Item = ([&'a str; N], u64)>,
    ) -> fmt::Result {
        self.labelled(metric, samples.into_iter().map(|(labels, count)| (labels, ConstCounter::new(count))))
    }

    fn labelled<'a, const N: usize, M: EncodeMetric>(
        &mut self,
        metric: &Metric,
        samples: impl Iterator<Item = ([&'a str; N], M)>,
    ) -> fmt::Result {
        let mut encoder = self.0.encode_descriptor(metric.name, metric.help, None, metric.kind)?;
        for (values, sample) in samples {
            let labels: Vec<(&str, &str)> = metric.labels.iter().copied().zip(values).collect();
            sample.encode(encoder.encode_family(&labels)?)?;
        }
        Ok(())
    }
}

/// Converts a count to a double, which is exact up to 2^53. Every unsigned integer fits into a `u128`, but
/// `usize` has only `TryInto`.
#[expect(clippy::cast_precision_loss, reason = "Prometheus stores doubles")]
fn float(count: impl TryInto<u128>) -> f64 {
    count.try_into().unwrap_or(u128::MAX) as f64
}

/// Converts a condition to the value of a gauge.
const fn flag(value: bool) -> f64 {
    if value { 1.0 } else { 0.0 }
}

#[cfg(test)]
mod tests;
