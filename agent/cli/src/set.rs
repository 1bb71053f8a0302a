//! `weave set`: shows and changes the shared settings of a locked mesh.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use weave_os::text::trim;
use weave_proto::local::members::{AbsenceMark, MembersRequest};
use weave_proto::local::status::{MembershipStatus, Status};
use weave_settings::shared::{self, SharedSettings};
use weave_settings::sources::Source;
use weave_settings::table::{
    FLOW_READERS, GATEWAYS, OFTEN_OFF, Setting, Sharing, TABLE, TRUSTED_SUBNETS, Values,
};
use weave_settings::values::{did_you_mean, list_items};
use weave_status::absence::marks;
use weave_status::peers::{is_revoked, member_names, resolve_member};
use weave_status::render::Table;

use super::client::AgentClient;
use super::error::{CommandError, CommandResult};
use super::members::invite::require_known;
use super::members::{
    Change, Details, Goal, Outcome, admin_status, consequences, locked_status, refuse_old_agents, report,
    wait_for_nodes,
};
use super::terminal::{JsonArgs, Terminal};

pub(super) const LONG_ABOUT: &str = "\
Show or change the settings of a locked mesh. Without arguments, the command lists the keys. Most are options of \
`weave launch`. Their values replace the options of all nodes, and KEY= leaves one to each node again. gateways names the nodes \
that are open to their networks despite no-gateway=true. flow-readers says who may read the logs and settings of other nodes: admin, all, or NODE,…. \
often-off names the nodes and invitations whose absence is no problem.

Only the admin node can change settings. The agents restart themselves, and containers keep their connections. The command says \
which nodes have applied the change. The exit status is 1 if a node cannot, and 4 if a connected node is late. \
Absent nodes apply it when they return.";

pub(super) const EXAMPLES: &str = "\
Examples:
  weave set
  weave set multicast=true dns-domain=shop.internal
  weave set gateways=node2
  weave set trusted-subnets=off mtu=";

const IN_KUBERNETES: &str = "change the values of the Helm chart, or the variables of the DaemonSet";

/// How long the command waits for the nodes. The agents of a large mesh spread their restarts over ten
/// seconds.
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
    key: &'static str,
    sharing: Sharing,
    /// `None` removes the key.
    value: Option<String>,
}

/// New values by their keys. `None` removes the key.
type Changes = BTreeMap<String, Option<String>>;

fn shared_settings() -> impl Iterator<Item = &'static Setting> {
    TABLE.iter().filter(|setting| setting.is_shared())
}

fn parse_assignment(text: &str) -> Result<Assignment, String> {
    let (key, value) =
        text.split_once('=').ok_or("write KEY=VALUE without blanks, such as multicast=true")?;
    let key = trim(key).to_ascii_lowercase();
    let Some(setting) = shared_settings().find(|setting| setting.name == key) else {
        let keys = Vec::from_iter(shared_settings().map(|setting| setting.name));
        return Err(format!(
            "the settings of a mesh are {}, and `weave settings` shows those of a node{}",
            keys.join(", "),
            did_you_mean(&key, keys.clone())
        ));
    };

    let value = match trim(value) {
        "" => None,
        text => Some((setting.normalise)(text).map_err(|error| error.to_string())?),
    };
    Ok(Assignment { key: setting.name, sharing: setting.sharing, value })
}

pub(super) fn run(agent: &AgentClient, args: &SetArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    if args.assignments.is_empty() {
        return show(&locked_status(agent, IN_KUBERNETES)?, &args.output, terminal);
    }
    report(args.output, terminal, |terminal| change(agent, args, terminal))
}

fn change(agent: &AgentClient, args: &SetArgs, terminal: &mut Terminal<'_>) -> CommandResult<Outcome> {
    let status = admin_status(agent, IN_KUBERNETES, terminal)?;
    let before = status.membership.clone().unwrap_or_default().settings.clone();
    let changes = resolve_assignments(&status, &args.assignments)?;
    let after = with_changes(&before, &changes);

    // An agent of 0.4.0 does not check the change.
    shared::check_combination(&before, &after, status.node.ipv6_range.is_some())
        .map_err(|error| CommandError::usage(error.to_string()))?;
    if after.contains_key(OFTEN_OFF.name) && !before.contains_key(OFTEN_OFF.name) {
        refuse_old_agents(agent, &status)?;
    }
    terminal.print_notes(consequences(agent, &status, &after, Source::Mesh)?);

    agent.members(MembersRequest::Set { settings: changes })?;

    let mut changed = Vec::new();
    for setting in shared_settings() {
        let key = setting.name;
        if after.get(key) == before.get(key) {
            continue;
        }
        changed.push(Change { key, old: before.get(key).cloned(), new: after.get(key).cloned() });

        let old = shown_value(&status, &before, setting).unwrap_or_default();
        let new = shown_value(&status, &after, setting).unwrap_or_default();
        // A closed pipe must not end the command with success before the nodes have answered.
        let _ = writeln!(terminal.out, "Set {key}={new}. Before: {key}={old}");
        terminal.print_notes(setting.after_change);
    }

    terminal.print_notes(lost_marks(&status, &after));
    let starts_encrypting =
        !SharedSettings::parse(&before).encrypts() && SharedSettings::parse(&after).encrypts();
    if starts_encrypting && !after.contains_key(TRUSTED_SUBNETS.name) {
        terminal.print_notes(["nodes keep their own --trusted-subnets, unless you set trusted-subnets=off"]);
    }

    let rollout = wait_for_nodes(agent, &status, Goal::Applied, ROLLOUT_TIMEOUT, terminal)?;
    Ok(Outcome::changed_if(before != after)
        .with_rollout(rollout)
        .with_details(Details::Changes { changes: changed }))
}

