//! Follows the node's own routing: how it reaches the destinations of the routes that name it, and to which networks it
//! is connected.

use std::net::IpAddr;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use weave_control_plane::NodeSnapshot;
use weave_exit_routes::uplink::{KnownNetworks, Remembered, Survey, SurveyInputs};
use weave_kernel::KernelError;
use weave_node::net::BridgeState;
use weave_node::net::exits::{RouteLookup, UplinkChange, UplinkWatch, connected_networks, list_networks};
use weave_proto::addr::{address_at, position};
use weave_proto::peer::exits::ExitListing;
use weave_proto::routes::Route;
use weave_proto::{Cidr, Names};

/// The shortest pause after a survey. A program that changes the routing sends several notifications.
const MIN_PAUSE: Duration = Duration::from_millis(50);
/// The pause is so many times as long as the survey, which limits the CPU time on a router with a busy routing daemon.
const PAUSE_FACTOR: u32 = 30;
/// Limits the pause, because a lost uplink must be noticed in time.
const MAX_PAUSE: Duration = Duration::from_secs(2);
/// How often an exit node repeats its lookups without a notification. The kernel sends none for some settings.
const SURVEY_INTERVAL: Duration = Duration::from_secs(10);
/// How long a loss must last before other nodes learn of it. DHCP clients and VPNs remove routes for a moment.
const LOSS_DELAY: Duration = Duration::from_millis(1500);

/// What a survey needs to know about the node.
pub(super) struct NodeInputs<'a> {
    /// The routes that name the node.
    pub(super) routes: &'a [Route],
    pub(super) bridge: &'a BridgeState,
    pub(super) snapshot: &'a NodeSnapshot,
    pub(super) no_masquerade: &'a [Cidr],
}

/// Exists while the mesh has routes.
pub(super) struct Uplinks {
    names: &'static Names,
    watch: UplinkWatch,
    known: KnownNetworks,
    /// What the next survey must follow. `None` if the last one is up to date.
    change: Option<UplinkChange>,
    surveyed_at: Instant,
    paused_until: Instant,
    /// Since when the listing has had a loss that other nodes do not know.
    loss_since: Option<Instant>,
    pub(super) survey: Survey,
    pub(super) connected: Vec<Cidr>,
}

impl Uplinks {
    pub(super) fn open(names: &'static Names) -> Result<Self, KernelError> {
        Ok(Self {
            names,
            watch: UplinkWatch::open(names)?,
            known: KnownNetworks::default(),
            change: Some(UplinkChange::Routing),
            surveyed_at: Instant::now(),
            paused_until: Instant::now(),
            loss_since: None,
            survey: Survey::default(),
            connected: Vec::new(),
        })
    }

    /// Waits until a survey is due. May be cancelled.
    pub(super) async fn changed(&mut self) {
        sleep_until(self.paused_until).await;
        let is_exit = !self.survey.listing.reports.is_empty() || self.change.is_some();
        let due = self.loss_since.map_or(self.surveyed_at + SURVEY_INTERVAL, |since| since + LOSS_DELAY);
        let change = tokio::select! {
            change = self.watch.changed(&mut self.known) => change,
            () = sleep_until(due), if is_exit => UplinkChange::Routing,
        };
        self.change = self.change.max(Some(change));
        self.paused_until = Instant::now() + MIN_PAUSE;
    }

    /// Makes the next update repeat the lookups.
    pub(super) fn invalidate(&mut self) {
        self.change = self.change.max(Some(UplinkChange::Routing));
    }

    /// Repeats the survey if anything has changed. After an error, the last result stays.
    pub(super) fn update(
        &mut self,
        node: &NodeInputs<'_>,
        remembered: &mut Remembered,
    ) -> Result<(), KernelError> {
        if !self.known.is_for(node.routes) {
            self.known = KnownNetworks::new(node.routes);
            self.change = Some(UplinkChange::Unknown);
        }
        let Some(change) = self.change else { return Ok(()) };
        self.surveyed_at = Instant::now();
        let result = self.read(node, change, remembered);
        let pause = (self.surveyed_at.elapsed() * PAUSE_FACTOR).clamp(MIN_PAUSE, MAX_PAUSE);
        self.paused_until = Instant::now() + pause;

        self.survey = result?;
        self.change = None;
        self.known.prune(&self.survey.matched);
        remembered.clone_from(&self.survey.remembered);
        Ok(())
    }

    fn read(
        &mut self,
        node: &NodeInputs<'_>,
        change: UplinkChange,
        remembered: &Remembered,
    ) -> Result<Survey, KernelError> {
        self.connected = connected_networks(self.names)?;
        if node.routes.is_empty() {
            return Ok(Survey::default());
        }
        if change == UplinkChange::Unknown {
            list_networks(&mut self.known)?;
        }
        let BridgeState { mesh_range, ipv6, .. } = *node.bridge;
        let source = pod_address(node.snapshot);
        let twin = ipv6.zip(source).and_then(|(range, source)| range.address(source)).map(IpAddr::V6);
        let sources = source.into_iter().chain(twin).collect();
        let lookup = RouteLookup::open(self.names, sources, node.snapshot.table.needs_encryption)?;

        let inputs = SurveyInputs {
            routes: node.routes,
            pod_cidrs: &Vec::from_iter([mesh_range].into_iter().chain(ipv6.map(Cidr::from))),
            known: self.known.networks(),
            remembered,
            no_masquerade: node.no_masquerade,
        };
        let mut failure = None;
        let survey = Survey::new(inputs, |address| {
            lookup.route_to(address).map_err(|error| failure = Some(error)).ok()?
        });
        failure.map_or(Ok(survey), Err)
    }

    /// Returns the listing, unless other nodes have it or it must wait. `published` is what they have.
    pub(super) fn take_listing(&mut self, published: Option<&ExitListing>) -> Option<ExitListing> {
        let listing = &self.survey.listing;
        let since = self.loss_since.take().unwrap_or_else(Instant::now);
        if published == Some(listing) || self.change.is_some() {
            return None;
        }
        let has_loss =
            listing.reports.iter().any(|report| report.uplinks.is_empty() || !report.lost.is_empty());
        if has_loss && self.surveyed_at < since + LOSS_DELAY {
            self.loss_since = Some(since);
            return None;
        }
        Some(listing.clone())
    }
}

/// Returns an address that a pod could have. The kernel forwards only packets whose source has a route, and is not the
/// node's own.
fn pod_address(snapshot: &NodeSnapshot) -> Option<IpAddr> {
    let middle = |range: &Cidr| address_at(position(range.first()) + range.len() / 2, range.first());
    let peers = snapshot.table.routes.iter().map(|route| route.overlay);
    let mut candidates = snapshot.own_ranges.iter().filter(|range| range.len() > 2).map(middle).chain(peers);
    candidates
        .find(|&address| Some(address) != snapshot.address && !snapshot.extra_addresses.contains(&address))
}
