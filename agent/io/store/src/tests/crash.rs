//! Kills a process that commits changes, and checks that each successful commit is in the file.
//!
//! The process is this test binary. It runs the test `child`, because an environment variable is set.

use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use rustix::process::{Resource, Rlimit};

use super::*;

/// The variable with the child's data directory.
const CHILD: &str = "WEAVE_TEST_STORE_CHILD";
/// Set if the child shall add rows until the disk is full.
const GROW: &str = "WEAVE_TEST_STORE_GROW";
/// Number of children to kill.
const ROUNDS: u64 = 25;
/// Number of commits to trace.
const COMMITS: usize = 20;

#[test]
fn successful_commits_survive_a_kill_at_any_moment() {
    let dir = TempDir::new().unwrap();
    let mut random: u64 = 1;
    let mut committed = 0;

    for round in 0..ROUNDS {
        let mut child = start_child(&dir);
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let kill_after = (random >> 40) % 40;
        // Kill the child after a random line, while it works on the next commit.
        let mut last = None;
        for (count, line) in lines.enumerate() {
            last = line
                .unwrap()
                .strip_prefix("committed ")
                .map(|number| number.parse::<u64>().unwrap())
                .or(last);
            if count as u64 == kill_after {
                child.kill().unwrap();
            }
        }
        child.wait().unwrap();
        committed = last.unwrap_or(committed).max(committed);

        let (store, loaded) = open(&dir);
        let found = loaded.ipam.generation;
        assert!(found >= committed, "round {round}: {committed} was committed, the file has {found}");
        assert!(found <= committed + 1, "round {round}: {committed} was committed, the file has {found}");
        assert_batches_are_whole(&loaded, found);
        drop(store);
    }

    assert!(committed > ROUNDS, "the children made only {committed} commits");
}

#[test]
fn kill_during_the_first_start_leaves_no_damaged_store() {
    for delay in 0..20 {
        let dir = TempDir::new().unwrap();
        let mut child = start_child(&dir);
        // These system calls take some time, so that the child is killed at a later point in each round.
        for _ in 0..delay * 20 {
            let _ = child.try_wait().unwrap();
        }
        child.kill().unwrap();
        child.wait().unwrap();

        open(&dir);
    }
}

#[test]
#[ignore = "needs strace: make test"]
fn each_commit_makes_one_sync() {
    let dir = TempDir::new().unwrap();
    drop(open(&dir));
    let trace = dir.path().join("trace");
    let mut strace = Command::new("strace");
    strace.args(["-f", "-e", "trace=fdatasync,fsync,write", "-o"]).arg(&trace);
    let mut child =
        as_child(strace.arg(std::env::current_exe().unwrap()), &dir).spawn().expect("this test needs strace");
    let lines = BufReader::new(child.stdout.take().unwrap()).lines();
    lines.map(Result::unwrap).filter(|line| line.starts_with("committed")).take(COMMITS).for_each(drop);
    // The pipe is closed, so the child's next output ends it.
    child.wait().unwrap();

    let trace = std::fs::read_to_string(trace).unwrap();
    let calls = trace.lines().filter_map(|line| {
        let is = |call: &str| line.contains(&format!(" {call}("));
        if is("write") && line.contains("\"committed ") {
            Some(true)
        } else if is("fdatasync") || is("fsync") {
            Some(false)
        } else {
            None
        }
    });
    let calls: Vec<bool> = calls.collect();
    let first = calls.iter().position(|is_output| *is_output).unwrap();
    let syncs: Vec<usize> =
        calls[first + 1..].split(|is_output| *is_output).map(<[bool]>::len).take(COMMITS - 1).collect();
    assert_eq!(syncs, [1; COMMITS - 1], "fdatasync calls per commit");
}

