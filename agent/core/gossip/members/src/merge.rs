//! Merges lists that were written without knowledge of each other.
//!
//! The entries of a list are an observed-remove set without tombstones: a list that has seen the stamp of an
//! entry, and lacks the entry, has removed it.

use std::collections::{BTreeMap, BTreeSet};

use weave_proto::peer::members::{MemberList, SeenStamps, SignedList, Stamp, Stamped};
use weave_proto::routes;

/// The values of `weave set`, by key.
pub(crate) type Values = BTreeMap<String, String>;

/// The restrictive settings, as keys and values, that hold if any of the merged lists has them. Only the
/// admin node knows which list has changed them, so the other nodes choose the safe value.
pub(crate) const PROTECTIONS: [(&str, &str); 3] =
    [("encrypt", "true"), ("no-gateway", "true"), ("trusted-subnets", "off")];

/// Returns the list on which an agent acts. It does not depend on the order of the lists, and covers each of
/// them. `None` without a list.
pub(crate) fn merge(signed: &[SignedList]) -> Option<MemberList> {
    let lists: Vec<_> = signed.iter().map(|signed| &signed.list).collect();
    if let [only] = lists[..] {
        return Some(only.clone());
    }

    let mut merged = union(&lists)?;
    resolve_conflicts(&mut merged);
    merged.settings.value = safest_settings(&heads(&lists, |list| &list.settings));
    Some(merged)
}

/// Returns the lists whose value of a field no other list has knowingly replaced.
pub(crate) fn heads<'a, T>(
    lists: &[&'a MemberList],
    field: fn(&MemberList) -> &Stamped<T>,
) -> Vec<&'a MemberList> {
    let mut heads = Vec::new();
    for &list in lists {
        let stamp = field(list).stamp;
        let is_replaced = lists.iter().any(|other| field(other).stamp > stamp && other.seen.contains(stamp));
        if !is_replaced {
            heads.push(list);
        }
    }
    heads
}

/// Returns the settings with the highest stamp, the protections of all lists, and the latest routes.
pub(crate) fn safest_settings(lists: &[&MemberList]) -> Values {
    let Some(latest) = lists.iter().map(|list| &list.settings).max() else { return Values::new() };
    let mut values = latest.value.clone();
    for (key, value) in lists.iter().flat_map(|list| &list.settings.value) {
        if PROTECTIONS.contains(&(key.as_str(), value.as_str())) {
            values.insert(key.clone(), value.clone());
        }
    }
    // A list that lacks routes may never have seen them, and containers would then leave through their own node.
    let with_routes =
        lists.iter().filter_map(|list| Some((&list.settings, list.settings.value.get(routes::SETTING)?)));
    if let Some((_, latest_routes)) = with_routes.max() {
        values.insert(routes::SETTING.to_owned(), latest_routes.clone());
    }
    values
}

/// Returns true if `other` would neither add to `list` nor remove from it.
///
/// The seen stamps alone cannot decide this: `list` counts all stamps up to its [floor](SeenStamps::floor) as
/// seen, and that can include a revocation that only `other` has.
pub(crate) fn covers(list: &MemberList, other: &MemberList) -> bool {
    // `union` reorders the entries, so both sides must pass through it.
    union(&[list, other]) == union(&[list])
}

/// Returns the list with the changes of all lists. Its entries are in the order of their stamps. `None`
/// without a list.
fn union(lists: &[&MemberList]) -> Option<MemberList> {
    Some(MemberList {
        admin_key: lists.first()?.admin_key,
        seen: seen_by_any(lists),
        admin_node: lists.iter().map(|list| list.admin_node).max()?,
        locked: lists.iter().map(|list| list.locked).max()?,
        members: surviving_entries(lists, |list| &list.members, |entry| entry.stamp),
        invitations: surviving_entries(lists, |list| &list.invitations, |entry| entry.stamp),
        ended: surviving_entries(lists, |list| &list.ended, |entry| entry.stamp),
        revoked: surviving_entries(lists, |list| &list.revoked, |entry| entry.stamp),
        settings: lists.iter().map(|list| &list.settings).max()?.clone(),
        policies: lists.iter().map(|list| list.policies).max()?,
    })
}

fn seen_by_any(lists: &[&MemberList]) -> SeenStamps {
    let floor = lists.iter().map(|list| list.seen.floor).max().unwrap_or(0);
    let mut seen = SeenStamps { floor, writers: BTreeMap::new() };
    for stamp in lists.iter().flat_map(|list| list.seen.stamps()) {
        if !seen.contains(stamp) {
            seen.writers.insert(stamp.writer, stamp.number);
        }
    }
    seen
}

/// Returns the newest form of each of the `entries` that no list has removed. If an entry changes, it keeps
/// its stamp and becomes greater.
fn surviving_entries<E: Clone + Ord>(
    lists: &[&MemberList],
    entries: fn(&MemberList) -> &[E],
    stamp_of: fn(&E) -> Stamp,
) -> Vec<E> {
    let mut newest: BTreeMap<Stamp, &E> = BTreeMap::new();
    for entry in lists.iter().flat_map(|list| entries(list)) {
        let known = newest.entry(stamp_of(entry)).or_insert(entry);
        *known = entry.max(*known);
    }

    for list in lists {
        let present: BTreeSet<Stamp> = entries(list).iter().map(stamp_of).collect();
        newest.retain(|stamp, _| present.contains(stamp) || !list.seen.contains(*stamp));
    }
    newest.into_values().cloned().collect()
}

/// Decides between entries that two admin nodes wrote about the same peer or invitation. A revocation wins
/// over an admission. Otherwise the older entry stays.
fn resolve_conflicts(list: &mut MemberList) {
    let mut revoked = BTreeSet::new();
    let mut ended = BTreeSet::new();
    list.revoked.retain(|peer| revoked.insert(peer.name));
    list.ended.retain(|invitation| ended.insert(invitation.id));

    list.members.retain(|member| {
        !revoked.contains(&member.name) && member.predecessor.is_none_or(|name| !revoked.contains(&name))
    });
    list.members.sort_by_key(|member| (member.name, member.stamp));
    list.members.dedup_by_key(|member| member.name);

    // Each admin node has counted only its own admissions.
    let mut admitted = BTreeMap::new();
    for id in list.members.iter().filter_map(|member| member.invitation) {
        *admitted.entry(id).or_insert(0) += 1;
    }
    for invitation in &mut list.invitations {
        let members = admitted.get(&invitation.id()).copied().unwrap_or(0);
        invitation.used = members.min(invitation.uses).max(invitation.used);
    }
}
