//! Decides which containers or pods a text names. The agent and all commands use these rules.

use weave_policy::{Pod, WorkloadRef};
use weave_proto::local::status::{AllocationStatus, Status};

/// The length of a container's ID.
const FULL_ID_LEN: usize = 64;
/// How many digits of an ID the runtimes show.
const SHORT_ID_LEN: usize = 12;

/// How the agent's own IDs begin, such as `weave:expose`.
const RESERVED_ID_PREFIX: &str = "weave:";
/// How the IDs end under which the drivers for Docker attach containers.
const ENDPOINT_ID_SUFFIX: &str = "@docker";
/// The kinds of owners that name a pod after themselves.
const NAMING_OWNERS: [&str; 2] = ["ReplicaSet", "Job"];

/// Returns the ID that the container's runtime shows.
pub fn id(allocation: &AllocationStatus) -> &str {
    allocation.runtime_id.as_deref().unwrap_or(&allocation.container)
}

/// Returns the ID as `weave ps` shows it.
pub fn short_id(allocation: &AllocationStatus) -> String {
    let id = id(allocation);
    // The agent's own IDs are readable names, which would lose their meaning if they were cut short.
    let length = if id.starts_with(RESERVED_ID_PREFIX) { FULL_ID_LEN } else { SHORT_ID_LEN };
    id.chars().take(length).collect()
}

/// Returns the name by which all output for people calls a container: `NAMESPACE/NAME`, or else its DNS names, or
/// else its short ID.
pub fn display_name(allocation: &AllocationStatus) -> String {
    qualified_name(allocation).or_else(|| label(allocation)).unwrap_or_else(|| short_id(allocation))
}

/// Returns `NAMESPACE/NAME` as policies and DNS know the container, or else as its runtime has passed it.
pub fn qualified_name(allocation: &AllocationStatus) -> Option<String> {
    match &allocation.identity {
        Some(identity) => Some(format!("{}/{}", identity.namespace, identity.name)),
        None => allocation.pod.clone(),
    }
}

/// Gives the containers in a text their [`display_name`]. The tasks that watch the kernel know a container only by
/// its port, and write `POD at ADDRESS`.
pub(crate) fn with_display_names(status: &Status, text: &str) -> String {
    let mut text = text.to_owned();
    for allocation in all(status).filter(|allocation| allocation.identity.is_some()) {
        let AllocationStatus { pod, host_interface, address, .. } = allocation;
        if let Some(port_name) = pod.as_ref().or(host_interface.as_ref())
            && text.contains(port_name)
        {
            let named = format!("{} at {address}", display_name(allocation));
            text = text.replace(&format!("{port_name} at {address}"), &named);
        }
    }
    text
}

/// Returns the name in the released format of `weave ps`: that of the pod, or else the container's DNS names.
/// `None` if it has neither.
pub fn label(allocation: &AllocationStatus) -> Option<String> {
    if let Some(pod) = &allocation.pod {
        return Some(pod.clone());
    }
    if allocation.names.is_empty() { None } else { Some(allocation.names.join(",")) }
}

/// Returns whether `name` is a whole ID or name of the container.
pub fn is_called(allocation: &AllocationStatus, name: &str) -> bool {
    match_allocation(allocation, name) == Some(Match::Exact)
}

/// Returns whether the drivers for Docker have attached the container.
pub fn is_endpoint(allocation: &AllocationStatus) -> bool {
    allocation.container.ends_with(ENDPOINT_ID_SUFFIX)
}

/// Returns the allocations of this node, including the lost ones, whose addresses now belong to another peer.
pub fn all(status: &Status) -> impl Iterator<Item = &AllocationStatus> + Clone {
    status.ipam.iter().flat_map(|ipam| ipam.allocations.iter().chain(&ipam.lost))
}

/// Returns the IDs, as in [`AllocationStatus::container`], of the containers that match `name` best.
pub fn find<'a>(status: &'a Status, name: &str) -> Vec<&'a str> {
    let found = best_matches(all(status), |allocation| match_allocation(allocation, name));
    found.into_iter().map(|allocation| allocation.container.as_str()).collect()
}

/// How well a text fits. Only the best matches count, so the name `db` does not also select the ID `db41…`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Match {
    /// The beginning of an ID.
    IdPrefix,
    /// A name without its namespace.
    Short,
    /// A name with its namespace, in any letter case. The namespace `default` may be left out. The short
    /// ID that `weave ps` shows has this rank, too.
    Qualified,
    /// A name, ID or address under which the object is listed.
    Exact,
}

/// Returns the items that match best.
pub fn best_matches<T>(items: impl IntoIterator<Item = T>, rate: impl Fn(&T) -> Option<Match>) -> Vec<T> {
    let rated: Vec<_> = items.into_iter().filter_map(|item| Some((rate(&item)?, item))).collect();
    let best = rated.iter().map(|(rating, _)| *rating).max();
    rated.into_iter().filter(|(rating, _)| Some(*rating) == best).map(|(_, item)| item).collect()
}

/// Splits `NAMESPACE/NAME`. As in kubectl, a name alone is in the namespace `default`.
pub fn split_name(name: &str) -> (&str, &str) {
    name.split_once('/').unwrap_or(("default", name))
}

/// The operator's text for a workload: `NAME`, or `NAME[KIND]` as policies print it.
///
/// Unlike [`WorkloadRef`], it is cut at the first bracket, so `NAME[KIND].NAMESPACE` has a name too.
struct WorkloadText<'a> {
    name: &'a str,
    /// `None` unless the text ends with `[KIND]`.
    kind: Option<&'a str>,
}

