//! Describes how the settings and routes differ before and after an edit.

use weave_exit_routes::{MAX_EXCEPTIONS, is_same};
use weave_proto::local::configuration::Transition;
use weave_proto::local::members::AbsenceMark;
use weave_proto::local::status::{MembershipStatus, Status};
use weave_proto::name::bytes_to_hex;
use weave_proto::routes::Route;
use weave_proto::text::abridged;
use weave_settings::shared;
use weave_settings::table::{Setting, TABLE, Values};
use weave_status::absence::marks;
use weave_status::peers::{is_revoked, member_names};
use weave_status::routes::exit_names;

use crate::members::Change;

/// Returns the settings of `weave set`.
pub(crate) fn shared_settings() -> impl Iterator<Item = &'static Setting> {
    TABLE.iter().filter(|setting| setting.is_shared())
}

pub(super) fn changed_settings(
    Transition { before, after }: &Transition,
) -> impl Iterator<Item = &'static Setting> {
    shared_settings().filter(|setting| before.settings.get(setting.name) != after.settings.get(setting.name))
}

/// Returns each route that differs, with its old and its new version.
fn changed_routes(Transition { before, after }: &Transition) -> Vec<(&Route, [Option<&Route>; 2])> {
    let mut changed: Vec<(&Route, _)> = Vec::new();
    for route in before.routes.iter().chain(&after.routes) {
        let [old, new] = [before, after].map(|side| side.routes.iter().find(|other| is_same(other, route)));
        if old != new && changed.iter().all(|(listed, _)| !is_same(listed, route)) {
            changed.push((route, [old, new]));
        }
    }
    changed
}

/// Returns the changed values for the JSON.
pub(super) fn changes(transition: &Transition) -> Vec<Change> {
    let Transition { before, after } = transition;
    let change = |key: &str, [old, new]: [Option<String>; 2]| Change { key: key.to_owned(), old, new };
    let mut changes = Vec::new();
    for Setting { name, .. } in changed_settings(transition) {
        changes.push(change(name, [before, after].map(|side| side.settings.get(*name).cloned())));
    }
    for (route, versions) in changed_routes(transition) {
        changes.push(change(&format!("route {route}"), versions.map(|version| version.map(path))));
    }
    if before.policies != after.policies {
        changes.push(change("policies", [before, after].map(|side| Some(bytes_to_hex(&side.policies?.0)))));
    }
    changes
}

/// Returns a line for each changed setting and route.
pub(super) fn lines(status: &Status, transition: &Transition) -> Vec<String> {
    let mut lines = Vec::new();
    for setting in changed_settings(transition) {
        let sides = [&transition.before, &transition.after];
        let [old, new] = sides.map(|side| shown_value(status, &side.settings, setting));
        lines.push(format!("change {}: {old} -> {new}", setting.name));
    }
    for (route, versions) in changed_routes(transition) {
        lines.push(match versions.map(|version| version.map(path)) {
            [Some(old), Some(new)] => format!("change the route to {route}: {old} -> {new}"),
            [Some(old), None] => format!("remove the route to {route}: {old}"),
            [None, new] => format!("add    the route to {route}: {}", new.unwrap_or_default()),
        });
    }
    lines
}

/// Returns the effects of the new settings that the operator may not expect.
pub(super) fn notes(status: &Status, transition: &Transition) -> Vec<String> {
    let Transition { before, after } = transition;
    let general = changed_settings(transition).filter_map(|setting| setting.after_change);
    let general = general.chain(shared::encryption_note(&before.settings, &after.settings));
    general.map(str::to_owned).chain(lost_marks(status, &after.settings)).collect()
}

/// Returns a note for each member that loses its [`AbsenceMark`] with these values. The printed change does
/// not always show that, because a value can name an invitation in place of its members.
fn lost_marks(status: &Status, after: &Values) -> Vec<String> {
    let mesh = status.membership.as_deref().cloned().unwrap_or_default();
    let old = marks(&mesh);
    let new = marks(&MembershipStatus { settings: after.clone(), ..mesh });
    let mut notes = Vec::new();
    for (peer, name) in member_names(status) {
        match old.get(&peer).filter(|mark| new.get(&peer) != Some(mark)) {
            Some(AbsenceMark::OftenOff) => notes.push(format!("{name} no longer counts as often off")),
            Some(AbsenceMark::Temporary(_)) => {
                notes.push(format!("{name} is no longer revoked after an absence"))
            }
            None => {}
        }
    }
    notes
}

/// Returns a value for the operator, or what applies if it is not set.
pub(crate) fn shown_value(status: &Status, values: &Values, setting: &Setting) -> String {
    let unset = if setting.has_option() { "(each node's own)" } else { setting.default };
    with_host_names(status, values, setting).unwrap_or_else(|| unset.to_owned())
}

/// Returns a value with host names in place of peer names. The mark of a revoked node has no effect, and is
/// left out.
pub(crate) fn with_host_names(status: &Status, values: &Values, setting: &Setting) -> Option<String> {
    let value = values.get(setting.name)?;
    // The options of `weave launch` name no members.
    if setting.has_option() {
        return Some(value.clone());
    }

    let members = member_names(status);
    let mut shown = Vec::new();
    for item in value.split(',') {
        match item.parse().ok() {
            Some(peer) if setting.marks_members && is_revoked(status, peer) => {}
            Some(peer) => shown.push(members.get(&peer).map_or(item, String::as_str)),
            None => shown.push(item),
        }
    }
    if shown.is_empty() { None } else { Some(shown.join(",")) }
}

/// Returns the exit nodes and the exceptions of a route.
pub(crate) fn path(route: &Route) -> String {
    if route.except.is_empty() {
        return format!("via {}", exit_names(route));
    }
    format!("via {}, except to {}", exit_names(route), abridged(&route.except, MAX_EXCEPTIONS))
}
