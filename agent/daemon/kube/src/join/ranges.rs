//! The steps of joining that concern the addresses of pods: find the pod CIDR, and check that it is free.
//!
//! The *mesh* is the set of connected agents. A ConfigMap records its pod CIDR and its *first split*, the
//! initial allocation ([`universe`]). An agent has a *ring* once it has stored who owns which addresses.

use std::sync::OnceLock;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::ConfigMap;
use kube::Api;
use weave_node::net::overlap::{self, RangeChoice};
use weave_proto::peer::ipam::Founding;
use weave_proto::{Cidr, Names};
use weave_settings::table::{IPV6_PREFIX, RANGE};
use weave_settings::values::check_pod_cidr;

use super::error::{JoinError, WaitReason};
use crate::nodes::Nodes;
use crate::pod_cidr::{self, PodCidrChoice};
use crate::universe::{self, Decision, DecisionError};
use crate::{Cluster, api};

/// How long an agent waits for kube-proxy before it guesses the pod CIDR. The pods of both start together, but
/// some clusters have no kube-proxy.
const KUBE_PROXY_TIMEOUT: Duration = Duration::from_secs(30);

/// Where a pod CIDR comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Origin {
    /// The operator, the mesh or the cluster states it.
    Stated,
    /// It is a block around the parts that the Nodes have.
    Guess,
    Default,
}

/// The result of [`RangeSteps::find_pod_cidr`].
pub(super) struct FoundCidr {
    /// `None` if the pod CIDR of the settings applies.
    pub(super) cidr: Option<Cidr>,
    pub(super) origin: Origin,
}

impl FoundCidr {
    /// The settings have a pod CIDR from the operator or the store.
    pub(super) const IN_SETTINGS: Self = Self { cidr: None, origin: Origin::Stated };
}

/// What these steps depend on.
pub(super) struct RangeSteps<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) choice: PodCidrChoice,
    /// The names of the agent's own devices. Their routes do not count as an overlap.
    pub(super) names: &'a Names,
    /// When this agent first found that it can only guess the pod CIDR.
    pub(super) unstated_since: OnceLock<Instant>,
}

impl RangeSteps<'_> {
    /// Returns the pod CIDR of the mesh, or else that of the cluster.
    pub(super) async fn find_pod_cidr(&self, nodes: &Nodes) -> Result<FoundCidr, JoinError> {
        if self.choice == PodCidrChoice::Settings {
            return Ok(FoundCidr::IN_SETTINGS);
        }

        let api: Api<ConfigMap> = self.cluster.objects();
        let found = api::request("read the ConfigMap", api.get_opt(universe::NAME)).await?;
        if let Some(object) = &found
            && let Some(decision) = Decision::read_any(object)?
        {
            check_pod_cidr(decision.range).map_err(|reason| DecisionError::Malformed(reason.to_string()))?;
            return Ok(FoundCidr { cidr: Some(decision.range), origin: Origin::Stated });
        }

        if self.choice == PodCidrChoice::MeshOrDefault {
            return Ok(FoundCidr { cidr: None, origin: Origin::Default });
        }
        // Only a new mesh may take the cluster's pod CIDR. That needs an empty ConfigMap, and no Node whose
        // agent could fill it again.
        if found.is_none() {
            return Err(WaitReason::NoObject(universe::NAME).into());
        }
        if let Some(reason) = universe::reason_to_wait(nodes, &self.cluster.node) {
            return Err(WaitReason::OtherAgents(reason).into());
        }
        self.pod_cidr_for_new_mesh(nodes).await
    }

    /// Returns the cluster's pod CIDR, or else a guess, or else the default.
    async fn pod_cidr_for_new_mesh(&self, nodes: &Nodes) -> Result<FoundCidr, JoinError> {
        let stated = self.cluster.stated_pod_cidrs().await?;
        let (cidr, origin) = match pod_cidr::decide(&stated, nodes)? {
            Some(cidr) if stated.is_empty() => (cidr, Origin::Guess),
            Some(cidr) => (cidr, Origin::Stated),
            None => (Cidr::DEFAULT_POD_CIDR, Origin::Default),
        };
        if origin == Origin::Guess
            && self.unstated_since.get_or_init(Instant::now).elapsed() < KUBE_PROXY_TIMEOUT
        {
            return Err(WaitReason::KubeProxy(cidr).into());
        }
        pod_cidr::check_running_pods(cidr)?;
        Ok(FoundCidr { cidr: Some(cidr), origin })
    }

    /// Checks that the ranges of pods contain no Service and no other network. An automatic IPv6 prefix is
    /// derived from the first split, so its range is checked only if `founding` is given.
    pub(super) async fn check_overlaps(
        &self,
        range: Cidr,
        origin: Origin,
        founding: Option<&Founding>,
    ) -> Result<(), JoinError> {
        let Cluster { ipv6_prefix, has_ring, .. } = *self.cluster;
        let universe_id = founding.map(|founding| weave_ipam::universe_id(range, founding));
        let ipv6 = ipv6_prefix.and_then(|prefix| prefix.range(range, universe_id));
        let mut ranges = vec![range];
        if let Some(ipv6) = ipv6 {
            ranges.push(ipv6.into());
        }

        // A node with a ring may have running pods. A new route of another program must not keep its agent
        // from starting.
        if !has_ring {
            for &range in &ranges {
                self.check_other_networks(range, origin)?;
            }
        }
        match self.cluster.find_service_overlap(&ranges).await? {
            Some(refusal) => Err(WaitReason::Overlap(refusal).into()),
            None => Ok(()),
        }
    }

    /// Checks that no other network of this node uses addresses of `range`.
    fn check_other_networks(&self, range: Cidr, origin: Origin) -> Result<(), JoinError> {
        let is_default = origin == Origin::Default && range.first().is_ipv4();
        let choice = if is_default { RangeChoice::Default } else { RangeChoice::Deliberate };
        let found = overlap::find_conflict(self.names, range, choice)
            .map_err(|error| WaitReason::Networks(error.into()))?;
        let Some(overlap) = found else { return Ok(()) };
        let setting = if range.first().is_ipv4() { &RANGE } else { &IPV6_PREFIX };
        Err(WaitReason::Overlap(overlap.refusal(|value| setting.advice_for_this_node(value))).into())
    }
}
