//! `weave set`: shows and changes the shared settings of a locked mesh.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use serde_json::json;
use weave_os::text::trim;
use weave_proto::ipv6::IPV6_MIN_MTU;
use weave_proto::local::members::{AbsenceMark, MembersRequest};
use weave_proto::local::status::{MembershipStatus, Status};
use weave_settings::sources::Source;
use weave_settings::table::{
    ENCRYPT, FLOW_READERS, GATEWAYS, IPV6_PREFIX, MTU, NO_GATEWAY, OFTEN_OFF, Setting, Sharing, TABLE,
    TRUSTED_SUBNETS, Values,
};
use weave_settings::values::{did_you_mean, list_items};
use weave_settings::{Mtu, Networks};
use weave_status::absence::marks;
use weave_status::peers::{is_revoked, member_names, resolve_member};
use weave_status::render::Table;

use super::client::AgentClient;
use super::error::{CommandError, CommandResult};
use super::members::invite::{refuse_old_agents, require_known};
use super::members::{Goal, Outcome, admin_status, locked_status, report, wait_for_nodes};
use super::settings::consequences;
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
    key: &'static str,
    sharing: Sharing,
    /// `None` removes the key.
    value: Option<String>,
}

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
    let value = Some(trim(value)).filter(|value| !value.is_empty()).map(setting.normalise).transpose()?;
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
    let mut after = before.clone();
    let mut changes = BTreeMap::new();
    for Assignment { key, sharing, mut value } in args.assignments.iter().cloned() {
        if let Sharing::Members(words) = sharing
            && let Some(text) = value.as_mut().filter(|text| !words.contains(&text.as_str()))
        {
            *text = resolve_members(&status, key, text)?;
        }
        // An agent of 0.3.0 reports a key that it does not know.
        value.take_if(|text| [GATEWAYS, OFTEN_OFF].iter().any(|it| key == it.name && text == it.default));
        after.remove(key);
        after.extend(value.clone().map(|value| (key.to_owned(), value)));
        if changes.insert(key.to_owned(), value).is_some() {
            return Err(CommandError::usage(format!("give {key} only once")));
        }
    }
    if let Some(refusal) = refusal(&before, &after, status.node.ipv6_range.is_some()) {
        return Err(CommandError::usage(refusal));
    }
    if after.contains_key(OFTEN_OFF.name) && !before.contains_key(OFTEN_OFF.name) {
        refuse_old_agents(agent, &status)?;
    }
    terminal.print_notes(consequences(agent, &status, &after, Source::Mesh)?);
    agent.members(MembersRequest::Set { settings: changes })?;
    let mut changed = Vec::new();
    for setting in shared_settings().filter(|setting| after.get(setting.name) != before.get(setting.name)) {
        let key = setting.name;
        changed.push(json!({ "key": key, "old": before.get(key), "new": after.get(key) }));
        let [old, new] =
            [&before, &after].map(|values| shown_value(&status, values, setting).unwrap_or_default());
        // A closed pipe must not end the command with success before the nodes have answered.
        let _ = writeln!(terminal.out, "Set {key}={new}. Before: {key}={old}");
        terminal.print_notes(setting.after_change);
    }
    terminal.print_notes(lost_marks(&status, &after));
    let starts_encrypting = value_in(&before, &ENCRYPT) != "true" && value_in(&after, &ENCRYPT) == "true";
    if starts_encrypting && !after.contains_key(TRUSTED_SUBNETS.name) {
        terminal.print_notes(["nodes keep their own --trusted-subnets, unless you set trusted-subnets=off"]);
    }
    let rollout = wait_for_nodes(agent, &status, Goal::Applied, ROLLOUT_TIMEOUT, terminal)?;
    Ok(Outcome::new(before != after, Some(rollout)).with("changes", changed))
}

/// Returns a note for each member whose mark ends with these values. The old value may have only the ID of its invitation.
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

fn value_in<'a>(values: &'a Values, setting: &Setting) -> &'a str {
    values.get(setting.name).map_or(setting.default, String::as_str)
}

/// Returns why a mesh must not change to these values. `has_ipv6` counts if they have no `ipv6-prefix`.
fn refusal(before: &Values, after: &Values, has_ipv6: bool) -> Option<String> {
    let mtu: u32 = value_in(after, &MTU).parse().unwrap_or(0);
    let has_ipv6 = after.get(IPV6_PREFIX.name).map_or(has_ipv6, |prefix| prefix != IPV6_PREFIX.default);
    Some(if mtu > Mtu::MAX_JUMBO.into() {
        format!("mtu={mtu} is too large even for jumbo frames: set at most {}", Mtu::MAX_JUMBO)
    } else if has_ipv6 && (1..IPV6_MIN_MTU).contains(&mtu) {
        format!("mtu={mtu} is too small for IPv6: set at least {IPV6_MIN_MTU}, or ipv6-prefix=off")
    } else if let Err(refusal) = value_in(after, &TRUSTED_SUBNETS).parse::<Networks>() {
        refusal
    } else if value_in(after, &GATEWAYS) != GATEWAYS.default && value_in(after, &NO_GATEWAY) != "true" {
        "a mesh with gateways needs no-gateway=true: add `no-gateway=true` to open only the gateways, or `gateways=` to have none"
            .to_owned()
    } else if value_in(before, &ENCRYPT) == "true" && !after.contains_key(ENCRYPT.name) {
        // `encrypt=$UNSET` in a script must not switch encryption off.
        "encrypt= would end encryption on some nodes: if you want that, set encrypt=false first".to_owned()
    } else {
        return None;
    })
}

/// Replaces host names with the names of peers, because a new node chooses its own host name.
fn resolve_members(status: &Status, key: &str, text: &str) -> CommandResult<String> {
    let members = member_names(status);
    let mesh = status.membership.clone().unwrap_or_default();
    let resolve = |item| match resolve_member(status, item) {
        Ok(peer) if members.contains_key(&peer) => Ok(peer.to_string()),
        Ok(_) => Err(CommandError::usage(format!("{item} is no member"))),
        Err(_) if key == OFTEN_OFF.name && require_known(&mesh, item).is_ok() => Ok(item.to_owned()),
        Err(error) => Err(CommandError::usage(format!("{item} names no member, or several: {error}"))),
    };
    Ok(list_items(text).map(resolve).collect::<CommandResult<Vec<_>>>()?.join(","))
}

/// Returns a value with host names in place of peer names. The mark of a revoked node has no effect, and is left out.
fn shown_value(status: &Status, values: &Values, setting: &Setting) -> Option<String> {
    let members = member_names(status);
    let mut shown = Vec::new();
    for item in values.get(setting.name)?.split(',') {
        match item.parse().ok().filter(|_| !setting.has_option()) {
            Some(peer) if setting.name == OFTEN_OFF.name && is_revoked(status, peer) => {}
            Some(peer) => shown.push(members.get(&peer).map_or(item, String::as_str)),
            None => shown.push(item),
        }
    }
    (!shown.is_empty()).then(|| shown.join(","))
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
    Ok(write!(terminal.out, "{table}")?)
}
