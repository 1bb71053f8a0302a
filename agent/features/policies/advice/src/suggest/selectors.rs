//! Chooses a short selector for the present and future pods of an application.
//!
//! The selector starts with the label that best names the application. For each other application of the
//! namespace that it still selects, it gets one more condition. If no condition separates the two, a
//! [`SelectorDoubt`] warns the operator. All conditions are about
//! [naming labels](crate::naming::naming_labels), because any other label may change with the next release.

use weave_flow_log::{CONTAINER_NAME_LABEL, Workload};
use weave_proto::text::abridged;

use super::Mark;
use super::applications::{Application, Applications};

/// The most workloads that a doubt names.
const MAX_NAMED_WORKLOADS: usize = 4;

/// A condition for the labels of a pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Condition<'a> {
    Has { key: &'a str, value: &'a str },
    Lacks { key: &'a str },
    Differs { key: &'a str, value: &'a str },
}

/// The selector for an application.
#[derive(Debug)]
pub(super) struct Selection<'a> {
    pub(super) conditions: Vec<Condition<'a>>,
    pub(super) doubt: Option<SelectorDoubt>,
}

/// Why a selector may select too much, or may not last.
#[derive(Debug)]
pub(super) struct SelectorDoubt {
    pub(super) mark: Mark,
    /// The reason, and the fix.
    pub(super) text: String,
}

impl SelectorDoubt {
    fn new(mark: Mark, reason: &str) -> Self {
        Self { mark, text: format!("{reason}. Give each workload its own label `app` or `component`") }
    }
}

/// Returns the selector for one of the applications.
pub(super) fn select<'a>(own: &Application<'a>, applications: &Applications<'a>) -> Selection<'a> {
    let neighbours: Vec<_> = applications
        .all
        .iter()
        .filter(|other| other.namespace == own.namespace && other.labels != own.labels)
        .collect();

    let mut conditions = Vec::new();
    if let Some(&(key, value)) = own.labels.first() {
        conditions.push(Condition::Has { key, value });
    }
    for other in &neighbours {
        if selects(&conditions, other)
            && let Some(condition) = separating_condition(own, other)
        {
            conditions.push(condition);
        }
    }

    let others: Vec<_> =
        neighbours.into_iter().filter(|other| selects(&conditions, other)).map(Application::name).collect();
    Selection { conditions, doubt: doubt(own, &others) }
}

/// Returns whether any pod of the application meets all conditions.
fn selects(conditions: &[Condition<'_>], application: &Application<'_>) -> bool {
    application.variants.iter().any(|variant| conditions.iter().all(|condition| condition.is_met_by(variant)))
}

/// Returns the best condition that all pods of `own` meet, and no pod of `other`.
fn separating_condition<'a>(own: &Application<'a>, other: &Application<'a>) -> Option<Condition<'a>> {
    let having = own.labels.iter().map(|&(key, value)| Condition::Has { key, value });
    let lacking = other.labels.iter().map(|&(key, _)| Condition::Lacks { key });
    let differing = other.labels.iter().map(|&(key, value)| Condition::Differs { key, value });
    having.chain(lacking).chain(differing).find(|&condition| {
        own.variants.iter().all(|variant| condition.is_met_by(variant)) && !selects(&[condition], other)
    })
}

/// Returns what is wrong with the selector for an application. `others` names the other applications that it
/// selects.
fn doubt(application: &Application<'_>, others: &[&str]) -> Option<SelectorDoubt> {
    let names = abridged(application.distinct_names().iter().chain(others), MAX_NAMED_WORKLOADS);
    if application.labels.is_empty() {
        let reason = format!("no lasting label names {names}, so this also selects future workloads");
        return Some(SelectorDoubt::new(Mark::Widened, &reason));
    }
    if application.has_mixed_traffic || !others.is_empty() {
        let reason = format!("no lasting label tells {names} apart, so they share these rules");
        return Some(SelectorDoubt::new(Mark::Widened, &reason));
    }

    let has_only_container_name = matches!(application.labels[..], [(CONTAINER_NAME_LABEL, _)]);
    if has_only_container_name && application.has_random_name() {
        let reason = "this name looks generated, so the next container may have another";
        return Some(SelectorDoubt::new(Mark::Unsure, reason));
    }
    None
}

impl Condition<'_> {
    fn is_met_by(self, variant: &Workload) -> bool {
        match self {
            Self::Has { key, value } => label(variant, key) == Some(value),
            Self::Lacks { key } => label(variant, key).is_none(),
            Self::Differs { key, value } => label(variant, key) != Some(value),
        }
    }
}

/// Returns the value of a label as policies see it. The log omits the one with a container's name.
fn label<'a>(variant: &'a Workload, key: &str) -> Option<&'a str> {
    if key == CONTAINER_NAME_LABEL && variant.is_container() {
        return Some(&variant.name);
    }
    variant.labels.get(key)
}
