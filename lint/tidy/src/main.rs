//! Checks rules of ARCHITECTURE.md and CONTRIBUTING.md that clippy cannot check, and prints all violations.

mod imports;
mod layers;
mod links;
mod messages;

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

/// The dependencies that each pure crate may have. None of them uses files, sockets or the clock.
const PURE_CRATES: &[(&str, &[&str])] = &[
    (
        "weave-proto",
        &["bincode", "data-encoding", "ipnetwork", "serde", "serde_json", "thiserror", "zeroize"],
    ),
    ("weave-topology", &["rand", "serde", "thiserror", "tracing", "weave-proto"]),
    ("weave-ipam", &["aws-lc-rs", "rand", "serde", "thiserror", "tracing", "weave-proto"]),
    ("weave-members", &["aws-lc-rs", "serde", "thiserror", "tracing", "weave-proto", "weave-exit-routes"]),
    ("weave-nftables", &["libc"]),
    ("weave-flow-log", &["serde", "weave-nftables", "weave-policy", "weave-proto"]),
    ("weave-policy-advice", &["weave-flow-log", "weave-policy", "weave-proto"]),
    ("weave-paths", &["serde", "weave-proto"]),
    (
        "weave-policy",
        &[
            "arcstr",
            "aws-lc-rs",
            "ipnetwork",
            "k8s-openapi",
            "serde",
            "serde_json",
            "smallvec",
            "thiserror",
            "weave-nftables",
            "weave-proto",
        ],
    ),
    ("weave-sleeve", &["aws-lc-rs", "bitflags", "etherparse", "thiserror", "weave-proto", "zeroize"]),
    (
        "weave-sessions",
        &[
            "thiserror",
            "tracing",
            "weave-proto",
            "weave-control-plane",
            "weave-sleeve",
            "weave-topology",
            "zeroize",
        ],
    ),
    (
        "weave-control-plane",
        &["serde", "tracing", "weave-ipam", "weave-members", "weave-paths", "weave-proto", "weave-topology"],
    ),
    ("weave-cni", &["rustix", "serde", "serde_json", "weave-files", "weave-proto"]),
];

const THREAT_MODEL: &str = "docs/development/security.md";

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
    for folder in ["agent", "cni-shim", "files", "lint", "proto", "tests"] {
        read_sources(&root, root.join(folder), &mut sources)?;
    }
    let architecture = fs::read_to_string(root.join("ARCHITECTURE.md"))?;
    let mut found = forbidden_dependencies(&root, &architecture)?;
    for source in &sources {
        check_source(&root, source, &mut found);
        found.extend(messages::check(source));
    }
    found.extend(imports::cycles(&sources));
    found.extend(links::check(&root)?);
    for page in ["ARCHITECTURE.md", "CONTRIBUTING.md", THREAT_MODEL] {
        let text = fs::read_to_string(root.join(page))?;
        let missing = text.split('`').filter(|path| path.starts_with("agent/") && !root.join(path).exists());
        found.extend(missing.map(|path| format!("{page} names {path}, which does not exist")));
    }
    // The threat model names the tests that prove its statements.
    for name in fs::read_to_string(root.join(THREAT_MODEL))?.split('`').skip(1).step_by(2) {
        // A kernel setting can have as many underscores as a test.
        let is_test = name.matches('_').count() > 2 && !name.starts_with("net.");
        let exists =
            |source: &Source| source.path.ends_with(name) || source.text.contains(&format!("fn {name}("));
        if (is_test || name.ends_with(".rs")) && !sources.iter().any(exists) {
            found.push(format!("{THREAT_MODEL} names {name}, which does not exist"));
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

fn forbidden_dependencies(root: &Path, architecture: &str) -> Result<Vec<String>, Box<dyn Error>> {
    let output = Command::new(env!("CARGO"))
        .args(["metadata", "--format-version=1", "--no-deps", "--offline"])
        .current_dir(root)
        .output()?;
    let metadata: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    let packages = metadata["packages"].as_array().ok_or("no packages")?;
    let mut found = Vec::new();
    let folder = |path: &serde_json::Value| {
        Some(path.as_str()?.trim_end_matches("/Cargo.toml").rsplit_once("/agent/")?.1.to_owned())
    };
    for package in packages {
        let name = &package["name"];
        let own = folder(&package["manifest_path"]);
        if let Some(own) = &own {
            found.extend(check_place(root, own, is_pure(name), architecture));
        }
        let allowed = PURE_CRATES.iter().find(|(pure, _)| name == pure).map(|(_, allowed)| allowed);
        let dependencies = package["dependencies"].as_array().into_iter().flatten();
        for dependency in dependencies.filter(|dependency| dependency["kind"].is_null()) {
            let used_name = dependency["name"].as_str().ok_or("a dependency has no name")?;
            let used = folder(&dependency["path"]).unwrap_or_else(|| used_name.to_owned());
            if allowed.is_some_and(|allowed| !allowed.contains(&used_name))
                || own.as_ref().is_some_and(|own| !layers::allows(own, &used))
            {
                found.push(format!("{name} must not depend on {used_name}"));
            }
        }
    }
    Ok(found)
}

fn is_pure(name: &serde_json::Value) -> bool {
    PURE_CRATES.iter().any(|(pure, _)| name == pure)
}

/// Checks that the crate in a folder below `agent` has a layer, a row in the tree, and clippy's rules if it is pure.
fn check_place(root: &Path, folder: &str, is_pure: bool, architecture: &str) -> Vec<String> {
    let last = folder.rsplit('/').next().unwrap_or(folder);
    let mut rows = architecture.lines().filter_map(|line| line.strip_prefix("  ")?.split_whitespace().next());
    let checks = [
        (layers::layer(folder).is_some(), "is in no layer of lint/tidy"),
        (rows.any(|row| row.trim_end_matches('/') == last), "is in no row of ARCHITECTURE.md"),
        (
            !is_pure || has_pure_rules(&root.join("agent").join(folder)),
            "needs a link to lint/pure-crates.toml",
        ),
    ];
    let failed = checks.into_iter().filter(|(holds, _)| !holds);
    failed.map(|(_, problem)| format!("agent/{folder} {problem}")).collect()
}

fn has_pure_rules(folder: &Path) -> bool {
    fs::read_link(folder.join("clippy.toml")).is_ok_and(|target| target.ends_with("lint/pure-crates.toml"))
}

fn check_source(root: &Path, Source { path, text }: &Source, found: &mut Vec<String>) {
    let is_in = |folder: &str| path.starts_with(&format!("{folder}/"));
    if is_in("agent") && !is_in("agent/io/store") && text.contains("bincode::") {
        found.push(format!("{path} must not use bincode: only proto parses messages"));
    }
    let is_pure = ["proto", "tests/sim", "tests/simnet"].into_iter().any(is_in)
        || Path::new(path).ancestors().any(|folder| has_pure_rules(&root.join(folder)));
    if is_pure && (text.contains("thread::sleep(") || text.contains("time::sleep(")) {
        found.push(format!("{path} must not sleep"));
    }
    if text.lines().any(|line| line.trim_start().starts_with("#[path")) {
        found.push(format!("{path} must not use #[path]: shared code belongs in a crate"));
    }
}

#[test]
fn the_repository_follows_the_rules() {
    assert_eq!(violations().unwrap(), Vec::<String>::new());
}
