//! `weave ps`: lists the containers of this node and their addresses.

use clap::Args;
use weave_settings::values::list_items;
use weave_status::render;

use super::client::AgentClient;
use super::error::CommandResult;
use super::resolver::Resolver;
use super::terminal::{JsonArgs, Terminal};

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct PsArgs {
    /// Show only these: a container, pod or workload by name, ID or address, or a network namespace
    #[arg(value_name = "CONTAINER")]
    pub containers: Vec<String>,

    /// List the containers of all nodes, with their namespaces and whether policies isolate them
    #[arg(long, short = 'A', conflicts_with = "containers")]
    pub all: bool,

    #[command(flatten)]
    pub output: JsonArgs,
}

pub(super) const LONG_ABOUT: &str = "\
List the containers of this node that have an address. A pipe gets the format of Weave Net: ID, MAC address, IP \
addresses and name, without a header. A terminal, --json and --all also show the networks. The last column has the ports that the agent publishes for a container, which \
`docker ps` does not show. The rows `weave:expose` are the node's addresses on the bridge.

With --all, the command names the nodes that do not answer, and then exits with 4. In a locked mesh, run it on the admin node.";

pub(super) fn run(agent: &AgentClient, args: &PsArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let status = agent.status()?;
    if args.all {
        return super::fleet::run(agent, &status, args.output, terminal);
    }

    let mut ids = Vec::new();
    let resolver = Resolver::new(agent, &status);
    for word in &args.containers {
        for name in names_in(&resolver, word)? {
            let found = resolver.local_ids(name)?;
            if found.is_empty() {
                let message = format!(
                    "no container {name:?} has an address on this node: `weave ps` lists those that have"
                );
                return Err(resolver.not_local_error(message, name));
            }
            ids.extend(found);
        }
    }

    if args.output.json {
        terminal.print_json(&render::allocations(&status, &ids))
    } else if terminal.is_interactive {
        terminal.print_table(&render::ps_table(&status, &ids))
    } else {
        Ok(terminal.out.write_all(render::ps(&status, &ids).as_bytes())?)
    }
}

/// Splits an argument at commas and blanks, unless it names a container as a whole. The path of a network
/// namespace can have blanks, and the name that `weave ps` prints can have commas.
fn names_in<'a>(resolver: &Resolver<'_>, argument: &'a str) -> CommandResult<Vec<&'a str>> {
    let has_separators = list_items(argument).any(|item| item != argument);
    if has_separators && resolver.local_ids(argument)?.is_empty() {
        return Ok(list_items(argument).collect());
    }
    Ok(vec![argument])
}
