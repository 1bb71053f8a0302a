//! Helps operators who type a command of another tool.

use clap::error::{ContextKind, ContextValue};

/// Returns weave's counterpart of an unknown command that Tailscale or Docker has.
pub(super) fn counterpart(error: &clap::Error) -> Option<&'static str> {
    let Some(ContextValue::String(command)) = error.get(ContextKind::InvalidSubcommand) else { return None };
    match command.as_str() {
        "up" => Some("`weave launch` runs the agent. With the package, run `systemctl enable --now weave`"),
        "join" => {
            Some("run `weave invite` on the admin node, and here the `weave launch --token …` that it prints")
        }
        "ls" => Some(
            "`weave nodes` lists the nodes, `weave ps --all` the containers, and `weave policy show` the policies",
        ),
        "ping" => Some(
            "`weave check` tests the paths between all nodes, and `weave trace FROM TO` follows one packet",
        ),
        "ip" => Some("`weave nodes` shows the addresses of nodes, and `weave ps` those of containers"),
        _ => None,
    }
}