impl<'a> WorkloadText<'a> {
    fn parse(text: &'a str) -> Self {
        match text.split_once('[') {
            Some((name, rest)) => Self { name, kind: rest.strip_suffix(']') },
            None => Self { name: text, kind: None },
        }
    }
}

/// Returns the name in the operator's `NAME[KIND]`.
pub fn without_kind(workload: &str) -> &str {
    WorkloadText::parse(workload).name
}

/// Rates `NAME`, `NAMESPACE/NAME` or `NAME.NAMESPACE` for an object with these names.
pub fn match_names(text: &str, namespace: &str, names: &[&str]) -> Option<Match> {
    let is_name = |text: &str| names.iter().any(|name| name.eq_ignore_ascii_case(text));
    // The namespace of a project of Compose has hyphens in place of its underscores.
    let is_namespace = |text: &str| text.replace('_', "-").eq_ignore_ascii_case(namespace);

    let (before_slash, after_slash) = split_name(text);
    let matches_with_slash = is_name(after_slash) && is_namespace(before_slash);
    let matches_with_dot =
        text.rsplit_once('.').is_some_and(|(name, suffix)| is_name(name) && is_namespace(suffix));
    if matches_with_slash || matches_with_dot {
        return Some(Match::Qualified);
    }
    if is_name(text) { Some(Match::Short) } else { None }
}

/// Rates a text for a pod as network policies know it.
pub fn match_pod(pod: &Pod, text: &str) -> Option<Match> {
    let controller = weave_flow_log::controller(pod);
    let names = [&*pod.name, pod.workload.as_str(), pod.workload.name(), &*controller.name];
    let (namespace, name) = split_name(text);
    if namespace == &*pod.namespace && names.contains(&name) {
        return Some(Match::Exact);
    }

    let workload = WorkloadText::parse(text);
    let wanted = if workload.kind == Some(controller.kind) { workload.name } else { text };
    match_names(wanted, &pod.namespace, &names)
}

/// Returns a test for the pods that a text matches. It rejects most pods by the beginning of their names,
/// which is cheap.
pub(crate) fn pod_filter(text: &str) -> impl Fn(&Pod) -> bool {
    // The stem is the name without `NAMESPACE/`, `.NAMESPACE` and `[KIND]`.
    let (_, name) = split_name(text);
    let name = without_kind(name);
    let stem = name.split_once('.').map_or(name, |(stem, _)| stem);
    let has_stem =
        move |name: &str| name.get(..stem.len()).is_some_and(|start| start.eq_ignore_ascii_case(stem));
    move |pod: &Pod| {
        (has_stem(&pod.name) || has_stem(pod.workload.as_str())) && match_pod(pod, text).is_some()
    }
}

/// Rates a text for an attached container or pod.
pub fn match_allocation(allocation: &AllocationStatus, text: &str) -> Option<Match> {
    if is_listed_as(allocation, text) {
        return Some(Match::Exact);
    }
    if short_id(allocation).eq_ignore_ascii_case(text) {
        return Some(Match::Qualified);
    }

    let pod = allocation.pod.as_deref().map(split_name);
    let by_pod = pod.and_then(|(namespace, name)| match_names(without_kind(text), namespace, &[name]));
    let by_name = by_pod.max(match_identity(allocation, text));
    if by_name.is_some() {
        return by_name;
    }

    let is_id_prefix = !text.is_empty() && both_ids(allocation).iter().any(|id| id.starts_with(text));
    if is_id_prefix { Some(Match::IdPrefix) } else { None }
}

/// Returns whether `text` is a whole ID, name or address of the container.
fn is_listed_as(allocation: &AllocationStatus, text: &str) -> bool {
    let is_id = both_ids(allocation).contains(&text);
    let is_name = label(allocation).as_deref() == Some(text) || docker_name(allocation) == Some(text);
    let is_dns_name = allocation.names.iter().any(|name| name.eq_ignore_ascii_case(text));
    is_id || is_name || is_dns_name || text.parse() == Ok(allocation.address)
}

/// Returns the ID under which the container was attached, and the one that its runtime shows.
fn both_ids(allocation: &AllocationStatus) -> [&str; 2] {
    [&allocation.container, id(allocation)]
}

/// Returns the name of a container of Docker, which has `docker/NAME` in place of a pod's name.
fn docker_name(allocation: &AllocationStatus) -> Option<&str> {
    if !is_endpoint(allocation) {
        return None;
    }
    let (_, name) = split_name(allocation.pod.as_deref()?);
    Some(name)
}

/// Rates a text for the names that the runtime has reported for a container.
fn match_identity(allocation: &AllocationStatus, text: &str) -> Option<Match> {
    let identity = allocation.identity.as_ref()?;
    let mut names = vec![identity.name.as_str(), identity.workload.as_str()];
    names.extend(allocation.names.iter().map(String::as_str));

    // Policies print a pod's direct owner, whose name is the pod's without the last part.
    let names_owner = WorkloadRef::from(text).kind().is_some_and(|kind| NAMING_OWNERS.contains(&kind));
    if names_owner && let Some((owner, _)) = identity.name.rsplit_once('-') {
        names.push(owner);
    }
    match_names(without_kind(text), &identity.namespace, &names)
}
