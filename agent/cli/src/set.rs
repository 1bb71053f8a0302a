//! `weave set`: shows and changes the shared settings of a locked mesh.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use weave_base::text::trim;
use weave_proto::local::members::MembersRequest;
use weave_proto::local::status::{MemberStatus, MembershipStatus};
use weave_settings::shared::{self, OPTIONS, Values};
use weave_settings::values::{did_you_mean, list_items};
use weave_status::render::Table;

use super::client::AgentClient;
use super::error::{CommandError, CommandResult};
use super::members::{Goal, admin_status, locked_status, wait_for_nodes};
use super::terminal::{JsonArgs, Terminal};

pub(super) const LONG_ABOUT: &str = "\
Show or change the settings of a locked mesh. The keys encrypt, trusted-subnets, no-gateway, multicast, mtu, ipv6-prefix and \
dns-domain are options of `weave launch`. Their values replace the options of all nodes, and KEY= leaves one to each node again. \
flow-readers says who may read the logs of other nodes: admin, all, or NODE,….

Only the admin node can change settings. The agents restart themselves, and containers keep their connections. The command says \
which nodes have applied the change. The exit status is 1 if a node cannot, and 4 if a connected node is late. \
Absent nodes apply it when they return.";

pub(super) const EXAMPLES: &str = "\
Examples:
  weave set
  weave set multicast=true dns-domain=shop.internal
  weave set trusted-subnets=off mtu=";

const FLOW_READERS: &str = "flow-readers";
const IN_KUBERNETES: &str = "change the values of the Helm chart, or the variables of the DaemonSet";

/// How long the command waits for the nodes. The agents of a large mesh spread their restarts over ten seconds.
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(45);

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct SetArgs {
    /// The new values [default: show the settings]
    #[arg(value_name = "KEY=VALUE", value_parser = parse_assignment)]
    assignments: Vec<Assignment>,

    #[command(flatten)]
    output: JsonArgs,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Assignment {
    key: String,
    /// `None` removes the key.
    value: Option<String>,
}

fn keys() -> Vec<&'static str> {
    OPTIONS.into_iter().chain([FLOW_READERS]).collect()
}

fn parse_assignment(text: &str) -> Result<Assignment, String> {
    let (key, value) =
        text.split_once('=').ok_or("write KEY=VALUE without blanks, such as multicast=true")?;
    let key = trim(key).to_ascii_lowercase();
    if !keys().contains(&key.as_str()) {
        return Err(format!(
            "the settings of a mesh are {}{}",
            keys().join(", "),
            did_you_mean(&key, keys())
        ));
    }
    let value = match trim(value) {
        "" => None,
        value if key == FLOW_READERS => Some(value.to_ascii_lowercase()),
        value => Some(shared::normalise(&key, value)?),
    };
    Ok(Assignment { key, value })
}

pub(super) fn run(agent: &AgentClient, args: &SetArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    if args.assignments.is_empty() {
        let mesh = locked_status(agent, IN_KUBERNETES)?.membership.unwrap_or_default();
        return if args.output.json { terminal.print_json(&mesh.settings) } else { show(&mesh, terminal) };
    }
    let status = admin_status(agent, IN_KUBERNETES)?;
    let mesh = status.membership.clone().unwrap_or_default();
    let (mut changes, mut after) = (BTreeMap::new(), mesh.settings.clone());
    for Assignment { key, mut value } in args.assignments.iter().cloned() {
        if key == FLOW_READERS {
            value = value.map(|text| resolve_readers(&text, &mesh.members)).transpose()?;
        }
        after.remove(&key);
        after.extend(value.clone().map(|value| (key.clone(), value)));
        if changes.insert(key.clone(), value).is_some() {
            return Err(CommandError::usage(format!("give {key} only once")));
        }
    }
    if let Some(refusal) = shared::refusal(&after, status.node.ipv6_range.is_some()) {
        return Err(CommandError::usage(refusal));
    }
    // `encrypt=$UNSET` in a script must not switch encryption off.
    if mesh.settings.get("encrypt").is_some_and(|value| value == "true") && !after.contains_key("encrypt") {
        return Err(CommandError::usage(
            "encrypt= would end encryption on some nodes: if you want that, set encrypt=false first",
        ));
    }
    agent.members(MembersRequest::Set { settings: changes })?;
    let changed = OPTIONS.into_iter().filter(|&key| after.get(key) != mesh.settings.get(key));
    terminal.print_notes(changed.filter_map(|key| consequence(key, &after)));
    let rollout = wait_for_nodes(agent, &status, Goal::Applied, ROLLOUT_TIMEOUT, terminal)?;
    if args.output.json {
        terminal.print_json(&rollout)?;
        return rollout.result();
    }
    rollout.report(terminal)
}

