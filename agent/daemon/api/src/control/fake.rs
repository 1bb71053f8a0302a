//! An agent in memory, for tests of the control socket, the HTTP server and the command line.

use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use weave_event_loop::EarlierTargets;
use weave_members::{configuration, policy_hash};
use weave_policy::ClusterState;
use weave_policy_advice::ProbePorts;
use weave_proto::local::configuration::{Configuration, Edit, Transition};
use weave_proto::local::control::{Failure, FailureCode, ServiceAddress};
use weave_proto::local::directory::{DnsRequest, DnsStatus, GroupStatus, MemberNode, NameStatus};
use weave_proto::local::members::{LockPreview, MembersAnswer, MembersRequest, SecretText};
use weave_proto::local::migration::{MigratingNode, MigrationStatus};
use weave_proto::local::status::{InvitationState, MembershipStatus, RevokedStatus, Status, TargetStatus};
use weave_proto::peer::Query;
use weave_proto::peer::check::{CheckReport, FirewallCheck};
use weave_proto::peer::members::{PolicyBundle, SeenStamps};
use weave_proto::routes::Route;
use weave_proto::{PeerKey, PeerName};
use weave_settings::Target;
use weave_status::answers::list_progress::ListProgress;
use weave_status::answers::policies::Resolved;
use weave_status::applied::Applied;
use weave_status::{StatusReceiver, StatusSnapshot};

use super::{AddressChange, Control, Exposure, Removal};

/// The content of a backup.
pub const ADMIN_KEY: &str = "first line\nsecond line\n";

/// Answers with fixed data. Records the requests that tests check, and applies some to its status document.
#[derive(Debug, Clone)]
pub struct FakeAgent {
    status: Arc<watch::Sender<StatusSnapshot>>,
    requests: Arc<Mutex<Vec<String>>>,
    /// Whether a recorded request gets no answer.
    hangs: bool,
    silent_peer: Arc<Mutex<Option<PeerName>>>,
    policies: Option<ClusterState>,
    /// What each reachable peer answers to a query for flows.
    flows: Option<serde_json::Value>,
    has_multicast: bool,
    preview: LockPreview,
    routes: Arc<Mutex<Vec<Route>>>,
    bundle: Arc<Mutex<Option<PolicyBundle>>>,
    end: Arc<Mutex<Option<oneshot::Sender<()>>>>,
}

impl FakeAgent {
    pub fn new(status: Status) -> Self {
        let (status, _) = watch::channel(status.into());
        Self {
            status: Arc::new(status),
            requests: Arc::default(),
            hangs: false,
            silent_peer: Arc::default(),
            policies: None,
            flows: None,
            has_multicast: true,
            preview: LockPreview { kubernetes: false, gateway: false, peers: Vec::new() },
            routes: Arc::default(),
            bundle: Arc::default(),
            end: Arc::default(),
        }
    }

    /// Creates an agent that never answers the requests that it records.
    pub fn hanging(status: Status) -> Self {
        Self { hangs: true, ..Self::new(status) }
    }

    /// Creates an agent that knows these objects.
    pub fn with_policies(status: Status, cluster: &ClusterState) -> Self {
        Self { policies: Some(cluster.clone()), ..Self::new(status) }
    }

    /// Returns the same agent in a mesh whose nodes all have this flow log, and no multicast.
    pub fn with_flows(self, flows: serde_json::Value) -> Self {
        Self { flows: Some(flows), has_multicast: false, ..self }
    }

    pub fn with_preview(self, preview: LockPreview) -> Self {
        Self { preview, ..self }
    }

    /// Makes a peer answer no query, although it stays reachable.
    pub fn silence(&self, peer: PeerName) {
        *self.silent_peer.lock().unwrap() = Some(peer);
    }

    pub fn change_list(&self, change: impl FnOnce(&mut MembershipStatus)) {
        self.change(|status| change(Arc::make_mut(status.membership.get_or_insert_default())));
    }

    /// Returns the settings, routes and policies of the member list.
    pub fn configuration(&self) -> Configuration {
        Configuration {
            settings: self.status.borrow().membership.as_ref().unwrap().settings.clone(),
            routes: self.routes.lock().unwrap().clone(),
            policies: self.bundle.lock().unwrap().as_ref().map(policy_hash),
        }
    }

    /// Makes an edit, without the checks of the real agent for settings and members.
    pub fn configure(&self, edit: &Edit) -> Result<(), Failure> {
        let after = self.try_edit(edit)?.after;
        self.change_list(|list| list.settings = after.settings);
        *self.routes.lock().unwrap() = after.routes;
        if let Some(bundle) = edit.bundle() {
            *self.bundle.lock().unwrap() = Some(bundle.clone());
        }
        Ok(())
    }

    fn try_edit(&self, edit: &Edit) -> Result<Transition, Failure> {
        let before = self.configuration();
        let after = configuration::apply(&before, edit);
        let after = after.map_err(|error| Failure::new(FailureCode::Refused, error.to_string()))?;
        Ok(Transition { before, after })
    }

