//! Checks whether two peers may have a link.
//!
//! A *hello* is the message with which each end of a new connection states its name, wire versions and
//! address range. Both ends check the same two hellos, and each closes the connection on its own. So
//! [`check_hellos`] is symmetric: both ends get the same result and the same text. There is one exception: if
//! a peer knows the other's name with another key, only this peer can object.
//!
//! The result is the first problem in this order: identity, wire version, release, address range, first
//! split, number of founders. The *first split* is the initial division of the address range, which the
//! hello's `universe` identifies. Its *founders* are the peers that must agree on it.

use std::fmt;
use std::net::SocketAddr;

use weave_proto::peer::{Features, Hello, Refusal, RefusalCode, WireVersion};
use weave_proto::{PeerKey, codec};

/// What the operator does about two running agents with the same identity.
pub(crate) const CLONE_REMEDY: &str =
    "to make the clone a new peer, stop its agent, remove its data directory and start it again";

/// What one end of a connection has sent, and the key that it has proven.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HelloSide<'a> {
    pub(crate) hello: &'a Hello,
    pub(crate) key: PeerKey,
}

/// Returns the highest common wire version. `known` is the key that this peer knows the other's name with, if
/// any. If the peers may not have a link, returns the refusal to close the connection with.
pub(crate) fn check_hellos(
    mine: HelloSide<'_>,
    theirs: HelloSide<'_>,
    known: Option<PeerKey>,
) -> Result<WireVersion, Refusal> {
    check_identity(mine, theirs, known)?;
    let (one, other) = in_order(mine, theirs);
    let version = common_version(one, other)?;
    check_release(one)?;
    check_release(other)?;
    check_range(one, other)?;
    check_universe(one, other)?;
    check_founders(one, other)?;
    Ok(version)
}

/// Returns the refusal for two running agents with the same identity.
pub(crate) fn duplicate_identity_refusal(one: HelloSide<'_>, other: HelloSide<'_>) -> Refusal {
    let (one, other) = in_order(one, other);
    let key = one.key;
    let both = format!("{} and {}", describe_agent(one), describe_agent(other));
    let text = format!("two running agents hold one identity: {both}, both with key {key}; {CLONE_REMEDY}");
    Refusal { code: RefusalCode::NameCollision, text }
}

/// Adds the address of the agent that keeps the identity to a refusal.
pub(crate) fn with_original(refusal: Refusal, original: SocketAddr) -> Refusal {
    Refusal { text: format!("{} (the original is at {})", refusal.text, original.ip()), ..refusal }
}

fn check_identity(mine: HelloSide<'_>, theirs: HelloSide<'_>, known: Option<PeerKey>) -> Result<(), Refusal> {
    if mine.key == theirs.key && mine.hello.instance == theirs.hello.instance {
        let text = format!("peer {mine} has reached itself: remove its own address from its targets");
        return Err(Refusal { code: RefusalCode::SelfConnection, text });
    }
    if mine.key == theirs.key {
        return Err(duplicate_identity_refusal(mine, theirs));
    }

    let problem = if mine.hello.name == theirs.hello.name {
        let (one, other) = in_order(mine, theirs);
        format!("two peers have the same name: {one} with key {} and {other} with key {}", one.key, other.key)
    } else if let Some((known, claimed)) = differing(known, Some(theirs.key)) {
        format!("the name {theirs} belongs to a peer with key {known}, not to the one with key {claimed}")
    } else {
        return Ok(());
    };
    let text = format!(
        "{problem}; stop one of the two, remove its data directory and start it again, so that it gets another name"
    );
    Err(Refusal { code: RefusalCode::NameCollision, text })
}

fn common_version(one: HelloSide<'_>, other: HelloSide<'_>) -> Result<WireVersion, Refusal> {
    if let Some(version) = codec::negotiate(one.hello.version_range(), other.hello.version_range()) {
        return Ok(version);
    }
    let text = format!(
        "no common wire version: {one} speaks {}, {other} speaks {}; upgrade the older one, one release at a time",
        describe_versions(one),
        describe_versions(other)
    );
    Err(Refusal { code: RefusalCode::Version, text })
}

