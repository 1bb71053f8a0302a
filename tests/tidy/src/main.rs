//! Checks rules of ARCHITECTURE.md and CONTRIBUTING.md that clippy cannot check, and prints all violations.

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

/// The most lines of a file, without its inline tests.
const MAX_FILE_LINES: usize = 600;

/// The dependencies that each pure crate may have. None of them uses files, sockets or the clock.
const PURE_CRATES: &[(&str, &[&str])] = &[
    ("weave-proto", &["bincode", "ipnetwork", "serde", "serde_json", "thiserror"]),
    ("weave-topology", &["rand", "serde", "thiserror", "tracing", "weave-proto"]),
    ("weave-ipam", &["aws-lc-rs", "rand", "serde", "thiserror", "tracing", "weave-proto"]),
    ("weave-nftables", &[]),
    ("weave-overlay", &["serde", "weave-proto"]),
    (
        "weave-policy",
        &["aws-lc-rs", "ipnetwork", "k8s-openapi", "serde", "serde_json", "thiserror", "weave-nftables"],
    ),
    ("weave-sleeve", &["aws-lc-rs", "etherparse", "thiserror", "weave-proto", "zeroize"]),
    ("weave-router", &["tracing", "weave-ipam", "weave-overlay", "weave-proto", "weave-topology"]),
    ("weave-cni", &["rustix", "serde", "serde_json", "weave-files", "weave-proto"]),
];

/// For modules of the agent: the crates and modules that they must not use.
const FORBIDDEN_IMPORTS: &[(&str, &[&str])] = &[
    ("agent/src/peer", &["weave_router", "weave_ipam", "crate::net", "crate::cni", "crate::store"]),
    (
        "agent/src/net",
        &["weave_router", "weave_ipam", "weave_topology", "crate::event_loop", "crate::peer", "crate::store"],
    ),
    (
        "agent/src/firewall",
        &["weave_router", "weave_ipam", "weave_topology", "crate::event_loop", "crate::peer"],
    ),
    (
        "agent/src/cni",
        &["weave_router", "crate::event_loop", "crate::firewall", "crate::peer", "crate::store"],
    ),
    ("agent/src/api/http", &["weave_router", "crate::event_loop", "crate::net", "crate::store"]),
    (
        "agent/src/kube",
        &["weave_router", "crate::net", "crate::firewall", "crate::store", "crate::dataplane"],
    ),
    ("agent/src/store", &["crate::event_loop", "crate::net", "crate::peer"]),
];

/// The crates whose documentation begins with a description of at least [`MIN_DESCRIPTION`] lines.
const DESCRIBED: [&str; 12] = [
    "agent",
    "agent/crates/ipam",
    "agent/crates/nftables",
    "agent/crates/overlay",
    "agent/crates/policy",
    "agent/crates/router",
    "agent/crates/sleeve",
    "agent/crates/topology",
    "files",
    "proto",
    "tests/netns",
    "tests/sim",
];
const MIN_DESCRIPTION: usize = 8;

/// A Rust file.
struct Source {
    /// The path relative to the root of the repository.
    path: String,
    text: String,
}

#[expect(clippy::print_stderr, reason = "a program for developers")]
fn main() -> ExitCode {
    match violations() {
        Ok(found) if found.is_empty() => ExitCode::SUCCESS,
        Ok(found) => {
            eprintln!("{}", found.join("\n"));
            ExitCode::FAILURE
        }
        Err(error) => {
            eprintln!("cannot check the rules: {error}");
            ExitCode::FAILURE
        }
    }
}

fn violations() -> Result<Vec<String>, Box<dyn Error>> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut sources = Vec::new();
    for folder in ["agent", "cni-shim", "files", "proto", "tests"] {
        read_sources(&root, root.join(folder), &mut sources)?;
    }
    let mut found = forbidden_dependencies(&root)?;
    for source in &sources {
        check_source(source, &mut found);
    }
    for folder in DESCRIBED {
        let path = format!("{folder}/src/lib.rs");
        let text = fs::read_to_string(root.join(&path))?;
        if text.lines().take_while(|line| line.starts_with("//!")).count() < MIN_DESCRIPTION {
            found.push(format!("{path} has a description of less than {MIN_DESCRIPTION} lines"));
        }
    }
    // SECURITY.md names the tests that prove its statements.
    for name in fs::read_to_string(root.join("SECURITY.md"))?.split('`').skip(1).step_by(2) {
        let is_test = name.matches('_').count() > 2;
        let exists =
            |source: &Source| source.path.ends_with(name) || source.text.contains(&format!("fn {name}("));
        if (is_test || name.ends_with(".rs")) && !sources.iter().any(exists) {
            found.push(format!("SECURITY.md names {name}, which does not exist"));
        }
    }
    Ok(found)
}

fn read_sources(root: &Path, folder: PathBuf, sources: &mut Vec<Source>) -> Result<(), Box<dyn Error>> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        let name = path.file_name().unwrap_or_default();
        if path.is_dir() && name != "target" && name != "fuzz" {
            read_sources(root, path, sources)?;
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(&path)?;
            sources.push(Source { path: path.strip_prefix(root)?.to_string_lossy().into_owned(), text });
        }
    }
    Ok(())
}

fn forbidden_dependencies(root: &Path) -> Result<Vec<String>, Box<dyn Error>> {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version=1", "--no-deps", "--offline"])
        .current_dir(root)
        .output()?;
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    let packages = metadata["packages"].as_array().ok_or("no packages")?;
    let mut found = Vec::new();
    for (name, allowed) in PURE_CRATES {
        let package = packages.iter().find(|package| package["name"] == *name);
        let dependencies = package.and_then(|package| package["dependencies"].as_array());
        for dependency in dependencies.ok_or_else(|| format!("no package {name}"))? {
            let is_allowed = allowed.iter().any(|allowed| dependency["name"] == *allowed);
            if dependency["kind"].is_null() && !is_allowed {
                found.push(format!("{name} must not depend on {}", dependency["name"]));
            }
        }
    }
    Ok(found)
}

fn check_source(Source { path, text }: &Source, found: &mut Vec<String>) {
    let is_in = |folder: &str| path.starts_with(&format!("{folder}/"));
    let is_test = path.contains("/tests/") || path.ends_with("tests.rs");
    let lines = text.lines().take_while(|line| !line.starts_with("mod tests {")).count();
    if lines > MAX_FILE_LINES {
        found.push(format!("{path} has {lines} lines, {MAX_FILE_LINES} are allowed"));
    }
    for (module, imports) in FORBIDDEN_IMPORTS.iter().filter(|(module, _)| is_in(module) && !is_test) {
        let used = imports.iter().filter(|import| text.contains(**import));
        found.extend(used.map(|import| format!("{path} must not use {import}: rule for {module}")));
    }
    if is_in("agent") && !is_in("agent/src/store") && text.contains("bincode::") {
        found.push(format!("{path} must not use bincode: only proto parses messages"));
    }
    let is_pure = ["proto", "agent/crates", "tests/sim"].into_iter().any(is_in);
    if is_pure && (text.contains("thread::sleep(") || text.contains("time::sleep(")) {
        found.push(format!("{path} must not sleep"));
    }
}

#[test]
fn the_repository_follows_the_rules() {
    assert_eq!(violations().unwrap(), Vec::<String>::new());
}
