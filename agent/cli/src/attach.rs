//! `weave attach` and `weave detach`: connect containers that no container runtime connects by itself.
//!
//! The command opens the container's network namespace, and sends the agent the same requests as the CNI
//! plugin. The new interface is [`ATTACHED_INTERFACE`]. The container keeps its other interfaces and its
//! default route. Each further address has its own interface, because the guard accepts one address per port.
//!
//! The operator can name one container in several ways, so names cannot show whether it is attached. It is
//! attached if one of its interfaces has the MAC address that the agent lists for an allocation.

use std::path::Path;

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use weave_cni::agent::{now, perform, request_or_refuse};
use weave_cni::netns::PodNetns;
use weave_cni_server::{ATTACHED_INTERFACE, is_attached_interface};
use weave_proto::local::cni::{Add, AttachmentKey, Call, ContainerDescription, Del, Describe, Settings};
use weave_proto::local::status::AllocationStatus;
use weave_proto::peer::labels::parse_label;

use super::address::{self, AddressArg, AddressChoice};
use super::client::AgentClient;
use super::container::{Container, is_inside};
use super::error::{CommandError, CommandResult};
use super::policy_references::policies_at;
use super::resolver::Resolver;
use super::terminal::{JsonArgs, Terminal};

/// The network's name in requests. It differs from the runtimes' networks, so their cleanup leaves these
/// attachments alone.
const NETWORK: &str = "weave-attach";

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
    AttachArgs { target: args, without_dns, labels }: &AttachArgs,
    run_dir: &Path,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let mut wanted = address::choices(&args.addresses, agent)?;
    if wanted.is_empty() {
        wanted.push(AddressChoice::Any);
    }

    let mut attachments = Attachments::open(agent, &args.container, run_dir)?;
    if *without_dns {
        attachments.container.names.clear();
    }
    attachments.remove_stale()?;

    let addresses = Vec::from_iter(attachments.present.iter().map(|allocation| allocation.address));
    let earlier_policies = policies_at(agent, &addresses);
    let attached = attachments.attach_all_or_none(agent, &wanted, labels)?;
    for policy in earlier_policies.difference(&policies_at(agent, &addresses)) {
        terminal.print_notes([format!(
            "{policy} no longer applies to this container, because --label replaces all its earlier labels"
        )]);
    }
    address::print(attached.iter().map(|allocation| (allocation.address, allocation)), args.output, terminal)
}