#[test]
fn full_disk_delays_changes_but_loses_none() {
    let dir = TempDir::new().unwrap();
    drop(open(&dir));
    // A limit on the size of files replaces a full disk. The shell ignores the signal that comes with it.
    let mut limited = Command::new("sh");
    limited
        .args(["-c", "trap '' XFSZ; ulimit -S -f 8192; exec \"$@\"", "sh"])
        .arg(std::env::current_exe().unwrap());
    let output = as_child(&mut limited, &dir).env(GROW, "1").output().unwrap();
    let output = String::from_utf8(output.stdout).unwrap();

    let committed = output.lines().filter_map(|line| line.strip_prefix("committed ")).next_back();
    let committed: u64 = committed.expect("the first commits succeed").parse().unwrap();
    assert!(output.contains("failed: cannot write to the store"), "{output}");
    assert!(output.contains("and again: cannot write to the store"), "{output}");
    assert!(output.contains("there is room"), "{output}");
    let found = open(&dir).1.ipam;
    assert_eq!(found.generation, committed + 1);
    let delayed = format!("pod-{}-99", committed + 1);
    assert!(found.allocations.iter().any(|found| found.key == key(&delayed)), "{delayed} is missing");
}

#[test]
#[ignore = "not a test: run this measurement alone, with --nocapture, in a release build"]
fn measure_the_latency_of_a_commit() {
    let target = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../target");
    let dir = tempfile::tempdir_in(target).unwrap();
    let store = open(&dir).0;
    let mut times: Vec<_> = (1..=1000)
        .map(|generation| {
            let ops = batch(generation).into_iter().take(2).collect();
            let started = Instant::now();
            store.commit(ops).unwrap();
            started.elapsed()
        })
        .collect();
    times.sort_unstable();
    let size = std::fs::metadata(dir.path().join(FILE_NAME)).unwrap().len();
    println!("commit p50 {:?}, p99 {:?}, max {:?}; file {size} bytes", times[500], times[990], times[999]);
}

#[test]
#[ignore = "not a test: runs only as the child process of the tests above"]
fn child() {
    let Some(dir) = std::env::var_os(CHILD) else { return };
    let (store, loaded) = Store::open(Path::new(&dir), &machine()).unwrap();
    let adds_rows = std::env::var_os(GROW).is_some();
    for generation in loaded.ipam.generation + 1.. {
        let mut ops = batch(generation);
        if adds_rows {
            ops.extend((0..100).map(|number| {
                let container = format!("pod-{generation}-{number}");
                StoreOp::Ipam(weave_ipam::StoreOp::PutAllocation(allocation(&container, number)))
            }));
        }
        if let Err(error) = store.commit(ops) {
            println!("failed: {error}");
            println!("and again: {}", store.commit(batch(generation)).unwrap_err());
            let maximum = rustix::process::getrlimit(Resource::Fsize).maximum;
            rustix::process::setrlimit(Resource::Fsize, Rlimit { current: maximum, maximum }).unwrap();
            while store.commit(Vec::new()).is_err() {
                std::thread::yield_now();
            }
            println!("there is room");
            return;
        }
        println!("committed {generation}");
    }
}

/// Returns changes that all contain the generation, so that an incomplete batch shows.
fn batch(generation: u64) -> Vec<StoreOp> {
    let last = u8::try_from(generation % 200).unwrap();
    let moved = Allocation { generation, ..allocation("pod-1", last) };
    let mut ops = vec![
        StoreOp::Ipam(weave_ipam::StoreOp::PutGeneration(generation)),
        StoreOp::Ipam(weave_ipam::StoreOp::PutAllocation(moved)),
        StoreOp::Ipam(weave_ipam::StoreOp::PutFreed(FreedAddress {
            address: address(last),
            order: generation,
        })),
    ];
    if generation.is_multiple_of(3) {
        ops.push(StoreOp::Peers((1..100).map(saved_peer).collect()));
    }
    ops
}

fn assert_batches_are_whole(loaded: &Loaded, generation: u64) {
    if generation == 0 {
        return;
    }
    let moved = loaded.ipam.allocations.iter().find(|found| found.key == key("pod-1")).unwrap();
    assert_eq!(moved.generation, generation);
    assert_eq!(loaded.ipam.freed.iter().map(|freed| freed.order).max(), Some(generation));
}

fn start_child(dir: &TempDir) -> Child {
    as_child(&mut Command::new(std::env::current_exe().unwrap()), dir).spawn().unwrap()
}

fn as_child<'a>(command: &'a mut Command, dir: &TempDir) -> &'a mut Command {
    command
        .args(["tests::crash::child", "--exact", "--ignored", "--nocapture"])
        .env(CHILD, dir.path())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
}
