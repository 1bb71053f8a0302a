//! `weave set`: shows and changes the shared settings of a locked mesh.

mod assignment;

use clap::Args;
use weave_proto::local::configuration::{Edit, Transition};
use weave_proto::local::status::Status;
use weave_proto::routes;
use weave_settings::table::DefaultRule;
use weave_status::render::Table;

use self::assignment::{Assignment, parse_assignment, resolve_assignments};
use super::change_args::ChangeArgs;
use super::client::AgentClient;
use super::configuration::{Mesh, Scope, shared_settings, shown_value, with_host_names};
use super::error::CommandResult;
use super::members::{Outcome, admin_status, locked_status, report};
use super::terminal::{JsonArgs, Terminal};

pub(super) const LONG_ABOUT: &str = "\
Show or change the settings of a locked mesh. Without arguments, the command lists the keys. Most are options of \
`weave launch`. Their values replace the options of all nodes, and KEY= leaves one to each node again. gateways names the nodes \
that are open to their networks despite no-gateway=true. flow-readers says who may read the logs and settings of other nodes: admin, all, or NODE,…. \
often-off names the nodes and invitations whose absence is no problem.

Only the admin node can change settings. The agents restart themselves, and containers keep their connections. The command says \
which nodes have applied the change. The exit status is 1 if a node cannot, and 4 if a connected node is late. \
Absent nodes apply it when they return. A dry run exits with 7 if something would change.";

pub(super) const EXAMPLES: &str = "\
Examples:
  weave set
  weave set multicast=true dns-domain=shop.internal
  weave set gateways=node2
  weave set trusted-subnets=off mtu=";

const IN_KUBERNETES: &str = "change the values of the Helm chart, or the variables of the DaemonSet";

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct SetArgs {
    /// The new values [default: show the settings]
    #[arg(value_name = "KEY=VALUE", value_parser = parse_assignment)]
    assignments: Vec<Assignment>,

    #[command(flatten)]
    change: ChangeArgs,
}

pub(super) fn run(agent: &AgentClient, args: &SetArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    if args.assignments.is_empty() {
        return show(&locked_status(agent, IN_KUBERNETES)?, &args.change.output, terminal);
    }
    report(args.change.output, terminal, |terminal| change(agent, args, terminal))
}

fn change(agent: &AgentClient, args: &SetArgs, terminal: &mut Terminal<'_>) -> CommandResult<Outcome> {
    let mesh = Mesh::read(agent, admin_status(agent, IN_KUBERNETES, terminal)?)?;
    let edit = Edit { settings: resolve_assignments(&mesh.status, &args.assignments)?, ..mesh.edit() };
    let submitted = mesh.submit(edit, &args.change, Scope::Values, terminal)?;

    let Transition { before, after } = &submitted.transition;
    for setting in shared_settings().filter(|_| !args.change.dry_run) {
        let key = setting.name;
        if before.settings.get(key) != after.settings.get(key) {
            let [old, new] = [before, after]
                .map(|side| with_host_names(&mesh.status, &side.settings, setting).unwrap_or_default());
            terminal.print_interim(&format!("Set {key}={new}. Before: {key}={old}"));
        }
    }
    submitted.finish(terminal)
}

fn show(status: &Status, output: &JsonArgs, terminal: &mut Terminal<'_>) -> CommandResult {
    let mut values = status.membership.as_ref().map(|mesh| mesh.settings.clone()).unwrap_or_default();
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
        table.row([setting.name.to_owned(), shown_value(status, &values, setting)]);
    }
    terminal.print_table(&table)
}
