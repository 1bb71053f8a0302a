//! The duration of large and small nftables changes, from the encoding of the messages to the kernel's reply.

use std::os::fd::OwnedFd;
use std::time::Instant;

use anyhow::Result;
use weave_netns::Lab;
use weave_netns::netfilter::{open, send};
use weave_netns::settings::Settings;
use weave_nftables::{Batch, Element, KeyField, Set, SetId, Table, TableFamily};

use crate::rows::Row;

/// The number of elements in the large change: as many pods as a NetworkPolicy may select in a large cluster.
const ELEMENTS: u32 = 10_000;
/// The budget of the large change, in milliseconds.
const LOAD_MS: f64 = 32.0;
/// The budget of a change of one element, in milliseconds.
const CHANGE_MS: f64 = 0.05;
const SET: SetId<'_> = SetId { table_family: TableFamily::Inet, table: "bench", set: "members" };

pub(crate) fn measure(settings: &Settings, rounds: usize) -> Result<Vec<Row>> {
    let lab = Lab::new(settings)?;
    let host = lab.host("n0")?;
    let (loads, changes) = host.ns()?.enter(|| measure_changes(rounds.max(5)))??;
    Ok(vec![
        Row::budget("nft_load_10k_ms", "ms", &loads, LOAD_MS),
        Row::budget("nft_change_ms", "ms", &changes, CHANGE_MS),
    ])
}

fn measure_changes(rounds: usize) -> Result<(Vec<f64>, Vec<f64>)> {
    let socket = open()?;
    let element = |number: u32| Element::new((0x0a00_0000 + number).to_be_bytes().to_vec());
    let elements: Vec<Element> = (1..=ELEMENTS).map(element).collect();
    let table = Table {
        table_family: SET.table_family,
        name: SET.table,
        counters: Vec::new(),
        sets: vec![Set::new(SET.set, vec![KeyField::Ipv4])],
        chains: Vec::new(),
    };
    let (mut loads, mut changes) = (Vec::new(), Vec::new());
    for _ in 0..rounds {
        loads.push(time_batch(&socket, |batch| batch.replace_table(&table, |_| &elements))?);
        let one = [element(0)];
        changes.push(time_batch(&socket, |batch| batch.add_elements(SET, &one))?);
        changes.push(time_batch(&socket, |batch| batch.remove_elements(SET, &one))?);
    }
    Ok((loads, changes))
}

/// Sends one transaction, and returns the time until the kernel's reply, in milliseconds.
fn time_batch(socket: &OwnedFd, change: impl FnOnce(&mut Batch)) -> Result<f64> {
    let start = Instant::now();
    let mut batch = Batch::new();
    change(&mut batch);
    send(socket, &batch.finish())?;
    Ok(start.elapsed().as_secs_f64() * 1e3)
}
