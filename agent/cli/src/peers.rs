//! `weave token`, `connect` and `forget`: add peers to the mesh, and choose those to which the agent
//! connects.

use clap::Args;
use weave_proto::local::control::{Done, Request};
use weave_settings::values::{List, ListOf, parse_peer};
use weave_settings::{Target, advice};
use weave_status::render;

use super::client::AgentClient;
use super::error::CommandResult;
use super::terminal::{JsonArgs, Terminal};

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct TokenArgs {
    /// Addresses at which other nodes reach this one, as HOST or HOST:PORT [default: those of its routes]
    #[arg(value_name = "ADDRESS", value_parser = ListOf(parse_peer))]
    pub addresses: Vec<List<Target>>,

    #[command(flatten)]
    pub output: JsonArgs,
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct ConnectArgs {
    /// Forget all earlier targets first
    #[arg(long)]
    pub replace: bool,

    /// The peers, as HOST or HOST:PORT; an IPv6 address with a port needs brackets
    #[arg(value_name = "PEER", required_unless_present = "replace", value_parser = ListOf(parse_peer))]
    pub peers: Vec<List<Target>>,

    #[command(flatten)]
    pub output: JsonArgs,
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct ForgetArgs {
    /// The peers, as `weave status targets` lists them
    #[arg(value_name = "PEER", required = true, value_parser = ListOf(parse_peer))]
    pub peers: Vec<List<Target>>,

    #[command(flatten)]
    pub output: JsonArgs,
}

pub(super) const TOKEN: &str = "\
Print the command that adds a node to this mesh. All further nodes can use the same command, in any order. Each waits \
until it reaches a node of the mesh, and gets its addresses from there.

The token contains the settings on which all nodes must agree, such as encryption, and the mesh secret. \
Whoever has it can join: keep it like a password. It is valid until the secret is \
changed. A locked mesh has `weave invite` instead.";

pub(super) const TOKEN_EXAMPLES: &str = "\
Examples:
  weave token
  weave token 203.0.113.7        if other nodes reach this one by that address";

pub(super) const CONNECT: &str = "\
Connect to further peers. The agent keeps trying until `weave forget`, also after a restart with --resume. One peer is \
enough, because it reports the others.";

pub(super) const CONNECT_EXAMPLES: &str = "\
Examples:
  weave connect 10.0.0.7 node8.example:6783 '[fd00::9]:6783'
  weave connect --replace 10.0.0.7";

pub(super) const FORGET: &str = "\
Stop connecting to peers. Existing connections stay. The agent still connects to peers that others report, unless it was \
started with --no-discovery.";

pub(super) fn connect(agent: &AgentClient, args: &ConnectArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let done =
        agent.execute(&Request::Connect { peers: target_texts(&args.peers), replace: args.replace })?;
    print_done(&done, args.output, terminal)
}

pub(super) fn forget(agent: &AgentClient, args: &ForgetArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let done = agent.execute(&Request::Forget { peers: target_texts(&args.peers) })?;
    print_done(&done, args.output, terminal)
}

pub(super) fn token(agent: &AgentClient, args: &TokenArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let done = agent.execute(&Request::Token { addresses: target_texts(&args.addresses) })?;
    if !args.output.json {
        print_unit_note(terminal);
    }
    print_done(&done, args.output, terminal)
}

/// Says how a node with systemd uses the command that adds it.
pub(super) fn print_unit_note(terminal: &mut Terminal<'_>) {
    if terminal.is_interactive && advice::has_unit() {
        let file = advice::SETTINGS_FILE;
        terminal.print_notes([format!(
            "on a node with systemd, set WEAVE_TOKEN in {file} to the last word of this command, and run \
             `systemctl enable --now weave`"
        )]);
    }
}

pub(super) fn target_texts(targets: &[List<Target>]) -> Vec<String> {
    targets.iter().flatten().map(ToString::to_string).collect()
}

fn print_done(done: &Done, output: JsonArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let text = if output.json { serde_json::to_string(done)? } else { render::clean_lines(&done.message) };
    Ok(writeln!(terminal.out, "{text}")?)
}