    pub fn status(&self) -> StatusReceiver {
        self.status.subscribe()
    }

    pub fn change(&self, change: impl FnOnce(&mut Status)) {
        self.status.send_modify(|status| change(status.make_mut()));
    }

    /// Sets the channel that reports a shutdown request.
    pub fn on_shutdown(&self, end: oneshot::Sender<()>) {
        *self.end.lock().unwrap() = Some(end);
    }

    /// Returns the recorded requests, oldest first.
    pub fn requests(&self) -> Vec<String> {
        self.requests.lock().unwrap().clone()
    }

    fn is_reachable(&self, peer: PeerName) -> bool {
        self.status.borrow().router.peers.iter().any(|known| known.name == peer && known.reachable)
    }

    /// Returns the answer of a reachable peer. Unless tests need more, it has only the peer's name.
    fn answer(&self, peer: PeerName, query: &Query) -> serde_json::Value {
        match (query, &self.flows) {
            (Query::Check { peers, only }, _) => {
                // `peers` includes the answering peer, which does not test itself.
                let tests_all_others = only.is_empty() || only.contains(&peer);
                let tested = if tests_all_others { peers.len() - 1 } else { only.len() };
                let firewall = Some(FirewallCheck::default());
                serde_json::to_value(CheckReport { tested, firewall, ..CheckReport::default() }).unwrap()
            }
            (Query::Rollout { .. }, _) => {
                let progress = ListProgress {
                    admin_key: PeerKey([0; 32]),
                    seen: SeenStamps::default(),
                    applied: Applied::Yes,
                    is_unsaved: false,
                };
                serde_json::to_value(progress).unwrap()
            }
            (Query::Find { .. }, _) => serde_json::json!([]),
            (Query::Flows(_), Some(flows)) => flows.clone(),
            _ => serde_json::json!({ "name": peer }),
        }
    }

    /// Records a request. A hanging agent never returns from here.
    async fn record(&self, line: String) {
        self.requests.lock().unwrap().push(line);
        if self.hangs {
            std::future::pending::<()>().await;
        }
    }
}

impl Control for FakeAgent {
    async fn connect(&self, targets: Vec<Target>, earlier: EarlierTargets) -> Result<(), Failure> {
        let replace = earlier == EarlierTargets::Remove;
        self.record(format!("connect {targets:?} {replace}")).await;
        self.change(|status| {
            if replace {
                status.router.targets.clear();
            }
            let new = targets.iter().map(|target| TargetStatus { target: target.to_string(), problem: None });
            status.router.targets.extend(new);
        });
        Ok(())
    }

    async fn forget(&self, targets: Vec<Target>) -> Result<(), Failure> {
        self.record(format!("forget {targets:?}")).await;
        let names: Vec<_> = targets.iter().map(ToString::to_string).collect();
        self.change(|status| status.router.targets.retain(|listed| !names.contains(&listed.target)));
        Ok(())
    }

    async fn remove_peer(&self, peer: PeerName) -> Result<u64, Failure> {
        self.record(format!("remove {peer}")).await;
        if self.is_reachable(peer) {
            let error = weave_ipam::RequestError::StillAlive(peer);
            return Err(Failure::new(FailureCode::Refused, error.to_string()));
        }
        let status = self.status.borrow();
        let shares = status.ipam.iter().flat_map(|ipam| &ipam.shares);
        Ok(shares.filter(|share| share.peer == peer).map(|share| share.addresses).sum())
    }

    async fn find_replying_address(&self, _: PeerName) -> Result<Option<IpAddr>, Failure> {
        Ok(None)
    }

    async fn leave(&self) -> Result<Removal, Failure> {
        self.record("leave".to_owned()).await;
        Err(Failure::new(FailureCode::Refused, "no other peer is in reach"))
    }

    async fn token(&self, addresses: Vec<Target>) -> Result<SecretText, Failure> {
        self.record(format!("token {addresses:?}")).await;
        Ok(SecretText("weave launch --token weave-join-b25seQ".to_owned()))
    }

    async fn members(&self, request: MembersRequest) -> Result<MembersAnswer, Failure> {
        if let MembersRequest::Preview {} = request {
            return Ok(MembersAnswer::Preview(self.preview.clone()));
        }
        if let MembersRequest::Backup {} = request {
            return Ok(MembersAnswer::Key(SecretText(ADMIN_KEY.to_owned())));
        }
        if let MembersRequest::Configuration {} = request {
            return Ok(MembersAnswer::Configuration(self.configuration()));
        }
        if let MembersRequest::ShowPolicies {} = request {
            return Ok(MembersAnswer::Policies(self.bundle.lock().unwrap().clone()));
        }
        if let MembersRequest::Try { edit } = &request {
            return self.try_edit(edit).map(MembersAnswer::Tried);
        }
        self.record(format!("members {}", serde_json::to_string(&request).unwrap())).await;
        if let MembersRequest::Configure { edit, .. } = &request {
            self.configure(edit)?;
        }
        self.change_list(|list| apply_to_list(list, &request));
        let list = self.status.borrow().membership.as_deref().unwrap().clone();
        Ok(MembersAnswer::Changed(Box::new(list)))
    }