/// Returns the changes as the member list stores them.
fn resolve_assignments(status: &Status, assignments: &[Assignment]) -> CommandResult<Changes> {
    let mut changes = Changes::new();
    for assignment in assignments {
        let key = assignment.key;
        if changes.insert(key.to_owned(), stored_value(status, assignment)?).is_some() {
            return Err(CommandError::usage(format!("give {key} only once")));
        }
    }
    Ok(changes)
}

/// Returns the value for the member list. `None` removes the key.
fn stored_value(status: &Status, assignment: &Assignment) -> CommandResult<Option<String>> {
    let Some(text) = &assignment.value else { return Ok(None) };
    let key = assignment.key;
    if let Sharing::Members(words) = assignment.sharing
        && !words.contains(&text.as_str())
    {
        return resolve_members(status, key, text).map(Some);
    }

    // An agent of 0.3.0 reports a key that it does not know. So these keys are removed if they have their
    // default.
    for setting in [GATEWAYS, OFTEN_OFF] {
        if key == setting.name && text == setting.default {
            return Ok(None);
        }
    }
    Ok(Some(text.clone()))
}

fn with_changes(before: &Values, changes: &Changes) -> Values {
    let mut after = before.clone();
    for (key, value) in changes {
        match value {
            Some(value) => after.insert(key.clone(), value.clone()),
            None => after.remove(key),
        };
    }
    after
}

/// Returns a note for each member whose mark ends with these values. The old value may have only the ID of
/// its invitation.
fn lost_marks(status: &Status, after: &Values) -> Vec<String> {
    let mesh = status.membership.as_deref().cloned().unwrap_or_default();
    let old = marks(&mesh);
    let new = marks(&MembershipStatus { settings: after.clone(), ..mesh });
    let mut notes = Vec::new();
    for (peer, name) in member_names(status) {
        match old.get(&peer).filter(|mark| new.get(&peer) != Some(mark)) {
            Some(AbsenceMark::OftenOff) => notes.push(format!("{name} no longer counts as often off")),
            Some(AbsenceMark::Temporary(_)) => {
                notes.push(format!("{name} is no longer revoked after an absence"))
            }
            None => {}
        }
    }
    notes
}

/// Replaces host names with the names of peers, because a new node chooses its own host name.
fn resolve_members(status: &Status, key: &str, text: &str) -> CommandResult<String> {
    let members = member_names(status);
    let mesh = status.membership.clone().unwrap_or_default();

    let mut resolved = Vec::new();
    for item in list_items(text) {
        match resolve_member(status, item) {
            Ok(peer) if members.contains_key(&peer) => resolved.push(peer.to_string()),
            Ok(_) => return Err(CommandError::usage(format!("{item} is no member"))),
            // `often-off` also takes the ID of an invitation.
            Err(_) if key == OFTEN_OFF.name && require_known(&mesh, item).is_ok() => {
                resolved.push(item.to_owned())
            }
            Err(error) => {
                return Err(CommandError::usage(format!("{item} names no member, or several: {error}")));
            }
        }
    }
    Ok(resolved.join(","))
}

/// Returns a value with host names in place of peer names. The mark of a revoked node has no effect, and is
/// left out.
fn shown_value(status: &Status, values: &Values, setting: &Setting) -> Option<String> {
    let value = values.get(setting.name)?;
    if setting.has_option() {
        return Some(value.clone());
    }

    let members = member_names(status);
    let mut shown = Vec::new();
    for item in value.split(',') {
        match item.parse().ok() {
            Some(peer) if setting.name == OFTEN_OFF.name && is_revoked(status, peer) => {}
            Some(peer) => shown.push(members.get(&peer).map_or(item, String::as_str)),
            None => shown.push(item),
        }
    }
    if shown.is_empty() { None } else { Some(shown.join(",")) }
}

fn show(status: &Status, output: &JsonArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let mut values = status.membership.clone().unwrap_or_default().settings.clone();
    values.entry(FLOW_READERS.name.to_owned()).or_insert_with(|| FLOW_READERS.default.to_owned());
    if output.json {
        return terminal.print_json(&values);
    }

    let mut table = Table::default();
    table.row(["KEY", "VALUE"].map(str::to_owned));
    for setting in shared_settings() {
        let unset = if setting.has_option() { "(each node's own)" } else { setting.default };
        let value = shown_value(status, &values, setting).unwrap_or_else(|| unset.to_owned());
        table.row([setting.name.to_owned(), value]);
    }
    terminal.print_table(&table)
}
