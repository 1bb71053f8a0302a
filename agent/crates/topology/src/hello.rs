//! Checks whether two peers may have a link.
//!
//! Both ends check the same two hellos, and each closes the connection on its own. So [`check_hellos`] is symmetric: both
//! ends get the same result and the same text. There is one exception: if a peer knows the other's name with another key,
//! only this peer can object.
//!
//! The result is the first problem in this order: identity, wire version, release, address range, first split, number of founders.

use std::fmt;
use std::net::SocketAddr;

use weave_proto::PeerKey;
use weave_proto::peer::{Features, Hello, Refusal, RefusalCode, WireVersion};

/// What the operator does about two running agents with the same identity.
pub(crate) const CLONE_REMEDY: &str =
    "to make the clone a new peer, stop its agent, remove its data directory and start it again";

/// What one end of a connection has sent, and the key that it has proven.
#[derive(Debug, Clone, Copy)]
#[expect(missing_docs, reason = "the names explain the fields")]
pub struct HelloSide<'a> {
    pub hello: &'a Hello,
    pub key: PeerKey,
}

/// Returns the highest common wire version. `known` is the key that this peer knows the other's name with, if any.
///
/// # Errors
/// Returns the refusal to close the connection with, if the peers may not have a link.
pub fn check_hellos(
    mine: HelloSide<'_>,
    theirs: HelloSide<'_>,
    known: Option<PeerKey>,
) -> Result<WireVersion, Refusal> {
    check_identity(mine, theirs, known)?;
    let (one, other) = in_order(mine, theirs);
    let version = common_version(one, other)?;
    check_release(one, other)?;
    check_range(one, other)?;
    check_universe(one, other)?;
    check_founders(one, other)?;
    Ok(version)
}

/// Returns the refusal for two running agents with the same identity.
pub(crate) fn duplicate_identity_refusal(one: HelloSide<'_>, other: HelloSide<'_>) -> Refusal {
    let (one, other) = in_order(one, other);
    refusal(
        RefusalCode::NameCollision,
        format!(
            "two running agents hold one identity: {} and {}, both with key {}; {CLONE_REMEDY}",
            Running(one),
            Running(other),
            one.key
        ),
    )
}

/// Adds the address of the agent that keeps the identity to a refusal.
pub(crate) fn with_original(refusal: Refusal, original: SocketAddr) -> Refusal {
    Refusal { text: format!("{} (the original is at {})", refusal.text, original.ip()), ..refusal }
}

fn check_identity(mine: HelloSide<'_>, theirs: HelloSide<'_>, known: Option<PeerKey>) -> Result<(), Refusal> {
    if mine.key == theirs.key {
        return Err(if mine.hello.instance == theirs.hello.instance {
            refusal(
                RefusalCode::SelfConnection,
                format!("peer {} has reached itself: remove its own address from its targets", Named(mine)),
            )
        } else {
            duplicate_identity_refusal(mine, theirs)
        });
    }
    if mine.hello.name == theirs.hello.name {
        let (one, other) = in_order(mine, theirs);
        return Err(refusal(
            RefusalCode::NameCollision,
            format!(
                "two peers have the same name: {} with key {} and {} with key {}; stop one of the two, remove its \
                 data directory and start it again, so that it gets another name",
                Named(one),
                one.key,
                Named(other),
                other.key
            ),
        ));
    }
    match known.filter(|&known| known != theirs.key) {
        Some(known) => Err(refusal(
            RefusalCode::NameCollision,
            format!(
                "the name {} belongs to a peer with key {known}, not to the one with key {}; stop one of the two, \
                 remove its data directory and start it again, so that it gets another name",
                Named(theirs),
                theirs.key
            ),
        )),
        None => Ok(()),
    }
}