/// Replaces host names with the names of peers, because a new node chooses its own host name.
fn resolve_readers(text: &str, members: &[MemberStatus]) -> CommandResult<String> {
    if matches!(text, "admin" | "all") {
        return Ok(text.to_owned());
    }
    let resolve = |item: &str| {
        let is_named = |it: &&MemberStatus| {
            it.name.to_string() == item || it.nickname.as_str().eq_ignore_ascii_case(item)
        };
        match Vec::from_iter(members.iter().filter(is_named))[..] {
            [member] => Ok(member.name.to_string()),
            [] => Err(format!(
                "{item} is no member{}",
                did_you_mean(item, members.iter().map(|it| it.nickname.as_str()))
            )),
            ref several => {
                let names = Vec::from_iter(several.iter().map(|it| it.name.to_string())).join(", ");
                Err(format!("several members are called {item}: use one of their peer names ({names})"))
            }
        }
    };
    let names: Result<Vec<_>, _> = list_items(text).map(resolve).collect();
    Ok(names.map_err(CommandError::usage)?.join(","))
}

/// Returns what the operator may not expect of a changed setting.
fn consequence(key: &str, after: &Values) -> Option<String> {
    let Some(value) = after.get(key) else {
        return Some(format!("each node now takes {key} from its own options or its token"));
    };
    let text = match (key, value.as_str()) {
        ("encrypt", "false") => {
            "packets of containers now travel unencrypted, and a revoked node in a member's network can forge them"
        }
        ("encrypt", _) if !after.contains_key("trusted-subnets") => {
            "nodes keep their own --trusted-subnets, unless you set trusted-subnets=off"
        }
        ("trusted-subnets", subnets) if subnets != "off" => {
            "packets between the nodes in these subnets now travel unencrypted: `weave nodes` shows the paths"
        }
        ("no-gateway", "false") => "hosts in the network of any node can now reach all containers",
        ("multicast", "true") => {
            "restart the running containers that use multicast and have a second network, so that they get its routes"
        }
        ("mtu", _) => {
            "running containers keep their MTU until they restart. Run `weave check`: if the network cannot carry this MTU, `weave set mtu=` undoes it"
        }
        ("ipv6-prefix", _) => {
            "running containers have no working IPv6 address now: create those that need one again, and Docker's network too"
        }
        ("dns-domain", _) => {
            "containers resolve no outside name in this domain. Running ones keep their search domain until they are created again"
        }
        _ => return None,
    };
    Some(text.to_owned())
}

fn show(mesh: &MembershipStatus, terminal: &mut Terminal<'_>) -> CommandResult {
    let host_name = |name: &str| {
        let member = mesh.members.iter().find(|it| it.name.to_string() == name);
        member.map_or_else(|| name.to_owned(), |it| it.nickname.to_string())
    };
    let mut table = Table::default();
    table.row(["KEY", "VALUE"].map(str::to_owned));
    for key in OPTIONS {
        table.row(
            [key, mesh.settings.get(key).map_or("(each node's own)", String::as_str)].map(str::to_owned),
        );
    }
    let readers = mesh.settings.get(FLOW_READERS).map_or("admin", String::as_str);
    table.row([FLOW_READERS.to_owned(), Vec::from_iter(list_items(readers).map(host_name)).join(",")]);
    Ok(write!(terminal.out, "{table}")?)
}
