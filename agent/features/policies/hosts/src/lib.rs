//! Enforces network policies without Kubernetes (`--policy-dir`, `weave policy apply`), and separates the
//! [`networks`] of containers.
//!
//! The policy engine decides by the objects of a cluster. This module makes these objects from three sources:
//!
//! ```text
//!   folder or mesh ── policies, namespaces ───┐
//!   records ───────── all containers ─────────┼─> cluster ─> policy engine ─> kernel
//!   event loop ────── the nodes ──────────────┘
//! ```
//!
//! Each container becomes a pod. The engine isolates a container until it gets the pod for it. Its packets
//! wait meanwhile.
//!
//! A node that lacks its policies attaches no containers. [`Folder`], [`MeshPolicies`] and [`PeerPolicies`]
//! each decide that for one cause.

#![expect(missing_docs, reason = "only the program `weave` uses this crate")]

mod cluster;
mod containers;
mod content;
mod folder;
mod mesh;
mod networks;
mod node_names;
mod other_networks;
mod peers;
mod references;
mod stamp;
mod summary;
#[cfg(test)]
mod tests;
mod warnings;
mod writers;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use futures_util::future::OptionFuture;
use tokio::sync::watch;
use tokio::task::block_in_place;
use weave_cni_server::{AddressAllocator, Cni, PortManager};
use weave_control_plane::NodeSnapshot;
use weave_dns::ServiceRegistry;
use weave_event_loop::{EventLoopHandle, MembersReceiver};
use weave_os::changes::ChangedKeys;
use weave_policy::{ClusterState, Compiler, Withheld};
use weave_policy_engine::{PacketHold, PolicyHandle, RemovedContainers};
use weave_proto::PeerName;
use weave_proto::containers::ContainerTable;
use weave_proto::local::cni::AttachmentKey;
use weave_reporting::holds::Holds;
use weave_reporting::notes::{Notes, ProblemKind};
use weave_state_files::data_dir::DataFile;

use self::cluster::{Nodes, Objects};
use self::containers::{KnownContainers, RemoteContainers};
use self::content::FolderPolicies;
pub use self::folder::{Folder, FolderContent};
pub use self::mesh::MeshPolicies;
pub use self::mesh::{Interim, Joined};
use self::networks::{Containers, KnownNetworks};
pub use self::peers::PeerPolicies;
use self::references::ReferenceMonitor;
use weave_containers::{Identities, LocalContainers, UpdateRequests, resolvers};
use weave_exit_nodes::ExitsHandle;

/// How long the first packets of a container wait for its labels to reach the policies of other nodes. The
/// control plane sends this node's listing to an agent of 0.7.0 at most every 100 ms.
const GOSSIP_DELAY: Duration = Duration::from_millis(120);

/// The task that keeps the engine's objects up to date.
pub struct HostPolicies<A, P> {
    pub me: PeerName,
    pub cni: Arc<Cni<A, P>>,
    pub identities: Identities,
    pub event_loop: EventLoopHandle,
    pub engine: PolicyHandle,
    pub exits: ExitsHandle,
    /// `None` without a DNS server.
    pub dns_services: Option<ServiceRegistry>,
    /// False on a node without a source of policies.
    pub expects_policies: bool,
    pub requests: UpdateRequests,
    /// Gets the hash of the policies, which peers compare with their own.
    pub policy_hash: watch::Sender<Option<u64>>,
    pub snapshots: watch::Receiver<Option<NodeSnapshot>>,
    pub members: MembersReceiver,
    /// Keeps what the policies have referred to.
    pub references_file: DataFile,
    pub resolv_conf: PathBuf,
    pub holds: Holds,
    pub notes: Notes,
}

/// What one update of the engine leaves for the next.
struct EngineState {
    host_resolvers: watch::Receiver<BTreeSet<IpAddr>>,
    changed_containers: ChangedKeys<(AttachmentKey, IpAddr)>,
    changed_remote: ChangedKeys<IpAddr>,
    host_names: Arc<node_names::HostNames>,
    /// What the engine has: the nodes, the containers, and all other objects.
    sent: Option<(Option<Nodes>, KnownContainers, ClusterState)>,
    known_networks: KnownNetworks,
    /// See [`networks::allowed_outside`].
    allowed_outside: BTreeSet<IpAddr>,
}