fn common_version(one: HelloSide<'_>, other: HelloSide<'_>) -> Result<WireVersion, Refusal> {
    let lowest = one.hello.lowest.max(other.hello.lowest);
    let highest = one.hello.highest.min(other.hello.highest);
    let is_valid = |side: HelloSide<'_>| side.hello.lowest <= side.hello.highest;
    if lowest <= highest && is_valid(one) && is_valid(other) {
        return Ok(highest);
    }
    Err(refusal(
        RefusalCode::Version,
        format!(
            "no common wire version: {} speaks {}, {} speaks {}; upgrade the older one, one release at a time",
            Named(one),
            Versions(one.hello),
            Named(other),
            Versions(other.hello)
        ),
    ))
}

fn check_release(one: HelloSide<'_>, other: HelloSide<'_>) -> Result<(), Refusal> {
    match [one, other].into_iter().find(|side| !side.hello.features.has(Features::REQUIRED)) {
        Some(old) => Err(refusal(
            RefusalCode::Version,
            format!(
                "{} runs a preview of weave 0.1.0, which cannot be in one mesh with 0.2.0 or later; update all nodes \
                 to the release 0.1.0 first",
                Named(old)
            ),
        )),
        None => Ok(()),
    }
}

fn check_range(one: HelloSide<'_>, other: HelloSide<'_>) -> Result<(), Refusal> {
    match one.hello.range.zip(other.hello.range).filter(|(first, second)| first != second) {
        Some((first, second)) => Err(refusal(
            RefusalCode::Range,
            format!(
                "the address ranges differ: {} has {first}, {} has {second}; start all peers with the same \
                 --ipalloc-range",
                Named(one),
                Named(other),
            ),
        )),
        None => Ok(()),
    }
}

fn check_universe(one: HelloSide<'_>, other: HelloSide<'_>) -> Result<(), Refusal> {
    match one.hello.universe.zip(other.hello.universe).filter(|(first, second)| first != second) {
        Some((first, second)) => Err(refusal(
            RefusalCode::Universe,
            format!(
                "the address range was split twice, independently: {} belongs to split {:016x}, {} to split {:016x}, \
                 so the same addresses are in use on both sides; keep the side with more pods, and on every peer of \
                 the other side run `weave reset --force`, then `weave launch` with a peer of the side that stays",
                Named(one),
                first.0,
                Named(other),
                second.0
            ),
        )),
        None => Ok(()),
    }
}

fn check_founders(one: HelloSide<'_>, other: HelloSide<'_>) -> Result<(), Refusal> {
    let is_split = one.hello.universe.is_some() || other.hello.universe.is_some();
    let founders = one.hello.founders.zip(other.hello.founders);
    match founders.filter(|(first, second)| !is_split && first != second) {
        Some((first, second)) => Err(refusal(
            RefusalCode::FounderCount,
            format!(
                "the numbers of founders differ: {} waits for {first}, {} waits for {second}; start all peers with \
                 the same --ipalloc-init consensus=N",
                Named(one),
                Named(other)
            ),
        )),
        None => Ok(()),
    }
}

/// Returns the two ends in an order that does not depend on the caller's end.
fn in_order<'a>(one: HelloSide<'a>, other: HelloSide<'a>) -> (HelloSide<'a>, HelloSide<'a>) {
    let rank = |side: HelloSide<'_>| (side.hello.name, side.key, side.hello.instance);
    if rank(one) <= rank(other) { (one, other) } else { (other, one) }
}

const fn refusal(code: RefusalCode, text: String) -> Refusal {
    Refusal { code, text }
}

/// Formats a peer as `7a:3f:00:00:00:01(host)`, as Weave Net does.
struct Named<'a>(HelloSide<'a>);

impl fmt::Display for Named<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}({})", self.0.hello.name, self.0.hello.nickname)
    }
}

/// Formats a running agent, so that two agents of one peer differ.
struct Running<'a>(HelloSide<'a>);

impl fmt::Display for Running<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let hello = self.0.hello;
        write!(f, "{} (start {}, instance {:016x})", Named(self.0), hello.uid, hello.instance)
    }
}

struct Versions<'a>(&'a Hello);

impl fmt::Display for Versions<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.lowest == self.0.highest {
            write!(f, "{}", self.0.lowest.0)
        } else {
            write!(f, "{} to {}", self.0.lowest.0, self.0.highest.0)
        }
    }
}

#[cfg(test)]
mod tests;
