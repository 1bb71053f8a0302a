//! Finds the owner of an address by the longest matching prefix.
//!
//! `new` converts the prefixes to disjoint intervals in ascending order. Each has the owner of the longest
//! prefix that contains it. So a lookup is one binary search: for 100 peers with ten ranges each, ten steps.

use std::net::IpAddr;

use weave_proto::Cidr;
use weave_proto::addr::position;

/// An immutable table from prefixes to owners.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PrefixTable<T> {
    v4: Vec<Interval<u32, T>>,
    v6: Vec<Interval<u128, T>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Interval<A, T> {
    first: A,
    last: A,
    owner: T,
}

impl<T> Interval<u128, T> {
    #[expect(clippy::cast_possible_truncation, reason = "positions of IPv4 addresses are below 2^32")]
    fn into_v4(self) -> Interval<u32, T> {
        Interval { first: self.first as u32, last: self.last as u32, owner: self.owner }
    }
}

impl<T> Default for PrefixTable<T> {
    fn default() -> Self {
        Self { v4: Vec::new(), v6: Vec::new() }
    }
}

impl<T: Copy + Eq> PrefixTable<T> {
    /// Creates the table. If a prefix occurs twice, the last owner is used.
    pub fn new(prefixes: impl IntoIterator<Item = (Cidr, T)>) -> Self {
        let (v4, v6): (Vec<_>, Vec<_>) =
            prefixes.into_iter().partition(|(prefix, _)| prefix.first().is_ipv4());
        let v4 = to_intervals(v4).into_iter().map(Interval::into_v4).collect();
        Self { v4, v6: to_intervals(v6) }
    }

    /// Returns the owner of an address.
    #[inline]
    pub fn lookup(&self, addr: IpAddr) -> Option<T> {
        match addr {
            IpAddr::V4(v4) => find(&self.v4, u32::from(v4)),
            IpAddr::V6(v6) => find(&self.v6, u128::from(v6)),
        }
    }
}

#[inline]
fn find<A: Ord + Copy, T: Copy>(intervals: &[Interval<A, T>], address: A) -> Option<T> {
    let following = intervals.partition_point(|interval| interval.first <= address);
    let interval = intervals.get(following.checked_sub(1)?)?;
    if address <= interval.last { Some(interval.owner) } else { None }
}

/// Converts prefixes to disjoint intervals.
///
/// Two prefixes are either disjoint, or one contains the other. So, at each address, the prefixes that
/// contain it form a stack. The longest one is on top.
fn to_intervals<T: Copy + Eq>(mut prefixes: Vec<(Cidr, T)>) -> Vec<Interval<u128, T>> {
    prefixes.sort_by_key(|&(prefix, _)| (position(prefix.first()), prefix.prefix()));
    let mut intervals = Vec::with_capacity(prefixes.len());
    // The `first` of each entry advances past the addresses that `intervals` has already.
    let mut stack: Vec<Interval<u128, T>> = Vec::new();
    for (prefix, owner) in prefixes {
        let next = Interval { first: position(prefix.first()), last: position(prefix.last()), owner };
        while stack.last().is_some_and(|top| top.last < next.first) {
            close_top(&mut stack, &mut intervals);
        }
        if let Some(outer) = stack.last_mut() {
            if outer.first < next.first {
                push(&mut intervals, Interval { last: next.first - 1, ..*outer });
            }
            outer.first = next.first;
        }
        stack.push(next);
    }
    while !stack.is_empty() {
        close_top(&mut stack, &mut intervals);
    }
    intervals
}

/// Moves the rest of the longest prefix from the stack to `intervals`. The prefix around it continues after
/// it.
fn close_top<T: Copy + Eq>(stack: &mut Vec<Interval<u128, T>>, intervals: &mut Vec<Interval<u128, T>>) {
    let Some(top) = stack.pop() else { return };
    if top.first <= top.last {
        push(intervals, top);
    }

    let Some(after) = top.last.checked_add(1) else {
        // The address space ends here, so nothing is left for the shorter prefixes.
        stack.clear();
        return;
    };
    if let Some(outer) = stack.last_mut() {
        outer.first = outer.first.max(after);
    }
}

/// Appends an interval, or extends the last one if that is adjacent and has the same owner.
fn push<T: Copy + Eq>(intervals: &mut Vec<Interval<u128, T>>, interval: Interval<u128, T>) {
    match intervals.last_mut() {
        Some(last) if last.owner == interval.owner && last.last.checked_add(1) == Some(interval.first) => {
            last.last = interval.last;
        }
        _ => intervals.push(interval),
    }
}

#[cfg(test)]
mod tests;
