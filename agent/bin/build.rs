//! Links the release build with `rare.ld`, which separates rarely used functions from the others.
//!
//! The kernel maps 64 KiB or more around each function that runs. So an agent needs less memory if those functions are adjacent.

use std::env::var_os;
use std::path::PathBuf;
use std::process::Command;

const SCRIPT: &str = concat!("-T", env!("CARGO_MANIFEST_DIR"), "/rare.ld");

fn main() {
    println!("cargo::rerun-if-changed=rare.ld");
    if var_os("PROFILE").is_none_or(|profile| profile != "release") {
        return;
    }
    if can_link_with_script() == Some(true) {
        println!("cargo::rustc-link-arg-bins={SCRIPT}");
    } else {
        println!(
            "cargo::warning=the linker refuses rare.ld, so the agent will take more memory; GNU ld and LLD accept it"
        );
    }
}

/// Links an empty program with cargo's settings. Returns `None` if the compiler cannot be run.
fn can_link_with_script() -> Option<bool> {
    let source = PathBuf::from(var_os("OUT_DIR")?).join("empty.rs");
    std::fs::write(&source, "fn main() {}").ok()?;
    let mut rustc = Command::new(var_os("RUSTC")?);
    rustc.arg(&source).arg("-o").arg(source.with_extension("")).arg("--target").arg(var_os("TARGET")?);
    rustc.args(var_os("CARGO_ENCODED_RUSTFLAGS")?.to_str()?.split_terminator('\x1f'));
    rustc.args(var_os("RUSTC_LINKER").map(|linker| format!("-Clinker={}", linker.display())));
    Some(rustc.arg(format!("-Clink-arg={SCRIPT}")).status().ok()?.success())
}
