//! Links the release build with `rare.ld`, which separates rarely used functions from the others.
//!
//! The kernel maps 64 KiB or more around each function that runs. So an agent needs less memory if those functions are adjacent.

use std::env::var_os;
use std::path::PathBuf;
use std::process::Command;

fn main() {
    println!("cargo::rerun-if-changed=rare.ld");
    if var_os("PROFILE").is_none_or(|profile| profile != "release") {
        return;
    }
    if let Some(argument) = script_argument() {
        println!("cargo::rustc-link-arg-bins={argument}");
    } else {
        println!(
            "cargo::warning=the linker refuses rare.ld, so the agent will take more memory; GNU ld and LLD accept it"
        );
    }
}

/// Returns the linker's argument for the script. `None` if an empty program cannot be linked with it.
fn script_argument() -> Option<String> {
    // Cargo corrects paths in this folder when the checkout moves.
    let script = PathBuf::from(var_os("OUT_DIR")?).join("rare.ld");
    std::fs::write(&script, include_str!("rare.ld")).ok()?;
    let (argument, source) = (format!("-T{}", script.display()), script.with_file_name("empty.rs"));
    std::fs::write(&source, "fn main() {}").ok()?;
    let mut rustc = Command::new(var_os("RUSTC")?);
    rustc.arg(&source).arg("-o").arg(source.with_extension("")).arg("--target").arg(var_os("TARGET")?);
    rustc.args(var_os("CARGO_ENCODED_RUSTFLAGS")?.to_str()?.split_terminator('\x1f'));
    rustc.args(var_os("RUSTC_LINKER").map(|linker| format!("-Clinker={}", linker.display())));
    rustc.arg(format!("-Clink-arg={argument}")).status().ok()?.success().then_some(argument)
}
