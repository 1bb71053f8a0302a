use std::io;
use std::sync::{Arc, Mutex};

use super::*;

#[derive(Clone, Default)]
struct Buffer(Arc<Mutex<Vec<u8>>>);

impl io::Write for Buffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut buffer = self.0.lock().map_err(|_| io::Error::other("a writer panicked"))?;
        buffer.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Returns the log that `action` writes.
fn logged(level: LogLevel, format: LogFormat, action: impl FnOnce()) -> String {
    let buffer = Buffer::default();
    let writer = buffer.clone();
    let subscriber = subscriber(LogSettings { level, format }, move || writer.clone());
    tracing::subscriber::with_default(subscriber, action);
    let bytes = buffer.0.lock().unwrap().clone();
    String::from_utf8(bytes).unwrap()
}

/// Checks the form of the time. Returns the rest of the line.
fn after_time(line: &str) -> &str {
    let form = line.get(..32).unwrap();
    let digits: String =
        form.chars().map(|letter| if letter.is_ascii_digit() { '0' } else { letter }).collect();
    assert!(digits.ends_with(": 0000/00/00 00:00:00.000000"), "{line}");
    line.get(32..).unwrap().trim_start()
}

#[test]
fn text_line_has_the_format_of_weave_net() {
    let text = logged(LogLevel::Info, LogFormat::Text, || {
        tracing::info!(target: "weave_topology::connector", peer = "7a:3f:00:00:00:02", tries = 3, "connection added");
    });
    assert!(text.starts_with("INFO: 2"), "{text}");
    assert_eq!(after_time(text.trim_end()), "[mesh] connection added peer=7a:3f:00:00:00:02 tries=3");
}

#[test]
fn all_messages_of_the_allocator_have_the_module_ipalloc() {
    let text = logged(LogLevel::Debug, LogFormat::Text, || {
        tracing::info!(target: "weave_ipam", "range split");
        tracing::debug!(target: "weave_ipam::ring::merge", "entry refused");
        tracing::info!(target: "ipalloc", "from the event loop");
    });
    assert_eq!(text.lines().count(), 3, "{text}");
    assert!(text.lines().all(|line| line.contains("[ipalloc]")), "{text}");
}

#[test]
fn line_breaks_and_control_characters_are_escaped() {
    let text = logged(LogLevel::Info, LogFormat::Text, || {
        let reason = "bad\nERRO: 2026/01/01 forged \"x\" \u{1b}[2J";
        tracing::warn!(target: "weave_links", reason, "refused by {}", "a\r\nb");
    });
    assert_eq!(text.lines().count(), 1, "{text}");
    assert_eq!(
        after_time(text.trim_end()),
        r#"[peer] refused by a\r\nb reason="bad\nERRO: 2026/01/01 forged \"x\" \u{1b}[2J""#
    );
}

#[test]
fn fields_of_spans_are_added_to_their_events() {
    let action = || {
        let span = tracing::info_span!(target: "weave_cni_server", "add", container = "a1b2", address = tracing::field::Empty);
        let _entered = span.enter();
        span.record("address", "10.32.0.2");
        tracing::info!(target: "weave_cni_server", "attached");
    };
    let text = logged(LogLevel::Info, LogFormat::Text, action);
    assert_eq!(after_time(text.trim_end()), "[cni] attached container=a1b2 address=10.32.0.2");
    let json = logged(LogLevel::Info, LogFormat::Json, action);
    let line: Value = serde_json::from_str(&json).unwrap();
    assert_eq!(line["fields"], serde_json::json!({ "container": "a1b2", "address": "10.32.0.2" }));
}

#[test]
fn json_format_has_one_object_per_line() {
    let text = logged(LogLevel::Info, LogFormat::Json, || {
        let error = io::Error::other("no\nway");
        tracing::error!(target: "weave_store", error = &error as &dyn std::error::Error, count = 7_u64, ok = true, "cannot write");
        tracing::info!(target: "weave_launch", "second");
    });
    assert_eq!(text.lines().count(), 2);
    let line: Value = serde_json::from_str(text.lines().next().unwrap()).unwrap();
    assert_eq!((line["level"].as_str(), line["module"].as_str()), (Some("error"), Some("store")));
    assert_eq!(line["message"], "cannot write");
    assert_eq!(line["fields"], serde_json::json!({ "error": "no\nway", "count": 7, "ok": true }));
    weave_lab::releases::assert_kept(
        "json log",
        line.as_object().unwrap().keys().map(|key| format!(".{key}")),
    );
}

#[test]
fn libraries_log_only_warnings_and_errors() {
    let action = || {
        tracing::info!(target: "quinn::connection", "handshake done");
        tracing::warn!(target: "quinn::connection", "unexpected packet");
        tracing::debug!(target: "weave_node::net", "details");
        tracing::warn!(target: "kube_client::client", "an answer with a secret");
    };
    let info = logged(LogLevel::Info, LogFormat::Text, action);
    assert_eq!(info.lines().count(), 1, "{info}");
    assert!(info.contains("[quinn::connection] unexpected packet"), "{info}");
    let debug = logged(LogLevel::Debug, LogFormat::Text, action);
    assert!(debug.contains("[net] details") && !debug.contains("secret"), "{debug}");
    assert_eq!(logged(LogLevel::Error, LogFormat::Text, action), "");
}

#[test]
fn each_named_module_exists() {
    let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let workspace = std::fs::read_to_string(root.join("Cargo.toml")).unwrap();
    for (path, _) in MODULE_NAMES {
        let (name, module) = path.split_once("::").unwrap_or((path, "lib"));
        let dependency = format!("{} = {{ path = \"", name.replace('_', "-"));
        let folder = workspace.lines().find_map(|line| line.strip_prefix(&dependency)?.split('"').next());
        let found = root.join(folder.expect(path)).join("src").join(module.replace("::", "/"));
        assert!(found.exists() || found.with_extension("rs").exists(), "{path}");
    }
}
