//! The configuration of a locked mesh, and the edits with which commands change it.
//!
//! The *configuration* is the settings, the routes and the policies. Members and invitations are no part of it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::peer::members::{PolicyBundle, PolicyHash};
pub use crate::peer::query::Author;
use crate::routes::{Destination, Route};

/// What the member list says about settings, routes and policies.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Configuration {
    /// The stored values by their keys, without the one that has the routes.
    pub settings: BTreeMap<String, String>,
    /// The longest prefix is first.
    pub routes: Vec<Route>,
    /// `None` if policies were never applied.
    pub policies: Option<PolicyHash>,
}

/// A change of the configuration, which is made as a whole or not at all.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Edit {
    /// The configuration that the client has seen. The edit fails if a part that it names has changed since.
    pub base: Configuration,
    /// The new values. An empty one removes its key.
    pub settings: BTreeMap<String, String>,
    /// `None` if the edit names no route.
    pub routes: Option<RouteEdit>,
    /// `None` if the edit does not name the policies.
    pub policies: Option<PolicyEdit>,
}

/// A change of the routes. A new exit node needs the name of a member as its `peer`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
pub enum RouteEdit {
    /// Adds a route, or replaces the one with the same destination and namespaces.
    Add(Route),
    /// Removes a route, or some of its namespaces.
    Remove {
        /// Its destination.
        to: Destination,
        /// The namespaces. Empty for the route of all containers.
        from: Vec<String>,
    },
    /// Replaces all routes.
    Replace(Vec<Route>),
}

/// What an edit does to the policies.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PolicyEdit {
    /// Only requires that they are still those of [`Edit::base`].
    Keep,
    /// Replaces all of them. The client has checked the manifests.
    Replace(PolicyBundle),
}

impl Edit {
    /// Returns the new policies, if the edit replaces them.
    pub const fn bundle(&self) -> Option<&PolicyBundle> {
        match &self.policies {
            Some(PolicyEdit::Replace(bundle)) => Some(bundle),
            Some(PolicyEdit::Keep) | None => None,
        }
    }
}

/// The configuration before and after an edit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(missing_docs, reason = "the names explain the fields")]
pub struct Transition {
    pub before: Configuration,
    pub after: Configuration,
}
