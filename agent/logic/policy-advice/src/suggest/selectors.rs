//! Chooses few labels that select all pods of an application, also tomorrow's, and no other pods of its namespace.
//!
//! The selector starts with the label that best names the application. For each other application that it still selects, it gets
//! one more condition. All conditions are about naming labels: any other label may differ only today.

use weave_flow_log::{CONTAINER_NAME_LABEL, Workload};
use weave_proto::text::abridged;

use super::Mark;
use super::applications::{Application, Applications};
use crate::naming::has_random_name;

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
    pub(super) doubt: Option<(Mark, String)>,
}

/// Returns the selector for one of the applications.
pub(super) fn select<'a>(own: &Application<'a>, applications: &Applications<'a>) -> Selection<'a> {
    let own_labels = || own.labels.iter().map(|&(key, value)| Condition::Has { key, value });
    let selects = |conditions: &[Condition<'_>], other: &Application<'_>| {
        other.variants.iter().any(|variant| conditions.iter().all(|it| it.is_met_by(variant)))
    };
    let neighbours =
        || applications.all.iter().filter(|it| it.namespace == own.namespace && it.labels != own.labels);
    let mut conditions: Vec<_> = own_labels().take(1).collect();
    for other in neighbours() {
        if selects(&conditions, other) {
            let lacking = other.labels.iter().map(|&(key, _)| Condition::Lacks { key });
            let differing = other.labels.iter().map(|&(key, value)| Condition::Differs { key, value });
            conditions.extend(own_labels().chain(lacking).chain(differing).find(|&condition| {
                own.variants.iter().all(|variant| condition.is_met_by(variant))
                    && !selects(&[condition], other)
            }));
        }
    }
    let others: Vec<_> =
        neighbours().filter(|other| selects(&conditions, other)).map(Application::name).collect();
    Selection { conditions, doubt: doubt(own, &others) }
}

/// Returns what is wrong with the selector for an application. `others` names the other applications that it selects.
fn doubt(application: &Application<'_>, others: &[&str]) -> Option<(Mark, String)> {
    let names = abridged(application.distinct_names().iter().chain(others), MAX_NAMED_WORKLOADS);
    let (mark, text) = match application.labels[..] {
        [] => {
            (Mark::Widened, format!("no lasting label names {names}, so this also selects future workloads"))
        }
        _ if application.has_mixed_traffic || !others.is_empty() => {
            (Mark::Widened, format!("no lasting label tells {names} apart, so they share these rules"))
        }
        [(CONTAINER_NAME_LABEL, _)] if has_random_name(application.workloads[0]) => {
            (Mark::Unsure, "this name looks generated, so the next container may have another".to_owned())
        }
        _ => return None,
    };
    Some((mark, format!("{text}. Give each workload its own label `app` or `component`")))
}

impl Condition<'_> {
    fn is_met_by(self, variant: &Workload) -> bool {
        let label = |key: &str| {
            let is_name = key == CONTAINER_NAME_LABEL && variant.kind == "Container";
            if is_name { Some(variant.name.as_str()) } else { variant.labels.get(key) }
        };
        match self {
            Self::Has { key, value } => label(key) == Some(value),
            Self::Lacks { key } => label(key).is_none(),
            Self::Differs { key, value } => label(key) != Some(value),
        }
    }
}
