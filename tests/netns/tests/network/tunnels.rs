//! Replayed and forged packets of the method `sleeve`.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddrV4, TcpStream, UdpSocket};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use weave_netns::capture::Capture;
use weave_netns::cni::INTERFACE;
use weave_netns::host::UPLINK;
use weave_netns::ns::Netns;
use weave_netns::pair::PASSWORD;
use weave_netns::{Host, command, eventually, probe, run_in_lab};

const SLEEVE_PORT: u16 = 6785;
/// Number of captured records.
const RECORDS: usize = 8;

#[test]
#[ignore = "needs root: make test"]
fn replayed_and_forged_records_are_dropped_and_counted() {
    run_in_lab(|lab| {
        let hosts = lab.mesh_with(&["a", "b"], |options| options.flag(PASSWORD))?;
        let (one, other) = (hosts[0].pod("one")?, hosts[1].pod("other")?);
        eventually("the pods connect", || probe::ping(one.ns(), other.address()))?;
        let records =
            capture_records(&*hosts[0].ns()?, lab.scratch(), || probe::ping(one.ns(), other.address()))?;
        let seen = Capture::inbound(other.ns(), INTERFACE, "icmp")?;
        let before = (drops(&hosts[1], "replayed")?, drops(&hosts[1], "forged")?);
        let target = SocketAddrV4::new(hosts[1].address(), SLEEVE_PORT);
        lab.underlay().enter(|| -> Result<()> {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            for record in &records {
                socket.send_to(record, target)?;
                for forged in forge(record) {
                    socket.send_to(&forged, target)?;
                }
            }
            Ok(())
        })??;
        eventually("they are counted", || {
            let now = (drops(&hosts[1], "replayed")?, drops(&hosts[1], "forged")?);
            // A forged record counts as a replay if its number is known.
            ensure!(now.0 >= before.0 + 2 * RECORDS as u64, "{before:?} before, {now:?} now");
            ensure!(now.1 >= before.1 + RECORDS as u64, "{before:?} before, {now:?} now");
            Ok(())
        })?;
        let seen = seen.finish()?;
        ensure!(seen.is_empty(), "the pod saw {seen:?}");
        let summary = hosts[1].weave(&["status"])?;
        ensure!(summary.contains("TunnelDrops: "), "{summary}");
        probe::ping(one.ns(), other.address()).context("after the forged records")?;
        let session = &hosts[1].status(&["connections"])?[0]["method"]["session"];
        ensure!(session["opened_records"].as_u64() > Some(0), "{session}");
        Ok(())
    });
}

/// Returns the record with a wrong tag, and with another number.
fn forge(record: &[u8]) -> [Vec<u8>; 2] {
    /// Offset of the second lowest byte of the number. A change of it results in an unused number.
    const NUMBER: usize = 13;
    let flipped = |at: usize| {
        let mut record = record.to_vec();
        record[at] ^= 0x01;
        record
    };
    [flipped(record.len() - 1), flipped(NUMBER)]
}

/// Calls `send` until enough records have left the node. Returns them.
fn capture_records(node: &Netns, scratch: &Path, send: impl Fn() -> Result<()>) -> Result<Vec<Vec<u8>>> {
    let file = scratch.join("records.pcap");
    let (filter, count) = (format!("udp dst port {SLEEVE_PORT} and less 400"), RECORDS.to_string());
    let mut tcpdump = command::words("tcpdump", ["-n", "-U", "-i", UPLINK, "-Q", "out", "-c", &count, "-w"]);
    tcpdump.arg(&file).arg(filter);
    let mut tcpdump = node.start(tcpdump)?;
    eventually("enough records are captured", || {
        send()?;
        tcpdump.try_wait()?.context("not enough yet").map(drop)
    })?;
    let pcap = std::fs::read(&file).context("reading the capture")?;
    let records = payloads(pcap.get(24..).unwrap_or_default());
    ensure!(records.len() == RECORDS, "{} records in the capture", records.len());
    Ok(records)
}

/// Returns the UDP payloads of a pcap file without its header. Each Ethernet frame follows a header of 16 bytes.
fn payloads(mut rest: &[u8]) -> Vec<Vec<u8>> {
    let mut payloads = Vec::new();
    while let Some(length) = rest.get(8..12).and_then(|bytes| bytes.try_into().ok().map(u32::from_le_bytes)) {
        let Some(frame) = rest.get(16..16 + length as usize) else { break };
        let header = usize::from(frame[14] & 0x0f) * 4;
        payloads.push(frame[14 + header + 8..].to_vec());
        rest = &rest[16 + length as usize..];
    }
    payloads
}

/// Returns the node's metric of dropped records with this reason.
fn drops(host: &Host, reason: &str) -> Result<u64> {
    let mut text = String::new();
    host.ns()?.enter(|| -> Result<()> {
        let mut metrics = TcpStream::connect("127.0.0.1:6782").context("connecting to the metrics")?;
        metrics.write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
        metrics.read_to_string(&mut text).map(drop).context("reading the metrics")
    })??;
    let name = format!("weave_tunnel_drops_total{{reason=\"{reason}\"}} ");
    let line = text.lines().find_map(|line| line.strip_prefix(name.as_str()));
    line.with_context(|| format!("no {name:?} in {text}"))?.trim().parse().context("a count")
}
