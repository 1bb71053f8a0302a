//! Turns the objects that the watchers report into changes for the task that enforces network policies.

use std::collections::BTreeMap;

use kube::{Resource, ResourceExt};
use weave_manifests::ignored_annotations;
use weave_policy::{Change, ObjectName, Policy, Problem, Update};
use weave_proto::text::abridged_with;
use weave_reporting::notes::ProblemKind;

use super::{PolicyFeed, Source};
use crate::api::ApiError;
use crate::watcher::ObjectSink;

/// Maximum number of problems of policies in the status. The log has all.
const MAX_SHOWN_PROBLEMS: usize = 3;

/// Sends the policies of one kind.
pub(super) struct PolicySink<'a, K> {
    pub(super) feed: &'a PolicyFeed<'a>,
    pub(super) source: Source,
    /// The field `kind` of these objects.
    pub(super) object_kind: &'static str,
    /// The kind of warnings about the contents of these policies.
    pub(super) problem_kind: ProblemKind,
    pub(super) trim: fn(K) -> (Policy, Vec<Problem>),
    pub(super) to_change: fn(Update<ObjectName, Policy>) -> Change,
    /// Has an entry for every policy, also for one without problems.
    pub(super) problems_by_policy: BTreeMap<ObjectName, Vec<Problem>>,
}

impl<K> PolicySink<'_, K> {
    fn has_policies(&self) -> bool {
        !self.problems_by_policy.is_empty()
    }

    /// Records a policy. Logs its problems if they are new.
    fn record_policy(&mut self, name: ObjectName, problems: Vec<Problem>) {
        if self.problems_by_policy.get(&name) != Some(&problems) {
            for Problem { object, field, reason } in &problems {
                tracing::warn!(object, field, reason, "a network policy has an unusable field");
            }
        }
        self.problems_by_policy.insert(name, problems);
    }

    /// Shows the problems in the status, and starts the other watchers if there are policies now.
    fn publish(&self) {
        let problems = Vec::from_iter(self.problems_by_policy.values().flatten());
        let hint = if problems.len() > MAX_SHOWN_PROBLEMS { ", see the log" } else { "" };
        let text = abridged_with("; ", problems, MAX_SHOWN_PROBLEMS) + hint;
        self.feed.notes.show(self.problem_kind, if text.is_empty() { None } else { Some(text) });

        self.feed.kinds_in_use.send_if_modified(|kinds| {
            if self.has_policies() { kinds.insert(self.source) } else { kinds.remove(&self.source) }
        });
    }
}

impl<K: Resource> ObjectSink<K> for PolicySink<'_, K> {
    type Name = ObjectName;
    type Object = (Policy, Vec<Problem>);

    fn trim(&mut self, object: K) -> (ObjectName, Self::Object) {
        let keys = Vec::from_iter(object.annotations().keys().cloned());
        let (policy, mut problems) = (self.trim)(object);
        problems.extend(ignored_annotations(self.object_kind, &policy.to_string(), &keys));
        if policy.domains().next().is_some() {
            self.feed.has_seen_domains.send_replace(true);
        }
        (policy.object_name(), (policy, problems))
    }

    async fn apply(&mut self, update: Update<ObjectName, Self::Object>) {
        let update = match update {
            Update::All(listed) => {
                self.problems_by_policy.retain(|name, _| listed.contains_key(name));
                let mut policies = BTreeMap::new();
                for (name, (policy, problems)) in listed {
                    self.record_policy(name.clone(), problems);
                    policies.insert(name, policy);
                }
                Update::All(policies)
            }
            Update::One(name, Some((policy, problems))) => {
                self.record_policy(name.clone(), problems);
                Update::One(name, Some(policy))
            }
            Update::One(name, None) => {
                self.problems_by_policy.remove(&name);
                Update::One(name, None)
            }
        };
        self.publish();

        let change = (self.to_change)(update);
        if self.has_policies() {
            self.feed.send_policies(change).await;
        } else {
            // `send_policies` would wait for the list of pods, which is requested only while there are
            // policies.
            self.feed.send(change).await;
        }
    }

    fn set_error(&mut self, error: Option<&ApiError>) {
        self.feed.errors.set(self.source, error);
    }
}

/// Sends the objects of one kind that policies select, unless their needed parts are unchanged.
pub(super) struct SelectedSink<'a, N, T, F> {
    pub(super) feed: &'a PolicyFeed<'a>,
    pub(super) source: Source,
    /// Returns the name and the needed parts of an object. It also receives [`Self::known`], to share their
    /// memory.
    pub(super) trim: F,
    pub(super) to_change: fn(Update<N, T>) -> Change,
    /// The objects that the receiver of the changes has.
    pub(super) known: BTreeMap<N, T>,
}

impl<K, N, T, F> ObjectSink<K> for SelectedSink<'_, N, T, F>
where
    N: Ord + Clone + Send,
    T: PartialEq + Clone + Send,
    F: FnMut(&K, &BTreeMap<N, T>) -> (N, T) + Send,
{
    type Name = N;
    type Object = T;

    fn trim(&mut self, object: K) -> (N, T) {
        (self.trim)(&object, &self.known)
    }

    async fn apply(&mut self, update: Update<N, T>) {
        match &update {
            Update::One(name, object) if self.known.get(name) == object.as_ref() => return,
            Update::One(name, Some(object)) => {
                self.known.insert(name.clone(), object.clone());
            }
            Update::One(name, None) => {
                self.known.remove(name);
            }
            Update::All(listed) => {
                // Free the old map first. `clone_from` alone would keep it until the copy is complete.
                self.known.clear();
                self.known.clone_from(listed);
            }
        }

        let is_list = matches!(update, Update::All(_));
        self.feed.send((self.to_change)(update)).await;
        if is_list {
            self.feed.listed.send_if_modified(|kinds| kinds.insert(self.source));
        }
    }

    fn set_error(&mut self, error: Option<&ApiError>) {
        self.feed.errors.set(self.source, error);
    }
}