/// Refuses the releases before 0.6.0. A hello names no release, but only these lack a required feature.
///
/// The refused agent shows the text unchanged in its own status, so the text must make sense on both nodes.
fn check_release(side: HelloSide<'_>) -> Result<(), Refusal> {
    if side.hello.features.has(Features::REQUIRED) {
        return Ok(());
    }
    let text = format!(
        "{side} runs a release of weave before 0.6.0, which cannot be in one mesh with 0.7.0 or later; upgrade \
         all nodes to 0.6.0 first"
    );
    Err(Refusal { code: RefusalCode::Version, text })
}

fn check_range(one: HelloSide<'_>, other: HelloSide<'_>) -> Result<(), Refusal> {
    let Some((first, second)) = differing(one.hello.range, other.hello.range) else { return Ok(()) };
    let text = format!(
        "the address ranges differ: {one} has {first}, {other} has {second}; start all peers with the same \
         --ipalloc-range"
    );
    Err(Refusal { code: RefusalCode::Range, text })
}

fn check_universe(one: HelloSide<'_>, other: HelloSide<'_>) -> Result<(), Refusal> {
    let Some((first, second)) = differing(one.hello.universe, other.hello.universe) else { return Ok(()) };
    let text = format!(
        "the address range was split twice, independently: {one} belongs to split {:016x}, {other} to split {:016x}, \
         so the same addresses are in use on both sides; keep the side with more pods, and on every peer of \
         the other side run `weave reset --force`, then `weave launch` with a peer of the side that stays (with systemd, \
         run `systemctl stop weave` first, and start with a new WEAVE_TOKEN and `systemctl start weave`)",
        first.0, second.0
    );
    Err(Refusal { code: RefusalCode::Universe, text })
}

fn check_founders(one: HelloSide<'_>, other: HelloSide<'_>) -> Result<(), Refusal> {
    // After the first split, the number of founders no longer matters.
    if one.hello.universe.is_some() || other.hello.universe.is_some() {
        return Ok(());
    }
    let Some((first, second)) = differing(one.hello.founders, other.hello.founders) else { return Ok(()) };
    let text = format!(
        "the numbers of founders differ: {one} waits for {first}, {other} waits for {second}; start all peers with \
         the same --ipalloc-init consensus=N"
    );
    Err(Refusal { code: RefusalCode::FounderCount, text })
}

/// Returns the values of both ends if both have one, and they differ.
fn differing<T: PartialEq>(one: Option<T>, other: Option<T>) -> Option<(T, T)> {
    match (one, other) {
        (Some(first), Some(second)) if first != second => Some((first, second)),
        _ => None,
    }
}

/// Returns the two ends in an order that does not depend on the caller's end.
fn in_order<'a>(one: HelloSide<'a>, other: HelloSide<'a>) -> (HelloSide<'a>, HelloSide<'a>) {
    let rank = |side: HelloSide<'_>| (side.hello.name, side.key, side.hello.instance);
    if rank(one) <= rank(other) { (one, other) } else { (other, one) }
}

/// Formats a peer as `7a:3f:00:00:00:01(host)`, as Weave Net does.
impl fmt::Display for HelloSide<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}({})", self.hello.name, self.hello.nickname)
    }
}

/// Describes a running agent, so that two agents of one peer differ.
fn describe_agent(side: HelloSide<'_>) -> String {
    format!("{side} (start {}, instance {:016x})", side.hello.uid, side.hello.instance)
}

fn describe_versions(side: HelloSide<'_>) -> String {
    let lowest = side.hello.lowest.0;
    let highest = side.hello.highest.0;
    if lowest == highest { lowest.to_string() } else { format!("{lowest} to {highest}") }
}

#[cfg(test)]
mod tests;
