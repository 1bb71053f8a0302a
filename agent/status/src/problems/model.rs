//! A problem as a value, and the forms in which the status document shows problems.

use std::sync::Arc;

use weave_os::time::timestamp;
use weave_proto::local::status::{ProblemCategory, ProblemStatus, Status};
use weave_reporting::notes::ProblemKind;

/// Maximum number of objects that a problem names. The detailed views of `weave status` list all.
pub(super) const MAX_NAMED: usize = 5;
/// A problem shows the time of its first object. An object that follows more than this many seconds later
/// also shows its own.
const OWN_TIME_AFTER_SECS: u64 = 60;

/// Replaces the advice to open a port while a path damages data. Such a path counts as silent, although its
/// port is open.
pub const DAMAGED_PATH_REMEDY: &str = "first see the warning about the transport that damages or drops data";

/// Something that is wrong now. Its severity follows from its kind.
#[derive(Debug, Clone)]
pub struct Problem {
    pub kind: ProblemKind,
    /// What is wrong. If no objects are named, this text identifies the problem.
    pub(super) summary: String,
    pub(super) affected: Vec<Affected>,
    /// What the operator can do, if the other texts do not say it.
    pub(super) remedy: Option<String>,
}

impl Problem {
    /// Returns a problem with one text, which says what is wrong and how to fix it.
    pub fn new(kind: ProblemKind, text: impl Into<String>) -> Self {
        Self { kind, summary: text.into(), affected: Vec::new(), remedy: None }
    }

    /// Returns the problem for readers that show only text: the errors of its failed steps, or else its summary.
    pub fn sentences(&self) -> Vec<String> {
        let mut errors = Vec::new();
        for affected in &self.affected {
            if let Object::FailedStep { message } = &affected.object {
                errors.push(message.clone());
            }
        }
        if errors.is_empty() { vec![self.summary.clone()] } else { errors }
    }

    /// Returns false if another line of `weave status` covers the problem. All reasons for not being ready share
    /// one line. The lines on failed connections and unreachable peers name the peers with another secret.
    fn has_own_line(&self) -> bool {
        self.kind.category() != ProblemCategory::NotReady && self.kind != ProblemKind::SecretMismatch
    }

    /// Returns the entry for the status document. `detail` describes the affected objects.
    pub(crate) fn into_status(self, since: u64, detail: Option<String>) -> ProblemStatus {
        let Self { kind, summary, remedy, .. } = self;
        let category = kind.category();
        ProblemStatus { category, severity: category.severity(), since, summary, detail, remedy }
    }
}

/// Returns the problem unless no object is affected.
pub(super) fn if_affected(
    kind: ProblemKind,
    summary: impl Into<String>,
    affected: Vec<Affected>,
    remedy: Option<&str>,
) -> Option<Problem> {
    if affected.is_empty() {
        return None;
    }
    Some(Problem { kind, summary: summary.into(), affected, remedy: remedy.map(str::to_owned) })
}

/// Something that a problem can affect.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Object {
    ThisNode,
    /// A peer, a pod or a connection.
    Named(String),
    /// A step in configuring the node. The status identifies it only by its error message.
    FailedStep {
        message: String,
    },
}

/// An object that a problem affects.
#[derive(Debug, Clone)]
pub(super) struct Affected {
    pub(super) object: Object,
    /// Why it is affected. `None` if unknown.
    reason: Option<String>,
}

impl Affected {
    /// Returns a named object. An empty reason, as the status has it for an unknown one, is left out.
    pub(super) fn new(object: impl Into<String>, reason: impl Into<String>) -> Self {
        Self { object: Object::Named(object.into()), reason: non_empty(reason.into()) }
    }

    pub(super) fn without_reason(object: impl Into<String>) -> Self {
        Self { object: Object::Named(object.into()), reason: None }
    }

    pub(super) fn failed_step(message: impl Into<String>) -> Self {
        Self { object: Object::FailedStep { message: message.into() }, reason: None }
    }

