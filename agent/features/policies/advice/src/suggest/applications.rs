//! Groups workloads into *applications*: the workloads of a namespace that have the same [`naming_labels`].
//!
//! No lasting selector tells these workloads apart, so they share one policy. Usually they are runs or
//! replicas of one thing. A *variant* is one set of labels and named ports among the pods of a workload.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use weave_flow_log::{End, Flow, Protocol, Workload};
use weave_policy::{Direction, WorkloadRef};

use crate::cluster::{Cluster, Variants, WorkloadName, group_variants, is_subject_to_policies};
use crate::lookups::is_lookup;
use crate::naming::{has_random_name, is_lasting, is_single, naming_labels, shared_name};

/// An index into [`Applications::all`].
pub(super) type ApplicationId = usize;

/// Returns the variants that each workload may have tomorrow.
pub(super) fn known_variants(flows: &[Flow], cluster: &Cluster) -> Variants {
    let ends = flows.iter().flat_map(|flow| [&flow.key.source, &flow.key.destination]);
    let mut variants = group_variants(ends.filter_map(|end| end.workload().cloned()));
    for (name, running) in &cluster.running {
        let known = variants.entry(name.clone()).or_default();
        // The running variants replace the logged ones, except for workloads such as pipelines. Their pods
        // run one after the other, so the running ones do not show all variants.
        known.retain(|logged| !is_lasting(logged) && !is_single(logged));
        known.extend(running.iter().cloned());
    }
    variants
}

#[derive(Debug, Default)]
pub(super) struct Application<'a> {
    pub(super) namespace: &'a str,
    /// The naming labels that all its pods have, the best first.
    pub(super) labels: Vec<(&'a str, &'a str)>,
    /// One variant of each of its workloads. There is at least one.
    pub(super) workloads: Vec<&'a Workload>,
    pub(super) variants: Vec<&'a Workload>,
    pub(super) is_running: bool,
    /// Whether its workloads have different flows. Their common policy then allows each more than it has
    /// done.
    pub(super) has_mixed_traffic: bool,
}

#[derive(Debug, Default)]
pub(super) struct Applications<'a> {
    pub(super) all: Vec<Application<'a>>,
    by_workload: BTreeMap<&'a WorkloadName, ApplicationId>,
}

impl<'a> Applications<'a> {
    pub(super) fn new(variants: &'a Variants, allowed: &[&Flow], cluster: &Cluster) -> Self {
        let mut applications = Self::default();
        let mut by_labels = BTreeMap::new();
        for (name, own) in variants {
            let Some(first) = own.first() else { continue };
            let namespace = name.namespace.as_str();
            let is_running = cluster.running.contains_key(name);
            let labels = common_labels(first, own.iter(), is_running);
            let id = match by_labels.entry((namespace, labels.clone())) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(new) => *new.insert(applications.add(namespace, labels)),
            };

            let application = &mut applications.all[id];
            application.workloads.push(first);
            application.variants.extend(own);
            application.is_running |= is_running;
            applications.by_workload.insert(name, id);
        }
        applications.mark_mixed_traffic(allowed);
        applications
    }

    /// Adds an application that has no workloads yet.
    fn add(&mut self, namespace: &'a str, labels: Vec<(&'a str, &'a str)>) -> ApplicationId {
        self.all.push(Application { namespace, labels, ..Application::default() });
        self.all.len() - 1
    }

    /// Marks the applications whose workloads have different flows.
    fn mark_mixed_traffic(&mut self, flows: &[&Flow]) {
        let contacts = self.contacts(flows);
        for (id, application) in self.all.iter_mut().enumerate() {
            let members = application.workloads.iter().map(|workload| Member::new(id, workload));
            let distinct: BTreeSet<_> = members.map(|member| contacts.get(&member)).collect();
            application.has_mixed_traffic = distinct.len() > 1;
        }
    }

    /// Returns the flows of each workload that need a rule. DNS is left out, because each client gets it.
    fn contacts<'f>(&self, flows: &[&'f Flow]) -> BTreeMap<Member<'f>, BTreeSet<Contact>> {
        let mut traffic = BTreeMap::<Member<'_>, BTreeSet<Contact>>::new();
        for Flow { key, .. } in
            flows.iter().copied().filter(|flow| is_subject_to_policies(flow) && !is_lookup(flow))
        {
            for direction in [Direction::Egress, Direction::Ingress] {
                let (own, peer) = match direction {
                    Direction::Egress => (&key.source, &key.destination),
                    Direction::Ingress => (&key.destination, &key.source),
                };
                let Some(own) = own.workload() else { continue };
                let Some(id) = self.of(own) else { continue };
                let contact =
                    Contact { direction, peer: peer_name(peer), protocol: key.protocol, port: key.port };
                traffic.entry(Member::new(id, own)).or_default().insert(contact);
            }
        }
        traffic
    }

    /// Returns the application of a workload. `None` if its labels are not known.
    pub(super) fn of(&self, workload: &Workload) -> Option<ApplicationId> {
        self.by_workload.get(&WorkloadName::from(workload)).copied()
    }
}

/// Returns those naming labels of the `first` variant of a workload that all its variants have.
fn common_labels<'a>(
    first: &'a Workload,
    variants: impl Iterator<Item = &'a Workload>,
    is_running: bool,
) -> Vec<(&'a str, &'a str)> {
    let mut common = naming_labels(first, is_running);
    for variant in variants {
        let labels = naming_labels(variant, is_running);
        common.retain(|label| labels.contains(label));
    }
    common
}

/// A workload of an application, with all its runs.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Member<'a> {
    application: ApplicationId,
    name: &'a str,
    kind: &'a str,
}

impl<'a> Member<'a> {
    fn new(application: ApplicationId, workload: &'a Workload) -> Self {
        Self { application, name: shared_name(workload), kind: &workload.kind }
    }
}

/// A flow as one of its ends sees it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Contact {
    direction: Direction,
    peer: String,
    protocol: Protocol,
    port: u16,
}

/// Returns a name for the other end of a flow that is the same for all its runs and addresses.
fn peer_name(end: &End) -> String {
    match end.workload() {
        Some(workload) => format!("{}/{}", workload.namespace, shared_name(workload)),
        None if end.domains().next().is_some() => Vec::from_iter(end.domains()).join(","),
        None => end.to_string(),
    }
}

impl Application<'_> {
    /// Returns a name that stays the same from run to run.
    pub(super) fn name(&self) -> &str {
        // The last label, such as `component`, is usually more specific than the first, such as `app`.
        let label_value = self.labels.last().map(|&(_, value)| value);
        match (self.distinct_names().as_slice(), label_value) {
            ([_], Some(value)) if self.has_random_name() => value,
            (&[only_name], _) => only_name,
            (_, Some(value)) => value,
            (_, None) => "unlabelled",
        }
    }

    /// Returns whether its first workload is a container whose name looks generated.
    pub(super) fn has_random_name(&self) -> bool {
        self.workloads.first().is_some_and(|workload| has_random_name(workload))
    }

    /// Returns the kind of its first workload. [`Applications::new`] gives each application at least one.
    pub(super) fn kind(&self) -> &str {
        &self.workloads[0].kind
    }

    /// Returns the names of its workloads. The runs of one thing count once.
    pub(super) fn distinct_names(&self) -> Vec<&str> {
        Vec::from_iter(BTreeSet::from_iter(self.workloads.iter().copied().map(shared_name)))
    }
}

impl fmt::Display for Application<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, WorkloadRef::new(self.name(), self.kind()))
    }
}
