//! `weave set`: shows and changes the shared settings of a locked mesh.

mod assignment;

use std::time::Duration;

use clap::Args;
use weave_proto::local::members::{AbsenceMark, MembersRequest};
use weave_proto::local::status::{MembershipStatus, Status};
use weave_proto::routes;
use weave_settings::shared;
use weave_settings::sources::Source;
use weave_settings::table::{DefaultRule, Setting, TABLE, Values};
use weave_status::absence::marks;
use weave_status::peers::{is_revoked, member_names};
use weave_status::render::Table;

use self::assignment::{Assignment, Changes, parse_assignment, resolve_assignments};
use super::client::AgentClient;
use super::error::{CommandError, CommandResult};
use super::members::{
    Change, Details, Goal, Outcome, admin_status, consequences, locked_status, report, wait_for_nodes,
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

fn shared_settings() -> impl Iterator<Item = &'static Setting> {
    TABLE.iter().filter(|setting| setting.is_shared())
}

pub(super) fn run(agent: &AgentClient, args: &SetArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    if args.assignments.is_empty() {
        return show(&locked_status(agent, IN_KUBERNETES)?, &args.output, terminal);
    }
    report(args.output, terminal, |terminal| change(agent, args, terminal))
}

fn change(agent: &AgentClient, args: &SetArgs, terminal: &mut Terminal<'_>) -> CommandResult<Outcome> {
    let status = admin_status(agent, IN_KUBERNETES, terminal)?;
    let changes = resolve_assignments(&status, &args.assignments)?;
    let transition = Transition::new(&status, &changes);
    transition.check()?;
    terminal.print_notes(consequences(agent, &status, &transition.after, Source::Mesh)?);

    agent.members(MembersRequest::Set { settings: changes })?;
    transition.print(terminal);

    let rollout = wait_for_nodes(agent, &status, Goal::Applied, ROLLOUT_TIMEOUT, terminal)?;
    Ok(transition.outcome().with_rollout(rollout))
}

/// The values of the mesh before and after a change.
struct Transition<'a> {
    /// The status before the change.
    status: &'a Status,
    before: Values,
    after: Values,
}

impl<'a> Transition<'a> {
    fn new(status: &'a Status, changes: &Changes) -> Self {
        let before = mesh_values(status);
        let mut after = before.clone();
        for (key, value) in changes {
            match value {
                Some(value) => after.insert(key.clone(), value.clone()),
                None => after.remove(key),
            };
        }
        Self { status, before, after }
    }

    fn changed_settings(&self) -> impl Iterator<Item = &'static Setting> {
        shared_settings().filter(|setting| self.before.get(setting.name) != self.after.get(setting.name))
    }

    /// Refuses values that contradict each other, as a mistake in the command line.
    fn check(&self) -> CommandResult {
        shared::check_combination(&self.before, &self.after, self.status.node.ipv6_range.is_some())
            .map_err(|error| CommandError::usage(error.to_string()))
    }

    /// Prints each changed value, and the effects that the operator may not expect.
    fn print(&self, terminal: &mut Terminal<'_>) {
        for setting in self.changed_settings() {
            let key = setting.name;
            let old = shown_value(self.status, &self.before, setting).unwrap_or_default();
            let new = shown_value(self.status, &self.after, setting).unwrap_or_default();
            terminal.print_interim(&format!("Set {key}={new}. Before: {key}={old}"));
            terminal.print_notes(setting.after_change);
        }
        terminal.print_notes(lost_marks(self.status, &self.after));
        terminal.print_notes(shared::encryption_note(&self.before, &self.after));
    }

    fn outcome(&self) -> Outcome {
        let mut changes = Vec::new();
        for setting in self.changed_settings() {
            let key = setting.name;
            changes.push(Change {
                key,
                old: self.before.get(key).cloned(),
                new: self.after.get(key).cloned(),
            });
        }
        Outcome::changed_if(self.before != self.after).with_details(Details::Changes { changes })
    }
}

fn mesh_values(status: &Status) -> Values {
    status.membership.as_ref().map(|mesh| mesh.settings.clone()).unwrap_or_default()
}

/// Returns a note for each member that loses its [`AbsenceMark`] with these values. The printed change does
/// not always show that, because a value can name an invitation in place of its members.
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

/// Returns a value with host names in place of peer names. The mark of a revoked node has no effect, and is
/// left out.
fn shown_value(status: &Status, values: &Values, setting: &Setting) -> Option<String> {
    let value = values.get(setting.name)?;
    // The options of `weave launch` name no members.
    if setting.has_option() {
        return Some(value.clone());
    }

    let members = member_names(status);
    let mut shown = Vec::new();
    for item in value.split(',') {
        match item.parse().ok() {
            Some(peer) if setting.marks_members && is_revoked(status, peer) => {}
            Some(peer) => shown.push(members.get(&peer).map_or(item, String::as_str)),
            None => shown.push(item),
        }
    }
    if shown.is_empty() { None } else { Some(shown.join(",")) }
}

fn show(status: &Status, output: &JsonArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let mut values = mesh_values(status);
    values.remove(routes::SETTING);
    for setting in shared_settings().filter(|setting| setting.default_rule == DefaultRule::AlwaysShown) {
        values.entry(setting.name.to_owned()).or_insert_with(|| setting.default.to_owned());
    }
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
