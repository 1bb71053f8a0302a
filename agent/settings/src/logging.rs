//! The log, in Weave Net's format or as JSON.
//!
//! ```text
//! INFO: 2026/11/21 08:32:28.123456 [ipalloc] range split founders=3 range=10.32.0.0/12
//! ```
//!
//! A line has the level, the time in UTC, the module and the message, as `grep ipalloc` of Weave Net's users
//! expects. Fields of the event come next, then those of its spans, such as the connection. Values can come
//! from other machines, so line ends and other control characters are escaped.

mod line;
mod recent;

use jiff::Timestamp;
use serde_json::Value;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Subscriber};
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::fmt::writer::Tee;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;

use self::line::{Fields, json_line, text_line};
use crate::{LogFormat, LogLevel, LogSettings};

pub use recent::recent_lines;

/// Sets up logging to standard error and to [`recent_lines`]. A second call has no effect.
pub fn install(settings: LogSettings) {
    let subscriber = subscriber(settings, Tee::new(std::io::stderr, || recent::RecentLines));
    if let Err(error) = tracing::subscriber::set_global_default(subscriber) {
        tracing::debug!(%error, "keeping the earlier log settings");
    }
}

fn subscriber<W>(settings: LogSettings, writer: W) -> impl Subscriber + Send + Sync
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    let lines = LineLayer { format: settings.format, writer };
    tracing_subscriber::registry().with(lines.with_filter(filter(settings.level)))
}

/// Returns the filter: our modules at the chosen level, and only warnings of libraries.
fn filter(level: LogLevel) -> Targets {
    let own = match level {
        LogLevel::Error => LevelFilter::ERROR,
        LogLevel::Warning => LevelFilter::WARN,
        LogLevel::Info => LevelFilter::INFO,
        LogLevel::Debug => LevelFilter::DEBUG,
        LogLevel::Trace => LevelFilter::TRACE,
    };
    // The module `kube` reports failed requests to the API server itself, if they matter.
    let kube = if own >= LevelFilter::DEBUG { LevelFilter::WARN } else { LevelFilter::OFF };

    Targets::new()
        .with_default(own.min(LevelFilter::WARN))
        // quinn warns of each packet that it cannot send. The link reports such a failure itself.
        .with_target("quinn_udp", own.min(LevelFilter::ERROR))
        .with_target("kube_client", kube)
        .with_target("kube_runtime", kube)
        // This module logs whole answers of the API server that it cannot parse. They can contain the cluster
        // secret.
        .with_target("kube_client::client", LevelFilter::OFF)
        .with_target(OWN_PREFIX, own)
        // Some of our events name this target in place of their module.
        .with_target("ipalloc", own)
}

/// How the names of all our crates begin.
const OWN_PREFIX: &str = "weave";
/// The name in the log of our modules that [`MODULE_NAMES`] lacks.
const OTHER_MODULES: &str = "agent";

/// The names in the log of some modules, and of all modules inside them.
const MODULE_NAMES: [(&str, &str); 14] = [
    ("weave_ipam", "ipalloc"),
    ("weave_topology", "mesh"),
    ("weave_paths", "overlay"),
    ("weave_control_plane", "router"),
    ("weave_links", "peer"),
    ("weave_node::net", "net"),
    ("weave_node::firewall", "firewall"),
    ("weave_policy_engine", "policy"),
    ("weave_cni_server", "cni"),
    ("weave_store", "store"),
    ("weave_api::http", "http"),
    ("weave_api::control", "control"),
    ("weave_state_files::identity", "identity"),
    ("weave_kube", "kube"),
];

fn module_name(target: &str) -> &str {
    if let Some((_, name)) = MODULE_NAMES.iter().find(|(module, _)| is_inside(target, module)) {
        return name;
    }
    // Any other target is a library's path, or already a name for the log: `target: "ipalloc"`.
    if target.starts_with(OWN_PREFIX) { OTHER_MODULES } else { target }
}

/// Returns whether a path is that of the module, or of one inside it.
fn is_inside(path: &str, module: &str) -> bool {
    path.strip_prefix(module).is_some_and(|rest| rest.is_empty() || rest.starts_with("::"))
}

/// Writes one line per event.
struct LineLayer<W> {
    format: LogFormat,
    writer: W,
}

struct SpanFields(Vec<(String, Value)>);

impl<S, W> Layer<S> for LineLayer<W>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    W: for<'a> MakeWriter<'a> + 'static,
{
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        if let Some(span) = context.span(id) {
            let mut fields = Fields::default();
            attributes.record(&mut fields);
            span.extensions_mut().insert(SpanFields(fields.values));
        }
    }

    fn on_record(&self, id: &Id, values: &Record<'_>, context: Context<'_, S>) {
        if let Some(span) = context.span(id) {
            let mut fields = Fields::default();
            values.record(&mut fields);
            if let Some(kept) = span.extensions_mut().get_mut::<SpanFields>() {
                kept.0.extend(fields.values);
            }
        }
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let mut fields = Fields::default();
        event.record(&mut fields);
        for span in context.event_scope(event).into_iter().flatten() {
            if let Some(kept) = span.extensions().get::<SpanFields>() {
                fields.values.extend(kept.0.iter().cloned());
            }
        }

        // With a clock beyond the year 9999, the line has the time 0 and is still written.
        let now = Timestamp::try_from(std::time::SystemTime::now()).unwrap_or_default();
        let metadata = event.metadata();
        let line = match self.format {
            LogFormat::Text => text_line(now, *metadata.level(), module_name(metadata.target()), &fields),
            LogFormat::Json => json_line(now, *metadata.level(), module_name(metadata.target()), fields),
        };
        // If the log cannot be written, there is no other place to report it.
        let _ = std::io::Write::write_all(&mut self.writer.make_writer(), line.as_bytes());
    }
}

#[cfg(test)]
mod tests;