    pub(super) fn this_node(reason: String) -> Self {
        Self { object: Object::ThisNode, reason: non_empty(reason) }
    }

    /// Returns `OBJECT (since TIME, REASON)`, without the parts that say nothing. `began` is when this object
    /// was affected.
    pub(super) fn describe(&self, began: u64, problem_began: u64) -> String {
        let mut notes = Vec::new();
        if began > problem_began + OWN_TIME_AFTER_SECS {
            notes.push(format!("since {}", timestamp(began)));
        }
        if let Some(reason) = &self.reason {
            notes.push(reason.clone());
        }

        match &self.object {
            Object::ThisNode => notes.join(", "),
            Object::Named(label) | Object::FailedStep { message: label } => {
                if notes.is_empty() {
                    label.clone()
                } else {
                    format!("{label} ({})", notes.join(", "))
                }
            }
        }
    }
}

fn non_empty(text: String) -> Option<String> {
    if text.is_empty() { None } else { Some(text) }
}

/// All problems at one moment. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Problems {
    /// Those that are quick to find. They decide whether the node is ready.
    pub(super) immediate: Arc<[Problem]>,
    /// The others. A request for an address does not wait for their update.
    pub(super) periodic: Arc<[Problem]>,
}

impl Problems {
    pub fn iter(&self) -> impl Iterator<Item = &Problem> {
        self.immediate.iter().chain(self.periodic.iter())
    }

    /// Returns the problems that make the node not ready.
    pub fn blocking(&self) -> impl Iterator<Item = &Problem> {
        self.iter().filter(|problem| problem.kind.category().blocks_pods())
    }

    fn of(&self, category: ProblemCategory) -> impl Iterator<Item = &Problem> {
        self.iter().filter(move |problem| problem.kind.category() == category)
    }

    /// Sets `waiting_for` and `warnings`.
    pub(super) fn write_sentences(&self, status: &mut Status) {
        status.waiting_for = self.blocking().flat_map(Problem::sentences).collect();
        status.warnings = self.of(ProblemCategory::Warning).flat_map(Problem::sentences).collect();
    }

    /// Returns one problem per line of `weave status`, the worst first.
    pub(super) fn lines(&self) -> Vec<Problem> {
        let mut lines: Vec<Problem> = self.iter().filter(|problem| problem.has_own_line()).cloned().collect();
        lines.extend(self.not_ready_line());

        // The peers of a revoked node are well, and the advice to remove them would be wrong.
        if self.iter().any(|problem| problem.kind == ProblemKind::NotAdmitted) {
            lines.retain(|line| line.kind != ProblemKind::UnreachablePeers);
        }

        if self.iter().any(|problem| problem.kind == ProblemKind::DamagingPath) {
            for line in lines.iter_mut().filter(|line| line.kind == ProblemKind::SlowPath) {
                line.remedy = Some(DAMAGED_PATH_REMEDY.to_owned());
            }
        }

        lines.sort_by_cached_key(|line| {
            let category = line.kind.category();
            (category.severity(), category, line.summary.clone())
        });
        lines.dedup_by(|one, other| one.summary == other.summary);
        lines
    }

    /// Joins all problems of the category `NotReady`. The reasons of their objects precede their summaries.
    fn not_ready_line(&self) -> Option<Problem> {
        let problems: Vec<&Problem> = self.of(ProblemCategory::NotReady).collect();
        let first = problems.first()?;

        let mut parts = Vec::new();
        for affected in problems.iter().flat_map(|problem| &problem.affected) {
            parts.extend(affected.reason.as_deref());
        }
        parts.extend(problems.iter().map(|problem| problem.summary.as_str()));

        Some(Problem {
            kind: first.kind,
            summary: "no pod can be attached".to_owned(),
            // Times are stored by object. Without a named object, the line keeps its time when the reason
            // changes.
            affected: vec![Affected::this_node(parts.join("; "))],
            remedy: problems.iter().find_map(|problem| problem.remedy.clone()),
        })
    }
}
