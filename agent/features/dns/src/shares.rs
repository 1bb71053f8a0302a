//! Limits what each client may use of the DNS server, so that one container cannot starve the others.
//!
//! A `Pool` limits what a client holds at one time: forwarded queries, or TCP connections. The part of it
//! that a client may hold is its *quota*. `QueryRates` counts how many queries a client sends.

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use weave_os::sync::lock;

/// The time for which a client's queries are counted. It is short, because a client above the limit waits so
/// long.
pub(crate) const RATE_INTERVAL: Duration = Duration::from_millis(100);
/// The most queries of one client in that time. They take about a fifth of a processor.
pub(crate) const MAX_QUERIES: usize = 1000;

/// What a client can use up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Quota {
    ForwardedQueries,
    Connections,
    QueryRate,
}

impl fmt::Display for Quota {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::ForwardedQueries => "queries that wait for the host's resolvers",
            Self::Connections => "TCP connections",
            Self::QueryRate => "queries per second",
        })
    }
}

/// A client that has used up a quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Excess {
    pub(crate) client: IpAddr,
    pub(crate) quota: Quota,
}

/// Publishes the last [`Excess`].
pub(crate) type ExcessSender = watch::Sender<Option<Excess>>;

/// A number of slots. A client gets one while it holds fewer than are free.
///
/// So a single busy client gets half of them. Three busy clients soon hold a quarter each, and a quarter
/// stays free.
#[derive(Debug, Clone)]
pub(crate) struct Pool {
    size: usize,
    quota: Quota,
    held: Arc<Mutex<BTreeMap<IpAddr, usize>>>,
    excess: ExcessSender,
}

/// A slot of a [`Pool`]. Dropping it frees it.
#[derive(Debug)]
pub(crate) struct Slot {
    pool: Pool,
    client: IpAddr,
}

impl Pool {
    pub(crate) fn new(size: usize, quota: Quota, excess: ExcessSender) -> Self {
        Self { size, quota, held: Arc::default(), excess }
    }

    /// Takes a slot. If the client has its quota, returns `None` and reports the client that holds the most.
    pub(crate) fn take(&self, client: IpAddr) -> Option<Slot> {
        let mut held = lock(&self.held);
        if held.get(&client).copied().unwrap_or(0) >= self.free_slots(&held) {
            let largest = held.iter().max_by_key(|&(_, count)| count);
            self.excess.send_replace(largest.map(|(&client, _)| Excess { client, quota: self.quota }));
            return None;
        }
        *held.entry(client).or_default() += 1;
        Some(Slot { pool: self.clone(), client })
    }

    /// `take` gives out a slot only while one is free, so the sum never exceeds the size.
    fn free_slots(&self, held: &BTreeMap<IpAddr, usize>) -> usize {
        self.size - held.values().sum::<usize>()
    }
}

impl Slot {
    /// Returns whether the client would get this slot again. A quota shrinks when other clients take slots.
    pub(crate) fn is_within_quota(&self) -> bool {
        let held = lock(&self.pool.held);
        let free_without_this = self.pool.free_slots(&held) + 1;
        held.get(&self.client).is_none_or(|&count| count <= free_without_this)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut held = lock(&self.pool.held);
        match held.get_mut(&self.client) {
            Some(count) if *count > 1 => *count -= 1,
            Some(_) | None => {
                held.remove(&self.client);
            }
        }
    }
}

/// Counts the queries of each client.
#[derive(Debug)]
pub(crate) struct QueryRates {
    interval: Mutex<Interval>,
    excess: ExcessSender,
}

/// The queries of one [`RATE_INTERVAL`].
#[derive(Debug)]
struct Interval {
    start: Instant,
    counts: BTreeMap<IpAddr, usize>,
}

impl QueryRates {
    pub(crate) fn new(excess: ExcessSender, now: Instant) -> Self {
        Self { interval: Mutex::new(Interval { start: now, counts: BTreeMap::new() }), excess }
    }

    /// Counts a query, and returns how many the client has sent in this interval. Reports a client above
    /// [`MAX_QUERIES`].
    pub(crate) fn add_query(&self, client: IpAddr, now: Instant) -> usize {
        let mut interval = lock(&self.interval);
        if now >= interval.start + RATE_INTERVAL {
            *interval = Interval { start: now, counts: BTreeMap::new() };
        }

        let count = interval.counts.entry(client).or_default();
        *count += 1;
        if *count > MAX_QUERIES {
            self.excess.send_replace(Some(Excess { client, quota: Quota::QueryRate }));
        }
        *count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client(number: u8) -> IpAddr {
        [10, 32, 0, number].into()
    }

    #[test]
    fn busy_clients_get_equal_shares_and_leave_slots_free() {
        let pool = Pool::new(120, Quota::Connections, ExcessSender::default());
        let take_all = |number| std::iter::from_fn(|| pool.take(client(number))).collect::<Vec<_>>();
        let mut slots: Vec<_> = (0..5).map(take_all).collect();
        assert_eq!(slots[0].len(), 60);
        assert_eq!(
            *pool.excess.borrow(),
            Some(Excess { client: client(0), quota: Quota::Connections }),
            "the last client holds the fewest"
        );
        assert!(!slots[0][0].is_within_quota() && slots[4][0].is_within_quota());
        for number in (0..5).cycle().take(500) {
            slots[usize::from(number)].pop();
            slots[usize::from(number)].extend(take_all(number));
        }
        assert!(slots.iter().all(|held| (19..=21).contains(&held.len())), "{:?}", pool.held);
        assert!(take_all(9).len() >= 9);
        drop(slots);
        assert!(lock(&pool.held).is_empty());
    }

    #[test]
    fn queries_count_per_client_and_interval() {
        let now = Instant::now();
        let rates = QueryRates::new(ExcessSender::default(), now);
        assert!((1..=MAX_QUERIES).all(|count| rates.add_query(client(1), now) == count));
        assert_eq!((rates.add_query(client(2), now), *rates.excess.borrow()), (1, None));
        rates.add_query(client(1), now);
        assert_eq!(*rates.excess.borrow(), Some(Excess { client: client(1), quota: Quota::QueryRate }));
        assert_eq!(rates.add_query(client(1), now + RATE_INTERVAL), 1);
    }
}
