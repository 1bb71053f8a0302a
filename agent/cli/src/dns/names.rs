//! `weave dns-add` and `weave dns-remove`: change the DNS names of containers and of other hosts.

use std::net::IpAddr;
use std::path::Path;

use clap::{ArgAction, Args};
use weave_os::text::trim;
use weave_proto::local::directory::{DnsRequest, DnsStatus, NameSelection, NameStatus};
use weave_status::peers::host_names;

use crate::attach::{AttachedContainer, find_attached};
use crate::client::AgentClient;
use crate::error::{CommandError, CommandResult};
use crate::terminal::Terminal;

/// `weave dns-add` and `weave dns-remove`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[command(disable_help_flag = true)]
pub(crate) struct NameArgs {
    /// IP addresses, and then a container as for `weave attach`. Without an address, those of the container
    /// count
    #[arg(value_name = "ADDRESS|CONTAINER", required = true)]
    pub words: Vec<String>,

    /// The name, such as db or db.weave.local
    #[arg(short = 'h', long, value_name = "NAME")]
    pub name: Option<String>,

    // As in Weave Net, `-h` is the name. So this option replaces clap's own, and has only the long form.
    /// Print help
    #[arg(long, action = ArgAction::Help)]
    help: Option<bool>,
}

pub(crate) const ADD: &str = "\
Add a name that containers on all nodes can look up. A container's names end with the container. A name without a container \
stays until `weave dns-remove`, also after a reboot. A name can have several addresses, on any nodes.";

pub(crate) const ADD_EXAMPLES: &str = "\
Examples:
  weave dns-add web -h shop.weave.local       a further name of the container web
  weave dns-add 192.0.2.7 -h printer          a name for another host";

pub(crate) const REMOVE: &str = "\
Remove names on the node that has them. Without --name, all names of the container are removed. Addresses without a container \
lose only the names that `weave dns-add` gave them.";

pub(crate) fn add(agent: &AgentClient, args: &NameArgs, run_dir: &Path) -> CommandResult {
    let NamedObjects { selections, container_names } = named_objects(agent, args, run_dir)?;
    for mut selection in selections {
        if selection.names.is_empty() {
            // Leave out the container's host name, which ends with a dot: it may be in another domain.
            selection.names.extend(container_names.iter().filter(|name| !name.ends_with('.')).cloned());
        }
        if selection.names.is_empty() {
            return Err(CommandError::usage("add the name: -h NAME"));
        }
        agent.dns(DnsRequest::Add(selection))?;
    }
    Ok(())
}

pub(crate) fn remove(
    agent: &AgentClient,
    args: &NameArgs,
    run_dir: &Path,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let selections = named_objects(agent, args, run_dir)?.selections;
    let mut has_removed = false;
    for selection in &selections {
        let response = agent.dns(DnsRequest::Remove(selection.clone()))?;
        has_removed |= !response.unchanged;
    }
    if has_removed {
        return Ok(());
    }

    ensure_absent(agent, &selections)?;
    // The name is absent, as the operator wants. Weave Net and all releases exit with 0 here, and scripts
    // rely on that.
    terminal.print_notes(["nothing was removed, because there is no such name"]);
    Ok(())
}

/// Returns an error if one of the given addresses still has a selected name. That name belongs to another node
/// or to a container, and the error says how to remove it.
fn ensure_absent(agent: &AgentClient, selections: &[NameSelection]) -> CommandResult {
    let DnsStatus { domain, names, .. } = agent.dns(DnsRequest::List)?;
    // An agent whose DNS is off has no domain, and no names.
    let Some(domain) = domain else { return Ok(()) };
    let is_selected =
        |listed: &&NameStatus| selections.iter().any(|selection| selects(selection, listed, &domain));
    let Some(kept) = names.iter().find(is_selected) else { return Ok(()) };

    let node = host_names(&agent.status()?).remove(&kept.peer).unwrap_or_else(|| kept.peer.to_string());
    let with_container = match &kept.container {
        Some(id) => format!(", with the container {id} as the last word"),
        None => String::new(),
    };
    Err(CommandError::failed(format!(
        "nothing was removed: for the name {}, run the command on {node}{with_container}",
        kept.name
    )))
}

/// Returns whether `listed` has one of the selection's addresses and, if the selection has names, one of these.
fn selects(selection: &NameSelection, listed: &NameStatus, domain: &str) -> bool {
    let absolute = format!("{}.{domain}.", listed.name);
    let is_named = selection
        .names
        .iter()
        .any(|name| name.eq_ignore_ascii_case(&listed.name) || name.eq_ignore_ascii_case(&absolute));
    selection.addresses.contains(&listed.address) && (selection.names.is_empty() || is_named)
}

/// The addresses, the container and the DNS name of a command line, in the form of requests to the agent.
struct NamedObjects {
    /// One selection per interface of the container, or a single one without a container.
    selections: Vec<NameSelection>,
    /// The names that the container has from its runtime.
    container_names: Vec<String>,
}

fn named_objects(agent: &AgentClient, args: &NameArgs, run_dir: &Path) -> CommandResult<NamedObjects> {
    let addresses: Vec<IpAddr> = args.words.iter().map_while(|word| parse_address(word)).collect();
    let other_words = &args.words[addresses.len()..];

    let names = args.name.iter().map(|name| absolute_if_dotted(trim(name))).collect();
    let selection = NameSelection { attachment: None, names, addresses };
    match other_words {
        [] => Ok(NamedObjects { selections: vec![selection], container_names: Vec::new() }),
        [container] => {
            let AttachedContainer { interfaces, names } = find_attached(agent, container, run_dir)?;
            let for_interface = |key| NameSelection { attachment: Some(key), ..selection.clone() };
            Ok(NamedObjects {
                selections: interfaces.into_iter().map(for_interface).collect(),
                container_names: names,
            })
        }
        [word, ..] => Err(CommandError::usage(format!(
            "{word:?} is not an IP address, and only the last word can be a container"
        ))),
    }
}

/// Parses `ADDRESS[/PREFIX]`, and ignores the prefix length. `None` for another word, which may be a container.
fn parse_address(word: &str) -> Option<IpAddr> {
    let word = trim(word);
    let address = word.split_once('/').map_or(word, |(address, _prefix)| address);
    address.parse().ok()
}

/// Makes a name with dots absolute, by a final dot. The agent then refuses it if it is in another domain.
fn absolute_if_dotted(name: &str) -> String {
    if name.contains('.') { format!("{}.", name.trim_end_matches('.')) } else { name.to_owned() }
}
