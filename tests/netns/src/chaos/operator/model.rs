//! Holds what the commands have claimed, as the set of states that the fleet may have. It does no I/O.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};

use crate::command::Finished;

/// Something that a command can change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    /// The value is empty if the mesh lacks this key.
    Setting(&'static str),
    /// The value is the guarded port that is open. It is empty without policies.
    Policies,
    /// The value is the number of members with this host name.
    Members(&'static str),
}

/// A state has all subjects, and a change only those that the operator has named.
pub(super) type Values = BTreeMap<Subject, String>;

/// What the answer of a command says about its change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Claim {
    /// All connected nodes have it.
    Confirmed,
    /// It is made, but some connected nodes lack it.
    Saved,
    /// Nothing has changed.
    Refused,
    /// The command has lost its agent, so the change is whole or absent.
    Unknown,
}

impl Claim {
    pub(super) fn from_answer(answer: &Finished, was_agent_killed: bool) -> Self {
        let text = answer.output().to_lowercase();
        if answer.success() {
            Self::Confirmed
        } else if text.contains("the change. not yet") || text.contains("the change is saved") {
            Self::Saved
        } else if was_agent_killed && !text.contains("nothing was changed") {
            Self::Unknown
        } else {
            Self::Refused
        }
    }
}

#[derive(Debug)]
pub(super) struct Model {
    /// The states that the fleet may have once all nodes have met.
    possible: BTreeSet<Values>,
    /// The states that a node may have until then.
    recent: BTreeSet<Values>,
}

impl Model {
    pub(super) fn new(state: Values) -> Self {
        let possible = BTreeSet::from([state]);
        Self { recent: possible.clone(), possible }
    }

    pub(super) fn handle_claim(&mut self, change: &Values, claim: Claim) {
        let apply = |state: &Values| state.clone().into_iter().chain(change.clone()).collect();
        let changed: BTreeSet<Values> = self.possible.iter().map(apply).collect();
        match claim {
            Claim::Confirmed | Claim::Saved => self.possible = changed,
            Claim::Unknown => self.possible.extend(changed),
            Claim::Refused => {}
        }
        self.recent.extend(self.possible.clone());
    }

    /// Returns whether any node may have this value now.
    pub(super) fn allows(&self, subject: Subject, value: &str) -> bool {
        self.recent.iter().any(|state| state[&subject] == value)
    }

    /// Returns whether all nodes must have this value now.
    pub(super) fn requires(&self, subject: Subject, value: &str) -> bool {
        self.recent.iter().all(|state| state[&subject] == value)
    }

    /// Returns the value that the fleet will have. `None` if an answer has left that open.
    pub(super) fn certain_value(&self, subject: Subject) -> Option<String> {
        let value = &self.possible.first()?[&subject];
        self.possible.iter().all(|state| state[&subject] == *value).then(|| value.clone())
    }

    /// Checks the state on which the nodes agree. `losses` is the text with which the hub names dropped changes.
    pub(super) fn check(&self, observed: &Values, losses: &str) -> Result<()> {
        let is_named = |subject| match subject {
            Subject::Setting(name) | Subject::Members(name) => losses.contains(name),
            Subject::Policies => losses.contains("policies"),
        };
        let unexplained = |state: &Values| {
            let mut expected = state.clone();
            expected.retain(|subject, _| !is_named(*subject));
            differences(&expected, observed)
        };
        let fewest = self.possible.iter().map(unexplained).min_by_key(Vec::len).unwrap_or_default();
        ensure!(fewest.is_empty(), "against the commands' answers, {}", fewest.join(", and "));
        Ok(())
    }
}

/// Describes each of the `expected` values that a state lacks.
pub(super) fn differences(expected: &Values, state: &Values) -> Vec<String> {
    let wrong = expected.iter().filter(|(subject, value)| state[subject] != **value);
    wrong
        .map(|(subject, value)| format!("{subject:?} is {:?} instead of {value:?}", state[subject]))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENCRYPT: Subject = Subject::Setting("encrypt");

    fn state(encrypt: &str, mtu: &str) -> Values {
        [(ENCRYPT, encrypt.to_owned()), (Subject::Setting("mtu"), mtu.to_owned())].into()
    }

    #[test]
    fn claim_allows_the_old_or_new_state_but_no_mixture() {
        let old = state("true", "1400");
        let new = state("false", "1300");
        for (claim, allows_old, allows_new) in [
            (Claim::Confirmed, false, true),
            (Claim::Saved, false, true),
            (Claim::Refused, true, false),
            (Claim::Unknown, true, true),
        ] {
            let mut model = Model::new(old.clone());
            model.handle_claim(&new, claim);
            assert_eq!(model.check(&old, "").is_ok(), allows_old, "{claim:?}");
            assert_eq!(model.check(&new, "").is_ok(), allows_new, "{claim:?}");
            assert!(model.check(&state("true", "1300"), "").is_err(), "{claim:?}");
            assert_eq!(model.requires(ENCRYPT, "true"), !allows_new, "{claim:?}");
            assert!(model.allows(ENCRYPT, "true"), "{claim:?}");
        }
    }

    #[test]
    fn named_loss_excuses_only_its_own_subject() {
        let model = Model::new(state("true", "1400"));
        assert!(model.check(&state("true", "1300"), "mtu=1400 is lost").is_ok());
        assert!(model.check(&state("false", "1300"), "mtu=1400 is lost").is_err());
    }
}