pub(super) fn detach(
    agent: &AgentClient,
    args: &ContainerArgs,
    run_dir: &Path,
    terminal: &mut Terminal<'_>,
) -> CommandResult {
    let wanted = address::choices(&args.addresses, agent)?;
    let name = &args.container;
    let mut attachments = Attachments::open(agent, name, run_dir)?;

    // Remove only interfaces of `weave attach`. The container runtime removes its own.
    attachments.present.retain(|allocation| is_attached_interface(&allocation.interface));
    attachments.present.append(&mut attachments.stale);
    if attachments.present.is_empty() {
        return Err(CommandError::failed(format!(
            "`weave attach` has not attached {name}: it has no interface {ATTACHED_INTERFACE}"
        )));
    }

    ensure_selectable(&wanted, &attachments.present, name)?;
    let detached: Vec<_> = if wanted.is_empty() {
        attachments.present.iter().collect()
    } else {
        wanted.iter().filter_map(|&choice| attachments.find(choice, &wanted)).collect()
    };
    for allocation in &detached {
        attachments.del(allocation)?;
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
            let listed = Resolver { agent, status: &agent.status()? }.one_local(name)?;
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

fn key_of(allocation: &AllocationStatus) -> AttachmentKey {
    AttachmentKey { container: allocation.container.clone(), interface: allocation.interface.clone() }
}

/// The interfaces by which one container is attached to the network.
struct Attachments<'a> {
    run_dir: &'a Path,
    container: Container,
    netns: PodNetns,
    /// The interfaces with an address of this node, also those of a container runtime.
    present: Vec<AllocationStatus>,
    /// The interfaces of `weave attach` that have lost their address to another peer, or ended with a restart
    /// of the container.
    stale: Vec<AllocationStatus>,
}

impl<'a> Attachments<'a> {
    fn open(agent: &AgentClient, name: &str, run_dir: &'a Path) -> CommandResult<Self> {
        let status = agent.status()?;
        let (mut container, netns) = Resolver { agent, status: &status }.open(name)?;

        let (allocations, lost) = status.ipam.map(|ipam| (ipam.allocations, ipam.lost)).unwrap_or_default();
        let (present, elsewhere): (Vec<_>, Vec<_>) =
            allocations.into_iter().partition(|allocation| is_inside(allocation, &netns));
        let lost = lost.into_iter().filter(|allocation| is_inside(allocation, &netns));
        let ended = elsewhere.into_iter().filter(|allocation| allocation.container == container.id);
        let stale =
            lost.chain(ended).filter(|allocation| is_attached_interface(&allocation.interface)).collect();

        // Keep the ID under which the agent lists the container. Another way of naming the container can give
        // another ID.
        if let Some(first) = present.first() {
            container.id.clone_from(&first.container);
        }
        Ok(Self { run_dir, container, netns, present, stale })
    }

    /// Returns the interface that `choice` selects. `Any` selects the first one whose address is not fixed in
    /// `all_choices`.
    fn find(&self, choice: AddressChoice, all_choices: &[AddressChoice]) -> Option<&AllocationStatus> {
        self.present.iter().find(|allocation| match choice {
            AddressChoice::Fixed(address) => allocation.address == address,
            AddressChoice::Any => !all_choices.contains(&AddressChoice::Fixed(allocation.address)),
        })
    }

    fn remove_stale(&self) -> CommandResult {
        self.stale.iter().try_for_each(|stale| self.del(stale))
    }

    /// Like [`Self::attach_all`], but removes the new interfaces again after an error.
    fn attach_all_or_none(
        &mut self,
        agent: &AgentClient,
        wanted: &[AddressChoice],
        labels: &[(String, String)],
    ) -> CommandResult<Vec<AllocationStatus>> {
        let count_before = self.present.len();
        let result = self.attach_all(agent, wanted, labels);
        if result.is_err() {
            for new in self.present.iter().skip(count_before) {
                // The first error is the one that explains the failure.
                let _ = self.del(new);
            }
        }
        result
    }

    /// Returns an interface for each choice, and adds those that are missing. `labels` join those of the
    /// container's runtime.
    fn attach_all(
        &mut self,
        agent: &AgentClient,
        wanted: &[AddressChoice],
        labels: &[(String, String)],
    ) -> CommandResult<Vec<AllocationStatus>> {
        self.container.labels.extend(labels.iter().cloned());
        let earlier = self.present.clone();
        let mut attached = Vec::new();
        for &choice in wanted {
            match self.find(choice, wanted) {
                Some(existing) => attached.push(existing.clone()),
                None => attached.push(self.add(agent, choice)?),
            }
        }
        // This comes last, so that a refused address leaves the labels as they were.
        if !labels.is_empty() {
            self.relabel(&earlier)?;
        }
        Ok(attached)
    }

    /// Gives the container's labels to these interfaces.
    fn relabel(&self, interfaces: &[AllocationStatus]) -> CommandResult {
        let Container { names, labels, .. } = &self.container;
        for interface in interfaces {
            let description = ContainerDescription { name: names.first().cloned(), labels: labels.clone() };
            let describe = Describe { key: key_of(interface), description };
            perform(self.run_dir, Call::Describe(describe), &[])?;
        }
        Ok(())
    }

    fn add(&mut self, agent: &AgentClient, choice: AddressChoice) -> CommandResult<AllocationStatus> {
        self.ensure_no_runtime_interface()?;
        let interface = self.free_interface_name();
        let address = if let AddressChoice::Fixed(address) = choice { Some(address) } else { None };
        let add = Add {
            pod_uid: None,
            names: self.container.names.clone(),
            labels: self.container.labels.clone(),
            key: AttachmentKey { container: self.container.id.clone(), interface: interface.clone() },
            network: NETWORK.to_owned(),
            netns: self.container.netns.to_string_lossy().into_owned(),
            begun: now(),
            pod: None,
            settings: Settings { address, ..Settings::default() },
            given: None,
        };
        request_or_refuse(self.run_dir, Call::Add(add), &self.netns.descriptors())?;

        let new = self.listed_allocation(agent, &interface)?;
        self.present.push(new.clone());
        Ok(new)
    }

    /// Refuses a container that its runtime has attached. Network policies would not apply to a further
    /// address of a pod.
    fn ensure_no_runtime_interface(&self) -> CommandResult {
        match self.present.iter().find(|allocation| !is_attached_interface(&allocation.interface)) {
            Some(AllocationStatus { address, .. }) => Err(CommandError::failed(format!(
                "the container has {address} from its runtime: choose its address there"
            ))),
            None => Ok(()),
        }
    }

    /// Returns what the agent lists for a new interface of the container.
    fn listed_allocation(&self, agent: &AgentClient, interface: &str) -> CommandResult<AllocationStatus> {
        let mut allocations = agent.status()?.ipam.into_iter().flat_map(|ipam| ipam.allocations);
        allocations
            .find(|allocation| allocation.interface == interface && is_inside(allocation, &self.netns))
            .ok_or_else(|| CommandError::failed("the agent does not list the new address"))
    }

    /// Returns the first of `ethwe`, `ethwe1`, `ethwe2` and so on that the container does not have.
    fn free_interface_name(&self) -> String {
        let mut interface = ATTACHED_INTERFACE.to_owned();
        let mut number = 0;
        while self.present.iter().any(|allocation| allocation.interface == interface) {
            number += 1;
            interface = format!("{ATTACHED_INTERFACE}{number}");
        }
        interface
    }

    fn del(&self, attachment: &AllocationStatus) -> CommandResult {
        let del = Del { key: key_of(attachment), network: NETWORK.to_owned(), begun: now() };
        Ok(perform(self.run_dir, Call::Del(del), &self.netns.descriptors())?)
    }
}
