//! Applies an edit to the configuration of a locked mesh, unless that would overwrite an unseen change.
//!
//! An edit has the configuration that its author has seen, and names some parts of it: settings, routes, or the
//! policies. It is a compare-and-swap of these parts. So concurrent edits of different parts both succeed, and of
//! two that differ about one part, the later one fails.

use std::collections::BTreeMap;

use weave_exit_routes::stored::{self, StoredError};
use weave_exit_routes::{RouteError, RouteList};
use weave_proto::local::configuration::{Configuration, Edit, RouteEdit};
use weave_proto::peer::members::MemberList;
use weave_proto::routes::{Route, SETTING};

use crate::lists::policy_hash;

/// The reason why an edit is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EditError {
    /// Has the parts that differ from those that the edit's author has seen.
    #[error(
        "nothing was changed, because another command has changed {0} in the meantime: check the mesh, and repeat \
         this command"
    )]
    Conflict(String),
    /// The routes would be invalid.
    #[error(transparent)]
    Route(#[from] RouteError),
}

/// Returns the configuration in a member list.
///
/// # Errors
/// Returns an error if a later version has written routes that this one does not understand.
pub fn read(list: &MemberList) -> Result<Configuration, StoredError> {
    let mut settings = list.settings.value.clone();
    settings.remove(SETTING);
    Ok(Configuration { settings, routes: stored::read(list)?.into(), policies: list.policies.value })
}

/// Returns the configuration after an edit. An edit that has been made already succeeds, and changes nothing, so
/// a client can repeat one whose answer is lost.
///
/// # Errors
/// Returns an error if a part that the edit names has changed since its base, or if the routes would be invalid.
pub fn apply(present: &Configuration, edit: &Edit) -> Result<Configuration, EditError> {
    let changed = differing_parts(edit, &edit.base, present);
    if changed.is_empty() || differing_parts(edit, &overwrite(&edit.base, edit)?, present).is_empty() {
        Ok(overwrite(present, edit)?)
    } else {
        Err(EditError::Conflict(changed.join(", ")))
    }
}

/// Returns the result of an edit, whatever its base is.
fn overwrite(configuration: &Configuration, edit: &Edit) -> Result<Configuration, RouteError> {
    let mut settings = configuration.settings.clone();
    settings.extend(edit.settings.clone());
    settings.retain(|_, value| !value.is_empty());

    let routes = RouteList::new(configuration.routes.clone())?;
    let routes = match &edit.routes {
        None => routes,
        Some(RouteEdit::Add(route)) => routes.with(route.clone())?,
        Some(RouteEdit::Remove { to, from }) => routes.without(*to, from)?,
        Some(RouteEdit::Replace(all)) => RouteList::new(all.clone())?,
    };
    let policies = edit.bundle().map(policy_hash).or(configuration.policies);
    Ok(Configuration { settings, routes: routes.into(), policies })
}

/// Returns the parts that the edit names, and in which the two configurations differ.
fn differing_parts<'a>(edit: &'a Edit, one: &Configuration, other: &Configuration) -> Vec<&'a str> {
    let keys = edit.settings.keys().filter(|key| one.settings.get(*key) != other.settings.get(*key));
    let mut parts = Vec::from_iter(keys.map(String::as_str));
    if edit.routes.as_ref().is_some_and(|edit| named_routes(edit, one) != named_routes(edit, other)) {
        parts.push("the routes");
    }
    if edit.policies.is_some() && one.policies != other.policies {
        parts.push("the policies");
    }
    parts
}

/// Returns the routes that an edit names. Each is split into one route per namespace, because the namespaces of a
/// route can be removed one by one.
fn named_routes(edit: &RouteEdit, configuration: &Configuration) -> BTreeMap<String, Route> {
    let is_named = |route: &Route| {
        let (to, from) = match edit {
            RouteEdit::Add(added) => (added.to, &added.from),
            RouteEdit::Remove { to, from } => (*to, from),
            RouteEdit::Replace(_) => return true,
        };
        route.to == to && (route.from == *from || route.from.iter().any(|name| from.contains(name)))
    };
    let mut split = Vec::new();
    for route in &configuration.routes {
        if route.from.is_empty() {
            split.push(route.clone());
        }
        split.extend(route.from.iter().map(|name| Route { from: vec![name.clone()], ..route.clone() }));
    }
    split.into_iter().filter(is_named).map(|route| (route.to_string(), route)).collect()
}
