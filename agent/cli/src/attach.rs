//! `weave attach` and `weave detach`: connect containers that no container runtime connects by itself.
//!
//! The command opens the container's network namespace, and sends the agent the same requests as the CNI
//! plugin. The new interface is [`ATTACHED_INTERFACE`]. The container keeps its other interfaces and its
//! default route. Each further address has its own interface, because the anti-spoofing filter accepts
//! one address per port of the bridge.

mod attachments;

use std::path::Path;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use weave_cni_server::ATTACHED_INTERFACE;
use weave_proto::labels::parse_label;
use weave_proto::local::cni::AttachmentKey;
use weave_proto::local::status::AllocationStatus;

use self::attachments::{Attachments, key_of, select};
use super::address::{self, AddressArg, AddressChoice};
use super::client::AgentClient;
use super::error::{CommandError, CommandResult};
use super::policy_references::policies_at;
use super::resolver::Resolver;
use super::terminal::{JsonArgs, Terminal};

/// `weave attach` and `weave detach`.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[command(allow_missing_positional = true)]
pub(super) struct ContainerArgs {
    /// Addresses of the container, such as 10.47.250.9. By default, `attach` lets the agent choose one, and
    /// `detach` removes all
    #[arg(value_name = "ADDRESS")]
    pub addresses: Vec<AddressArg>,

    /// The container: a name of `ip netns`, the path of a network namespace, a process ID, or the name or ID
    /// of a container of podman or Docker, also as other commands show it
    #[arg(value_name = "CONTAINER", required = true, value_parser = NonEmptyStringValueParser::new())]
    pub container: String,

    #[command(flatten)]
    pub output: JsonArgs,
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(super) struct AttachArgs {
    #[command(flatten)]
    pub target: ContainerArgs,

    /// Give the container no DNS name
    #[arg(long)]
    pub without_dns: bool,

    /// Give the container a label for network policies, next to those that Docker or podman has for it. Can
    /// be repeated
    ///
    /// The label works.weave.namespace chooses the namespace. If the container is attached already, these
    /// labels replace those of an earlier command.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = parse_label)]
    pub labels: Vec<(String, String)>,
}

pub(super) const ATTACH: &str = "\
Give a container an address and the interface `ethwe`, and print the address. This is for containers that have no network \
of weave yet: those on other networks of Docker, and network namespaces that you created yourself.

A container with other networks keeps its default route, and reaches only weave's pod CIDR through the new interface. \
A container without any gets a default route, too. If the container is attached already, the command changes nothing and \
prints its address. An ADDRESS that it does not have yet is added, with the interface `ethwe1`, `ethwe2` and so on.

The container gets its name in DNS. Name and address are freed when it ends. A restarted container must be attached again.";

pub(super) const ATTACH_EXAMPLES: &str = "\
Examples:
  weave attach web                      a container of podman or Docker
  weave attach 10.47.250.9 web          with any free address of the pod CIDR
  weave attach --label app=web web      with a label for network policies
  ip netns add blue && weave attach blue
  weave attach 4711                     the network namespace of a process";

pub(super) const DETACH: &str = "\
Remove the interfaces that `weave attach` created, and print the addresses that are free now. With an ADDRESS, the container \
keeps its other addresses.";

pub(super) fn attach(
    agent: &AgentClient,
    args: &AttachArgs,
    run_dir: &Path,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let AttachArgs { target, without_dns, labels } = args;
    let mut wanted = address::choices(&target.addresses, agent)?;
    if wanted.is_empty() {
        wanted.push(AddressChoice::Any);
    }

    let mut attachments = Attachments::open(agent, &target.container, run_dir)?;
    if *without_dns {
        attachments.container.names.clear();
    }
    attachments.remove_stale()?;

    // New labels can take an attached container out of a network policy, which the operator must notice.
    let addresses = Vec::from_iter(attachments.present.iter().map(|allocation| allocation.address));
    let earlier_policies = policies_at(agent, &addresses);
    let attached = attachments.attach_all_or_none(agent, &wanted, labels, terminal)?;
    match (earlier_policies, policies_at(agent, &addresses)) {
        (Ok(before), Ok(after)) => terminal.print_notes(before.difference(&after).map(|policy| {
            format!(
                "{policy} no longer applies to this container, because --label replaces all its earlier labels"
            )
        })),
        (Err(error), _) | (_, Err(error)) => {
            terminal.print_notes([format!("cannot check which policies apply to this container: {error}")]);
        }
    }
    address::print(
        attached.iter().map(|allocation| (allocation.address, allocation)),
        target.output,
        terminal,
    )
}

pub(super) fn detach(
    agent: &AgentClient,
    args: &ContainerArgs,
    run_dir: &Path,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let wanted = address::choices(&args.addresses, agent)?;
    let name = &args.container;
    let attachments = Attachments::open(agent, name, run_dir)?;
    let detachable = attachments.detachable();
    if detachable.is_empty() {
        return Err(CommandError::failed(format!(
            "`weave attach` has not attached {name}: it has no interface {ATTACHED_INTERFACE}"
        )));
    }

    ensure_selectable(&wanted, &detachable, name)?;
    let detached: Vec<_> = if wanted.is_empty() {
        detachable.iter().collect()
    } else {
        wanted.iter().filter_map(|&choice| select(&detachable, choice, &wanted)).collect()
    };
    for allocation in &detached {
        attachments.remove(key_of(allocation))?;
    }
    address::print(detached.iter().map(|allocation| (allocation.address, allocation)), args.output, terminal)
}

/// Refuses an address that the container `name` does not have, and `net:default` if that could mean several
/// addresses.
fn ensure_selectable(wanted: &[AddressChoice], present: &[AllocationStatus], name: &str) -> CommandResult {
    let addresses =
        present.iter().map(|allocation| allocation.address.to_string()).collect::<Vec<_>>().join(" and ");
    for choice in wanted {
        if let AddressChoice::Fixed(address) = choice
            && present.iter().all(|allocation| allocation.address != *address)
        {
            return Err(CommandError::failed(format!("{name} has {addresses}, not {address}")));
        }
    }
    // Each choice selects one interface. If any is left over, `net:default` could have meant that one.
    if wanted.contains(&AddressChoice::Any) && present.len() > wanted.len() {
        let message = format!("{name} has {addresses}: name the address instead of net:default");
        return Err(CommandError::failed(message));
    }
    Ok(())
}

/// A container with an address of this node.
pub(super) struct AttachedContainer {
    /// The interfaces that have such an address.
    pub(super) interfaces: Vec<AttachmentKey>,
    /// The DNS names that the container has from its runtime.
    pub(super) names: Vec<String>,
}

/// Finds a container. Returns an error if it has no address of this node.
pub(super) fn find_attached(
    agent: &AgentClient,
    name: &str,
    run_dir: &Path,
) -> CommandResult<AttachedContainer> {
    let (present, names) = match Attachments::open(agent, name, run_dir) {
        Ok(Attachments { present, container, .. }) => (present, container.names),
        // The agent also knows the containers of runtimes that this command cannot ask.
        Err(error @ CommandError::NoSuchContainer(_)) => {
            let listed = Resolver::new(agent, &agent.status()?).allocations_of_one_local(name)?;
            if listed.is_empty() {
                return Err(error);
            }
            (listed, Vec::new())
        }
        Err(error) => return Err(error),
    };
    if present.is_empty() {
        return Err(CommandError::failed(format!("{name} has no address of weave: attach it first")));
    }
    Ok(AttachedContainer { interfaces: present.iter().map(key_of).collect(), names })
}