    async fn set_exposure(&self, exposure: Exposure) -> Result<(), Failure> {
        self.change(|status| {
            status.node.hidden = exposure == Exposure::Hidden;
            status.node.local_only = exposure != Exposure::Exposed;
        });
        Ok(())
    }

    async fn change_extra_address(&self, address: IpAddr, change: AddressChange) -> Result<(), Failure> {
        let is_wanted = change == AddressChange::Add;
        self.record(format!("extra address {address} {is_wanted}")).await;
        Ok(())
    }

    async fn policies(&self) -> Result<ClusterState, Failure> {
        self.policies.clone().ok_or_else(|| Failure::new(FailureCode::NotReady, "no policies"))
    }

    async fn workloads(&self, namespaces: &[String]) -> Result<(ClusterState, ProbePorts), Failure> {
        self.record(format!("workloads {namespaces:?}")).await;
        Ok((self.policies().await?, ProbePorts::new()))
    }

    async fn resolved(&self) -> Resolved {
        Resolved::new()
    }

    async fn dns(&self, request: DnsRequest) -> Result<DnsStatus, Failure> {
        self.record(format!("dns {}", serde_json::to_string(&request).unwrap())).await;
        let status = self.status.borrow();
        let entry = |name: &str, address: [u8; 4], container: Option<&str>| NameStatus {
            name: name.to_owned(),
            address: address.into(),
            container: container.map(str::to_owned),
            peer: status.name,
        };
        let names = vec![
            entry("db", [10, 32, 0, 2], Some("4f2a9c81d3e7")),
            entry("printer", [192, 0, 2, 7], None),
            entry("web", [10, 32, 0, 3], Some("b71e05c9aa42")),
        ];
        Ok(DnsStatus {
            found: Vec::new(),
            unchanged: false,
            domain: Some("weave.local".to_owned()),
            address: status.node.address,
            names,
        })
    }

    async fn groups(&self) -> Result<Vec<GroupStatus>, Failure> {
        if !self.has_multicast {
            return Err(Failure::new(FailureCode::Refused, "multicast is off".to_owned()));
        }
        let status = self.status.borrow();
        let others = status.router.peers.iter().filter(|peer| peer.name != status.name).take(1);
        let nodes: Vec<_> = others
            .map(|peer| MemberNode { peer: peer.name, nickname: Some(peer.nickname.clone()) })
            .collect();
        Ok(vec![
            GroupStatus {
                group: [224, 2, 2, 3].into(),
                pods: vec!["shop/cache-0".to_owned()],
                nodes: nodes.clone(),
            },
            GroupStatus { group: [239, 255, 0, 1].into(), pods: Vec::new(), nodes },
        ])
    }

    async fn migration(&self) -> Result<MigrationStatus, Failure> {
        let ready =
            |name: &str| MigratingNode { name: name.to_owned(), is_ready: true, ..MigratingNode::default() };
        let nodes = vec![
            MigratingNode { is_labelled: true, new_pods: 9, ..ready("node1") },
            MigratingNode { old_pods: 14, ..ready("node2") },
            MigratingNode { old_pods: 11, ..ready("node3") },
        ];
        Ok(MigrationStatus { from: "flannel".parse().unwrap(), nodes, obstacle: None, warning: None })
    }

    async fn service(&self, _: &str, _: &str) -> Result<ServiceAddress, Failure> {
        Err(Failure::new(FailureCode::NotFound, "no Services"))
    }

    async fn ask(&self, peer: PeerName, query: &Query, _: Duration) -> Result<serde_json::Value, Failure> {
        // The query of a check names many peers.
        let text = if let Query::Check { .. } = query { "Check".to_owned() } else { format!("{query:?}") };
        self.record(format!("ask {peer} {text}")).await;
        let is_silent = *self.silent_peer.lock().unwrap() == Some(peer);
        if is_silent || !self.is_reachable(peer) {
            return Err(Failure::new(FailureCode::Unreachable, "no link"));
        }
        Ok(self.answer(peer, query))
    }

    async fn shutdown(&self) -> Result<(), Failure> {
        self.record("shutdown".to_owned()).await;
        if let Some(end) = self.end.lock().unwrap().take() {
            // The test may have ended already.
            let _ = end.send(());
        }
        Ok(())
    }
}

/// Applies the requests whose effect tests check. All others are only recorded.
fn apply_to_list(list: &mut MembershipStatus, request: &MembersRequest) {
    if let MembersRequest::Lock { .. } = request {
        list.locked = true;
    } else if let MembersRequest::Cancel { invitation } = request {
        let listed = list.invitations.iter_mut().find(|listed| listed.id == *invitation).unwrap();
        listed.state = InvitationState::Cancelled;
    } else if let MembersRequest::Revoke { peers, .. } = request {
        for member in list.members.extract_if(.., |member| peers.contains(&member.name)) {
            list.revoked.push(RevokedStatus { name: member.name, nickname: member.nickname });
        }
    }
}