struct EngineUpdate {
    objects: Objects,
    /// `None` if `objects` has all containers, and not only the changed ones.
    removed: Option<RemovedContainers>,
    /// The addresses whose networks are new to the other nodes.
    newcomers: BTreeSet<IpAddr>,
    /// How long their first packets wait.
    delay: Duration,
    has_snapshot: bool,
}

/// The two sources of policies.
#[derive(Clone)]
struct PolicySources {
    mesh: watch::Receiver<Option<FolderPolicies>>,
    folder: Option<watch::Receiver<Option<FolderPolicies>>>,
}

impl PolicySources {
    /// Returns the policies in force. `None` if the mesh has none, and the node has no folder or still
    /// waits for its files.
    fn current(&mut self) -> Option<FolderPolicies> {
        let own = self.folder.as_mut().and_then(|folder| folder.borrow_and_update().clone());
        self.mesh.borrow_and_update().clone().or(own)
    }

    async fn changed(&mut self) -> Result<()> {
        tokio::select! {
            Ok(()) = self.mesh.changed() => Ok(()),
            Some(changed) = OptionFuture::from(self.folder.as_mut().map(watch::Receiver::changed)) => Ok(changed?),
            // The task with the mesh's policies has ended, and its error stops the agent.
            else => std::future::pending().await,
        }
    }
}

impl<A: AddressAllocator, P: PortManager> HostPolicies<A, P> {
    /// Publishes the hash of the policies at once, or holds new containers if the folder lacks them. Returns
    /// the work that runs until the agent stops.
    pub fn start(
        self,
        mut folder: Option<Folder>,
        mesh: &MeshPolicies,
    ) -> impl Future<Output = Result<()>> + use<A, P> {
        let mut sources =
            PolicySources { mesh: mesh.subscribe(), folder: folder.as_ref().map(Folder::subscribe) };
        self.publish_hash(sources.current().as_ref());
        if let Some(folder) = &mut folder {
            if self.engine.last_run().has_unknown_rules() {
                folder.on_unknown_rules();
            }
            folder.report(&sources.mesh, &self.holds, &self.notes);
        }
        self.run(folder, sources)
    }

    /// Publishes the hash of the policies, if they have changed.
    fn publish_hash(&self, policies: Option<&FolderPolicies>) {
        let hash = policies.map(FolderPolicies::hash);
        let has_changed = *self.policy_hash.borrow() != hash;
        if has_changed {
            self.policy_hash.send_replace(hash);
        }
    }

    async fn run(self, folder: Option<Folder>, mut policies: PolicySources) -> Result<()> {
        // `update_engine` consumes `self`, so the other watches get their own handles.
        let cni = Arc::clone(&self.cni);
        let (holds, notes) = (self.holds.clone(), self.notes.clone());
        let folder = folder.map(|folder| folder.watch(policies.mesh.clone(), &holds, &notes));
        let local = self.identities.local();
        let resolv_conf = self.resolv_conf.clone();
        let engine = self.engine.clone();
        let identities = self.identities.clone();
        let host_resolvers = watch::Sender::new(resolvers::read(&resolv_conf));
        let me = self.me;

        let file = self.references_file.clone();
        let references = ReferenceMonitor::new(engine.clone(), me.to_string(), file, notes.clone());
        tokio::select! {
            result = self.update_engine(policies.clone(), host_resolvers.subscribe(), &references) => result,
            () = references.run() => Ok(()),
            () = resolvers::watch(&resolv_conf, &host_resolvers) => Ok(()),
            Some(result) = OptionFuture::from(folder) => result,
            () = other_networks::watch(&cni, &engine, &identities, &notes) => Ok(()),
            () = warnings::watch(local, || policies.current(), &notes) => Ok(()),
        }
    }

