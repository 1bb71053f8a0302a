//! The first contact with the cluster, before the agent takes part in the mesh.
//!
//! ```text
//!   Nodes are known ──> this peer is registered ──> the pod CIDR is known and free ──> secret ──> first split
//! ```
//!
//! A peer is *registered* when an annotation of its Node has its name. After each failure or wait, the steps
//! begin again from the start. Steps that are complete have no effect then.
//!
//! The *ring* is the stored table that says which peer owns which addresses. The *first split* is its initial
//! content, which a ConfigMap records ([`universe`]).
//!
//! An agent that has a ring and a copy of the secret skips these steps, because its pods must not depend on
//! the API server. It only reads its own Node, for at most [`REMOVAL_CHECK_TIMEOUT`]. [`super::tasks`] does
//! the rest while the agent runs.

mod error;
mod ranges;
mod waiting;

use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use kube::Api;
use tokio::time::{sleep, timeout};
use weave_controllers::membership::secret_copy;
use weave_manifests::mesh_secret;
use weave_os::random::random_bytes;
use weave_proto::peer::ipam::Founding;
use weave_proto::{Cidr, Ipv6Prefix, Names};
use weave_settings::{IpallocInit, Target};
use weave_state_files::data_dir::DataFile;
use zeroize::Zeroizing;

use self::error::{JoinError, WaitReason};
use self::ranges::{FoundCidr, Origin, RangeSteps};
use self::waiting::{WaitReporter, retry_interval};
use super::api::{self, ApiBackoff, ApiErrorKind, random_delay};
use super::membership::has_pods;
use super::nodes::{self, Nodes};
use super::pod_cidr::PodCidrChoice;
use super::registration::Registration;
use super::universe::{self, Decision, FoundingStep};
use super::{Cluster, secret};

/// Delay after another agent has filled an object first. The next attempt can read it at once.
const CONFLICT_DELAY: Duration = Duration::from_millis(50);
/// Maximum time that an agent with a ring waits for its own Node. Its pods keep their network meanwhile.
const REMOVAL_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// What an agent learns from the cluster before it starts.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct JoinResult {
    /// The pod CIDR of the mesh or the cluster. `None` if that of the settings applies.
    pub pod_cidr: Option<Cidr>,
    /// The first split. `None` if this agent has a ring, or `--ipalloc-init` decides.
    pub founding: Option<Founding>,
    /// Addresses of the other agents.
    pub targets: Vec<Target>,
    /// The file with the cluster's secret. `None` if the operator configured another.
    pub secret_file: Option<PathBuf>,
    /// True if no Node names this peer. The others may have removed it while it was away.
    pub is_unregistered: bool,
    /// True if this agent is new, and a member of the mesh encrypts all packets.
    pub joins_encrypted_mesh: bool,
}

impl Cluster {
    /// Completes all steps, however long that takes. Calls `on_wait` with the reason of each wait. May be
    /// cancelled at any time.
    ///
    /// An agent without a ring adopts the pod CIDR of the result, which [`Self::run`] then uses.
    pub async fn join(
        &mut self,
        choice: PodCidrChoice,
        names: &Names,
        on_wait: impl FnMut(String),
    ) -> JoinResult {
        let joiner = Joiner {
            cluster: self,
            ranges: RangeSteps { cluster: self, choice, names, unstated_since: OnceLock::new() },
            secret_empty_since: None,
            universe_empty_since: None,
        };
        let result = joiner.join(on_wait).await;
        if !self.has_ring {
            self.range = result.pod_cidr.unwrap_or(self.range);
        }
        result
    }
}

/// What a request for the own Node has shown.
enum OwnNode {
    NamesThisPeer,
    /// The Node does not exist, or does not name this peer as a member.
    LacksThisPeer,
    /// The request has failed or timed out.
    Unknown,
}

struct Joiner<'a> {
    cluster: &'a Cluster,
    ranges: RangeSteps<'a>,
    /// When this agent first found the Secret empty. It gives other agents some time to fill it.
    secret_empty_since: Option<Instant>,
    /// When this agent first found the ConfigMap empty. It gives other agents some time to register as
    /// founders.
    universe_empty_since: Option<Instant>,
}

