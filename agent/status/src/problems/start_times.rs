//! Remembers since when each problem exists, and since when it affects each of its objects.
//!
//! Times are seconds since 1970. A *complete* status lists all peers, and a *brief* one lists none.

use std::collections::BTreeMap;

use weave_proto::local::status::{ProblemCategory, ProblemStatus};
use weave_proto::text::abridged;

use super::model::{Affected, MAX_NAMED, Object, Problem};

/// Since when each subject has a problem of a category.
type Times = BTreeMap<(ProblemCategory, Subject), u64>;

/// What keeps its start time from one update to the next.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Object(Object),
    /// A problem that names no objects, by its summary.
    WholeProblem(String),
}

impl From<&Affected> for Subject {
    fn from(affected: &Affected) -> Self {
        Self::Object(affected.object.clone())
    }
}

#[derive(Debug, Default)]
pub(super) struct StartTimes {
    current: Times,
    /// The value of `current` after the last complete status. A brief status lacks some problems, which must
    /// keep their times.
    of_complete: Times,
    was_updated: bool,
}

impl StartTimes {
    /// Like [`Self::update`], for a complete status. A problem of the last complete status keeps its time, even if
    /// the brief ones in between could not show it.
    pub(super) fn update_complete(
        &mut self,
        lines: Vec<Problem>,
        agent_started: u64,
        now: u64,
    ) -> Vec<ProblemStatus> {
        for (key, began) in std::mem::take(&mut self.of_complete) {
            self.current.entry(key).or_insert(began);
        }
        let dated = self.update(lines, agent_started, now);
        self.of_complete = self.current.clone();
        dated
    }

    /// Lets a problem and its objects begin at `began`, unless they have a time already.
    pub(super) fn backdate(&mut self, problem: &Problem, began: u64) {
        let objects = problem.affected.iter().map(Subject::from);
        for subject in objects.chain([Subject::WholeProblem(problem.summary.clone())]) {
            self.current.entry((problem.kind.category(), subject)).or_insert(began);
        }
    }

    /// Returns the lines with their times, and forgets the times of all other problems and objects.
    pub(super) fn update(&mut self, lines: Vec<Problem>, agent_started: u64, now: u64) -> Vec<ProblemStatus> {
        // A problem at the first call may be older than the agent. It counts from the agent's start.
        let noticed = if self.was_updated { now } else { agent_started };
        self.was_updated = true;

        let earlier = std::mem::take(&mut self.current);
        lines.into_iter().map(|line| self.track_line(line, &earlier, noticed)).collect()
    }

    fn track_line(&mut self, line: Problem, earlier: &Times, noticed: u64) -> ProblemStatus {
        let category = line.kind.category();
        let mut times = Vec::new();
        for affected in &line.affected {
            times.push(self.keep_time((category, affected.into()), earlier, noticed));
        }
        let Some(since) = times.iter().copied().min() else {
            let subject = Subject::WholeProblem(line.summary.clone());
            let since = self.keep_time((category, subject), earlier, noticed);
            return line.into_status(since, None);
        };

        let texts = line.affected.iter().zip(times).map(|(affected, began)| affected.describe(began, since));
        let detail = abridged(texts, MAX_NAMED);
        line.into_status(since, Some(detail))
    }

    /// Records and returns since when a subject is affected: its `earlier` time, or else `noticed`.
    fn keep_time(&mut self, key: (ProblemCategory, Subject), earlier: &Times, noticed: u64) -> u64 {
        let began = earlier.get(&key).copied().unwrap_or(noticed);
        self.current.insert(key, began);
        began
    }
}