    /// Passes the objects to the engine whenever one of their sources changes.
    async fn update_engine(
        mut self,
        mut policies: PolicySources,
        host_resolvers: watch::Receiver<BTreeSet<IpAddr>>,
        references: &ReferenceMonitor,
    ) -> Result<()> {
        // Rules without this node's containers would isolate them all.
        self.identities.table().wait_for(|table| !table.is_starting).await?;
        if policies.folder.is_some() && self.engine.last_run().has_unknown_rules() {
            self.wait_for_policies(&mut policies).await?;
        }

        let mut local = self.identities.local();
        let (table, (mut mesh, changed_remote)) = (self.identities.table(), self.identities.mesh_changes());
        let hold = PacketHold::default();
        let mut held = BTreeSet::new();
        let mut checked_hash = None;
        let mut state = EngineState {
            host_resolvers,
            changed_containers: self.identities.local_changes(),
            changed_remote,
            host_names: self.event_loop.read(node_names::read).await?.into(),
            sent: None,
            known_networks: KnownNetworks::default(),
            allowed_outside: BTreeSet::new(),
        };
        let mut has_new_nodes = false;
        loop {
            let in_force = policies.current();
            self.publish_hash(in_force.as_ref());
            let in_force = match in_force {
                None if policies.folder.is_some() => self.engine.read(enforced_policies).await,
                known => known,
            };
            // Reading the nodes takes time for each, so a change of this node's containers uses the last reading.
            if has_new_nodes
                || self.snapshots.has_changed()?
                || self.members.has_changed()?
                || mesh.has_changed()?
            {
                self.snapshots.mark_unchanged();
                self.members.mark_unchanged();
                mesh.mark_unchanged();
                state.host_names = self.event_loop.read(node_names::read).await?.into();
            }
            has_new_nodes = true;
            let update = self.next_update(&mut state, &local.borrow_and_update(), &table.borrow(), in_force);
            let Some(EngineUpdate { objects, removed, newcomers, delay, has_snapshot }) = update else {
                // The rules of the last run stay until the pod CIDR and the nodes are known.
                self.snapshots.changed().await?;
                continue;
            };

            // The engine itself reports an error in the status.
            let result = match removed {
                Some(removed) => self.engine.change_containers(objects.cluster, objects.names, removed).await,
                None => self.engine.set_containers(objects.cluster, objects.names).await,
            };
            // A packet that is released before its container's routes apply is dropped.
            if objects.pending != held
                && let Err(error) = self.exits.update().await
            {
                tracing::debug!(%error, "releasing the first packets of containers without their routes");
            }
            held.clone_from(&objects.pending);
            if !newcomers.is_subset(&objects.pending) {
                // Other nodes drop their packets until their networks have arrived. The next call sets the delay.
                self.hold_packets(&hold, &(&newcomers | &objects.pending), delay);
            }
            self.hold_packets(&hold, &objects.pending, delay);
            // Before the first snapshot, the nodes have no addresses, so references to them cannot be checked.
            if has_snapshot {
                let hash = *self.policy_hash.borrow();
                if hash == checked_hash {
                    references.request_check();
                } else {
                    // `weave policy apply` waits for the answer below, and the operator's next command may
                    // remove what the new policies refer to.
                    references.check().await;
                    checked_hash = hash;
                }
            }
            self.requests.answer(&result);

            tokio::select! {
                biased;
                Some(()) = self.requests.accept() => has_new_nodes = false,
                changed = local.changed() => has_new_nodes = changed.map(|()| false)?,
                changed = self.snapshots.changed() => changed?,
                changed = self.members.changed() => changed?,
                changed = state.host_resolvers.changed() => changed?,
                changed = policies.changed() => changed?,
                changed = mesh.changed() => changed?,
            }
        }
    }

    /// Returns when the node has policies. Until then, the kernel keeps the rules of the last run.
    async fn wait_for_policies(&mut self, policies: &mut PolicySources) -> Result<()> {
        while policies.current().is_none() {
            tokio::select! {
                Some(()) = self.requests.accept() => {
                    self.requests.answer(&Err("the network policies are lost: `weave status` shows the fix"));
                }
                changed = policies.changed() => changed?,
            }
        }
        Ok(())
    }