impl Joiner<'_> {
    async fn join(mut self, mut on_wait: impl FnMut(String)) -> JoinResult {
        let mut backoff = ApiBackoff::default();
        let mut nodes = self.cluster.nodes.clone();
        let mut reporter = WaitReporter::default();
        let began = Instant::now();
        loop {
            let delay = match self.try_join().await {
                Ok(result) => return result,
                Err(JoinError::Wait(reason)) => {
                    let reason = reason.to_string();
                    reporter.report(self.cluster, &reason).await;
                    on_wait(reason);
                    let interval = retry_interval(began.elapsed());
                    interval / 2 + random_delay(interval)
                }
                Err(JoinError::Api(error)) if error.kind == ApiErrorKind::Conflict => CONFLICT_DELAY,
                Err(JoinError::Api(error)) => {
                    on_wait(format!("waiting for the Kubernetes API: {error}"));
                    error.retry_delay(&mut backoff)
                }
            };
            tokio::select! {
                () = sleep(delay) => {}
                Ok(()) = nodes.changed() => {}
            }
        }
    }

    async fn try_join(&mut self) -> Result<JoinResult, JoinError> {
        let Cluster { has_ring, init, .. } = self.cluster;
        let secret_file = self.cluster.secret_copy.as_ref().map(|copy| copy.path().to_owned());
        // Without a path for the copy, the operator has configured a secret.
        let has_secret = secret_file.as_ref().is_none_or(|copy| copy.is_file());
        if *has_ring && has_secret {
            return self.rejoin(secret_file).await;
        }

        // End the delay of the first list of Nodes.
        self.cluster.needs_nodes.notify_one();
        let nodes = self.nodes()?;
        self.register(&nodes).await?;

        let FoundCidr { cidr: pod_cidr, origin } =
            if *has_ring { FoundCidr::IN_SETTINGS } else { self.ranges.find_pod_cidr(&nodes).await? };
        let range = pod_cidr.unwrap_or(self.cluster.range);
        self.ranges.check_overlaps(range, origin, None).await?;
        if let Some(copy) = self.cluster.secret_copy.clone() {
            self.copy_or_create_secret(&nodes, &copy).await?;
        }

        let needs_founding = !has_ring && matches!(init, IpallocInit::Consensus(_));
        let founding = if needs_founding {
            Some(self.read_or_decide_founding(&nodes, range, origin).await?)
        } else {
            None
        };
        // An automatic IPv6 prefix is derived from the first split, so the check above could not include it.
        if self.cluster.ipv6_prefix == Some(Ipv6Prefix::Auto) {
            self.ranges.check_overlaps(range, origin, founding.as_ref()).await?;
        }

        let targets = self.cluster.targets(&nodes).into_iter().collect();
        let universe = founding.as_ref().map(|founding| weave_ipam::universe_id(range, founding));
        let joins_encrypted_mesh = !has_ring && nodes::any_encrypts(&nodes, universe);
        Ok(JoinResult {
            pod_cidr,
            founding,
            targets,
            secret_file,
            is_unregistered: false,
            joins_encrypted_mesh,
        })
    }

    /// Takes the steps of an agent that has a ring and a secret.
    async fn rejoin(&self, secret_file: Option<PathBuf>) -> Result<JoinResult, JoinError> {
        let registered = JoinResult { secret_file, ..JoinResult::default() };
        if self.cluster.follows_ready_agent {
            return Ok(registered);
        }
        match self.fetch_registration().await {
            // The agent must start without the API server. The module `membership` checks again when the
            // Nodes are listed.
            OwnNode::NamesThisPeer | OwnNode::Unknown => return Ok(registered),
            OwnNode::LacksThisPeer => {}
        }

        // End the delay of the first list of Nodes.
        self.cluster.needs_nodes.notify_one();
        // The store may be from a former cluster, and must not give its pod CIDR to this one. Asking for the
        // cluster's pod CIDR may cause a wait, so a node with running pods does not ask.
        let pod_cidr = if self.ranges.choice == PodCidrChoice::MeshOrCluster && !may_have_pods() {
            self.ranges.find_pod_cidr(&self.nodes()?).await?.cidr
        } else {
            None
        };
        Ok(JoinResult { pod_cidr, is_unregistered: true, ..registered })
    }

    async fn fetch_registration(&self) -> OwnNode {
        match timeout(REMOVAL_CHECK_TIMEOUT, nodes::fetch(&self.cluster.client, &self.cluster.node)).await {
            Ok(Ok(Some(node))) if node.names_member(self.cluster.name) => OwnNode::NamesThisPeer,
            Ok(Ok(_)) => OwnNode::LacksThisPeer,
            Ok(Err(error)) => {
                tracing::debug!(%error, "cannot check the registration of this peer");
                OwnNode::Unknown
            }
            Err(_elapsed) => {
                tracing::debug!("the check of this peer's registration timed out");
                OwnNode::Unknown
            }
        }
    }

    /// Returns the current Nodes, which include the own one.
    fn nodes(&self) -> Result<Nodes, JoinError> {
        let cache = self.cluster.nodes.borrow();
        let Some(nodes) = cache.current() else {
            let reason = match &cache.last_error {
                Some(error) => WaitReason::NodesNotWatched(error.clone()),
                None => WaitReason::NodesNotListed,
            };
            return Err(reason.into());
        };
        let own = &self.cluster.node;
        if !nodes.contains_key(own) {
            return Err(WaitReason::NoOwnNode(own.clone()).into());
        }
        Ok(nodes.clone())
    }

    async fn register(&self, nodes: &Nodes) -> Result<(), JoinError> {
        let Cluster { node: own, name, key, has_ring, .. } = self.cluster;
        let found = nodes.get(own).ok_or_else(|| WaitReason::NoOwnNode(own.clone()))?;
        // The annotation of the universe may be from a former peer of this Node. Without a ring, this peer
        // removes it.
        let universe = if *has_ring { found.universe.as_deref() } else { None };
        let registration =
            Registration { key: *key, universe, overlay: found.overlay, encrypts: found.encrypts };
        let Some(patch) = registration.patch_for(found) else { return Ok(()) };
        self.cluster.patch_node(&patch).await?;
        tracing::info!(node = own, peer = %name, "registered this peer at its Node");
        Ok(())
    }

    /// Copies the Secret to this node. Fills it first if it is empty.
    async fn copy_or_create_secret(&mut self, nodes: &Nodes, copy: &DataFile) -> Result<(), JoinError> {
        let api: Api<Secret> = self.cluster.objects();
        let found = api::request("read the Secret", api.get_opt(mesh_secret::NAME)).await?;
        let found = found.ok_or(WaitReason::NoObject(mesh_secret::NAME))?;
        let text = match mesh_secret::read(&found).map_err(|error| WaitReason::Secret(error.into()))? {
            Some(text) => text,
            None => {
                let text = self.secret_for_empty_object(nodes, copy)?;
                // If another agent is faster, this fails, and the next attempt reads what that agent wrote.
                api::fill(&api, &found, mesh_secret::content(&text)).await?;
                tracing::info!(name = mesh_secret::NAME, "wrote the cluster secret to the Secret");
                text
            }
        };
        secret_copy::write(copy, &text).map_err(|error| WaitReason::Secret(error.into()).into())
    }

    /// Returns the secret with which to fill the Secret: this node's copy, or a new one if no other agent has
    /// a copy to offer.
    fn secret_for_empty_object(
        &mut self,
        nodes: &Nodes,
        copy: &DataFile,
    ) -> Result<Zeroizing<String>, JoinError> {
        let waited = self.secret_empty_since.get_or_insert_with(Instant::now).elapsed();
        // A copy that cannot be read is of no more use than a missing one, and is replaced.
        match secret_copy::read(copy) {
            Ok(text) => return Ok(Zeroizing::new(text)),
            Err(error) => tracing::debug!(%error, "this node has no usable copy of the secret"),
        }
        match secret::reason_to_wait(nodes, &self.cluster.node, waited) {
            Some(reason) => Err(WaitReason::OtherAgents(reason).into()),
            None => Ok(weave_links::random_secret()),
        }
    }

    /// Reads the first split from the ConfigMap. Decides it if the ConfigMap is empty.
    async fn read_or_decide_founding(
        &mut self,
        nodes: &Nodes,
        range: Cidr,
        origin: Origin,
    ) -> Result<Founding, JoinError> {
        let Cluster { node: own, name, .. } = self.cluster;
        let api: Api<ConfigMap> = self.cluster.objects();
        let found = api::request("read the ConfigMap", api.get_opt(universe::NAME)).await?;
        let found = found.ok_or(WaitReason::NoObject(universe::NAME))?;
        if let Some(decision) = Decision::read(&found, range)? {
            decision.check(nodes, own)?;
            return Ok(decision.into_founding());
        }

        let waited = self.universe_empty_since.get_or_insert_with(Instant::now).elapsed();
        let founders = match universe::next_step(nodes, own, *name, waited) {
            FoundingStep::Wait(reason) => return Err(WaitReason::OtherAgents(reason).into()),
            FoundingStep::Bootstrap(founders) => founders,
        };
        let founding = Founding { founders, nonce: u64::from_ne_bytes(random_bytes()) };
        let decision = Decision::new(range, founding.clone());
        let content = if origin == Origin::Guess { decision.guessed_content() } else { decision.content() };
        api::fill(&api, &found, content).await?;
        tracing::info!(name = universe::NAME, %range, "wrote the first split of the range to the ConfigMap");
        Ok(founding)
    }
}

/// Returns false only if the kernel confirms that this node has no pods.
fn may_have_pods() -> bool {
    has_pods().unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot look for running pods");
        true
    })
}
