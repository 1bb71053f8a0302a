//! Limits what each client may use of the DNS server, so that one container cannot starve the others.
//!
//! A `Pool` limits what a client holds at one time: forwarded queries, or TCP connections. The part of it that a client may
//! hold is its *quota*. `QueryRates` counts how many queries a client sends.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use weave_os::sync::lock;

/// The time for which a client's queries are counted. It is short, because a client above the limit waits so long.
pub(crate) const RATE_INTERVAL: Duration = Duration::from_millis(100);
/// The most queries of one client in that time. They take about a fifth of a processor.
pub(crate) const MAX_QUERIES: usize = 1000;

/// The client that has last used up a quota, and what it has too much of.
pub(crate) type Excess = watch::Sender<Option<(IpAddr, &'static str)>>;

/// A number of slots. A client gets one while it holds fewer than are free.
///
/// So a single busy client gets half of them. Three busy clients soon hold a quarter each, and a quarter stays free.
#[derive(Debug, Clone)]
pub(crate) struct Pool {
    size: usize,
    /// What a slot stands for, in the words of the status.
    subject: &'static str,
    held: Arc<Mutex<BTreeMap<IpAddr, usize>>>,
    excess: Excess,
}

/// A slot of a [`Pool`]. Dropping it frees it.
#[derive(Debug)]
pub(crate) struct Slot {
    pool: Pool,
    client: IpAddr,
}

impl Pool {
    pub(crate) fn new(size: usize, subject: &'static str, excess: Excess) -> Self {
        Self { size, subject, held: Arc::default(), excess }
    }

    /// Takes a slot. If the client has its quota, returns `None` and reports the client that holds the most.
    pub(crate) fn take(&self, client: IpAddr) -> Option<Slot> {
        let mut held = lock(&self.held);
        if held.get(&client).copied().unwrap_or(0) >= self.free(&held) {
            let largest = held.iter().max_by_key(|&(_, count)| count);
            self.excess.send_replace(largest.map(|(&client, _)| (client, self.subject)));
            return None;
        }
        *held.entry(client).or_default() += 1;
        Some(Slot { pool: self.clone(), client })
    }

    fn free(&self, held: &BTreeMap<IpAddr, usize>) -> usize {
        self.size - held.values().sum::<usize>()
    }
}

impl Slot {
    /// Returns whether the client would get this slot again. A quota shrinks when other clients take slots.
    pub(crate) fn is_within_quota(&self) -> bool {
        let held = lock(&self.pool.held);
        let free_without_this = self.pool.free(&held) + 1;
        held.get(&self.client).is_none_or(|&count| count <= free_without_this)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut held = lock(&self.pool.held);
        let count = held.remove(&self.client).unwrap_or(0);
        if count > 1 {
            held.insert(self.client, count - 1);
        }
    }
}

/// Counts the queries of each client.
#[derive(Debug)]
pub(crate) struct QueryRates {
    /// The start of the current interval, and its counts.
    counts: Mutex<(Instant, BTreeMap<IpAddr, usize>)>,
    excess: Excess,
}

impl QueryRates {
    pub(crate) fn new(excess: Excess, now: Instant) -> Self {
        Self { counts: Mutex::new((now, BTreeMap::new())), excess }
    }

    /// Counts a query, and returns how many the client has sent in this interval. Reports a client above [`MAX_QUERIES`].
    pub(crate) fn add_query(&self, client: IpAddr, now: Instant) -> usize {
        let (start, counts) = &mut *lock(&self.counts);
        if now >= *start + RATE_INTERVAL {
            (*start, *counts) = (now, BTreeMap::new());
        }
        let count = counts.entry(client).or_default();
        *count += 1;
        if *count > MAX_QUERIES {
            self.excess.send_replace(Some((client, "queries per second")));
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
        let pool = Pool::new(120, "slots", Excess::default());
        let take_all = |number| std::iter::from_fn(|| pool.take(client(number))).collect::<Vec<_>>();
        let mut slots: Vec<_> = (0..5).map(take_all).collect();
        assert_eq!(slots[0].len(), 60);
        assert_eq!(*pool.excess.borrow(), Some((client(0), "slots")), "the last client holds the fewest");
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
        let rates = QueryRates::new(Excess::default(), now);
        assert!((1..=MAX_QUERIES).all(|count| rates.add_query(client(1), now) == count));
        assert_eq!((rates.add_query(client(2), now), *rates.excess.borrow()), (1, None));
        rates.add_query(client(1), now);
        assert_eq!(*rates.excess.borrow(), Some((client(1), "queries per second")));
        assert_eq!(rates.add_query(client(1), now + RATE_INTERVAL), 1);
    }
}