    /// Returns what the engine must get next, and informs DNS and the status. `None` while networks must be separated, and
    /// the control plane has published no snapshot.
    fn next_update(
        &self,
        state: &mut EngineState,
        own: &LocalContainers,
        table: &ContainerTable,
        in_force: Option<FolderPolicies>,
    ) -> Option<EngineUpdate> {
        let EngineState {
            host_resolvers,
            changed_containers,
            changed_remote,
            host_names,
            sent,
            known_networks,
            allowed_outside,
        } = state;
        let snapshot = self.snapshots.borrow();
        let containers = Containers { local: own, table };
        let is_separating = self.identities.needs_separation(table);
        let restricts = is_separating || !table.withheld.is_empty();
        if restricts && snapshot.is_none() {
            return None;
        }
        self.notes.set(ProblemKind::UnknownNetworks, containers.warning());
        let has_other_nodes = snapshot.as_ref().is_some_and(|snapshot| !snapshot.table.routes.is_empty());
        let is_judged_elsewhere =
            table.peers().values().any(|peer| peer.has_policies) || (restricts && has_other_nodes);
        let delay = if is_judged_elsewhere { GOSSIP_DELAY } else { Duration::ZERO };

        let mut objects = Objects::new(in_force.unwrap_or_default(), self.me, snapshot.as_ref());
        if let Some(snapshot) = &*snapshot {
            objects.cluster.separation = is_separating.then(|| containers.separation(self.me, snapshot));
            objects.cluster.withheld = containers.withheld(snapshot);
        }
        objects.cluster.resolvers.extend(host_resolvers.borrow_and_update().iter());

        let changed: BTreeSet<_> = changed_containers.take().into_iter().map(|(key, _)| key).collect();
        let mut newcomers = known_networks.update(own, &changed);
        newcomers
            .retain(|address| (is_separating && has_other_nodes) || table.withheld.contains_key(address));
        let newcomers =
            BTreeSet::from_iter(newcomers.into_iter().flat_map(|address| objects.with_twin(address)));

        let (no_containers, no_remote) = (LocalContainers::new(), RemoteContainers::new());
        let changed_remote = changed_remote.take();
        // An engine without rules needs neither containers nor nodes.
        let (with_pods, remote, nodes) = if self.expects_policies || restricts {
            (own, table.remote(), Some(Nodes::new(self.me, snapshot.as_ref(), table, Arc::clone(host_names))))
        } else {
            (&no_containers, &no_remote, None)
        };
        let mut others = ClusterState { withheld: Withheld::new(), ..objects.cluster.clone() };
        if let Some(separation) = &mut others.separation {
            separation.unlabelled.clear();
        }
        let removed = match sent {
            Some((sent_nodes, known, sent_others)) if *sent_nodes == nodes && *sent_others == others => {
                Some(known.add_changed(&mut objects, (with_pods, &changed), (remote, &changed_remote)))
            }
            Some(_) | None => {
                if let Some(nodes) = &nodes {
                    objects.add_nodes(nodes);
                }
                *sent = Some((nodes, KnownContainers::add_all(&mut objects, with_pods, remote), others));
                allowed_outside.clear();
                None
            }
        };
        // Without policies and routes, no packet needs to wait for labels.
        if objects.cluster.policies.is_empty() && !self.exits.has_routes() {
            let unnamed = own.values().filter(|it| is_separating && it.is_pending && it.lacks_networks());
            objects.pending = unnamed.flat_map(|it| objects.with_twin(it.attached.port.address)).collect();
        }
        if let Some(dns) = &self.dns_services {
            let ports = removed.iter().flat_map(|removed| &removed.ports);
            for address in ports.flat_map(|port| objects.with_twin(port.address)) {
                allowed_outside.remove(&address);
            }
            allowed_outside.extend(networks::allowed_outside(&objects.cluster, &self.me.to_string()));
            dns.set_allowed_outside(allowed_outside.clone());
        }

        Some(EngineUpdate { objects, removed, newcomers, delay, has_snapshot: snapshot.is_some() })
    }

    /// Holds the packets from the `pending` addresses, and releases all others after `delay`.
    fn hold_packets(&self, hold: &PacketHold, pending: &BTreeSet<IpAddr>, delay: Duration) {
        let result = block_in_place(|| hold.set(pending, delay, &self.notes));
        // An earlier warning stays until the packets of a later container are held.
        if pending.is_empty() {
            if let Err(error) = result {
                tracing::debug!(%error, "cannot end the delay of containers' first packets");
            }
            return;
        }

        let warning = result.err().map(|error| {
            format!(
                "new containers can lose their first packets, because the kernel cannot delay them: \
                 {error}; it needs the modules nft_compat, xt_NFQUEUE and nfnetlink_queue"
            )
        });
        self.notes.set(ProblemKind::FirstPackets, warning);
    }
}

/// Returns the policies that the engine has. They protect running containers while the folder and its saved
/// copy are both lost.
fn enforced_policies(compiler: &Compiler) -> FolderPolicies {
    let cluster = compiler.cluster();
    FolderPolicies { policies: cluster.policies.clone(), namespaces: cluster.namespaces.clone() }
}
