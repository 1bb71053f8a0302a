//! Lets the agent run next to the network from which its cluster migrates.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use anyhow::{Result, ensure};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::sync::watch;
use weave_diagnose::weave_net;
use weave_node::net::{overlap, own};
use weave_proto::local::migration::{OldNetwork, OldNetworkKind};
use weave_proto::names::{self, Names};
use weave_reporting::notes::{Notes, ProblemKind};
use weave_settings::table::{ENCRYPT, SECOND_NAMES};

/// Time between two checks of the reverse path filters. The old network creates its devices again after a
/// reboot.
const FILTER_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two checks of the old network's routes and encryption. Each lists all routes of the node.
const WATCH_INTERVAL: Duration = Duration::from_secs(10);
/// The values of `rp_filter` (RFC 3704). A strict filter needs the route back to use the same device.
const STRICT_FILTER: i32 = 1;
const LOOSE_FILTER: i32 = 2;
/// The default address of Weave Net's HTTP API.
const WEAVE_NET_API: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 6784);
/// How long Weave Net may take to send its status.
const STATUS_TIMEOUT: Duration = Duration::from_secs(10);
/// How many bytes of Weave Net's status are read. The encryption is in its first lines.
const MAX_STATUS: u64 = 4096;

/// Checks that the agent may use the `chosen` names of devices and ports. The *usual* names are also those of
/// Weave Net, and the *second* names let both run on one node. The usual ones are refused while Weave Net
/// runs, or the second bridge exists.
pub fn check_names(chosen: &Names, data_dir: &Path) -> Result<()> {
    if chosen.are_second() {
        return Ok(());
    }
    ensure!(
        !weave_net::has_second_bridge(),
        "the pods of this node are on the bridge {}, so it needs --second-names: {}",
        names::SECOND.bridge,
        SECOND_NAMES.advice_for_this_node("true")
    );
    Ok(weave_net::ensure_stopped(data_dir)?)
}

/// What `weave migrate` must know about the old network on this node.
#[derive(Debug, Clone, Default)]
pub struct OldNetworkFindings {
    /// Why the pods of the two networks could not reach each other.
    pub obstacle: Option<String>,
    /// Why the packets of pods would no longer be encrypted.
    pub lost_encryption: Option<String>,
}

/// Publishes `findings` and warns while the migration would cut pods off or end their encryption. `encrypts` is
/// true if this agent does. Never returns.
pub async fn watch(
    old: OldNetwork,
    names: &'static Names,
    encrypts: bool,
    findings: watch::Sender<OldNetworkFindings>,
    notes: Notes,
) {
    loop {
        if old.kind == OldNetworkKind::Flannel {
            let obstacle = tokio::task::block_in_place(|| route_warning(old, names));
            findings.send_modify(|found| found.obstacle.clone_from(&obstacle));
            notes.set(ProblemKind::OldNetworkRoutes, obstacle);
        }
        // This warning stays when the old network is removed, until the agent restarts.
        if !encrypts && is_encrypted(old.kind).await {
            let warning = format!(
                "{old} encrypts the packets of pods, but weave does not: {}",
                ENCRYPT.advice_for_this_node("true")
            );
            findings.send_modify(|found| found.lost_encryption = Some(warning.clone()));
            notes.set(ProblemKind::OldNetworkEncryption, Some(warning));
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

/// Names a route to Flannel's pods by an unknown device. Nodes drop packets of weave's pods that arrive by
/// such a device.
fn route_warning(old: OldNetwork, names: &Names) -> Option<String> {
    let routes = match overlap::find_all(names, old.range) {
        Ok(routes) => routes,
        // The task that sets up the node's network lists routes too, and shows such an error in the status.
        Err(error) => {
            tracing::debug!(%error, "cannot list the routes of the old network");
            return None;
        }
    };
    for route in routes {
        // Of the overlapping routes, a wider one is not specific to Flannel's pods.
        let is_inside_range = route.destination.prefix() >= old.range.prefix();
        if is_inside_range
            && let Some(device) = route.device
            && !old.devices().contains(&device.as_str())
        {
            return Some(format!(
                "Flannel routes {} by {device}, so its pods and those of weave cannot reach each other: give Flannel the backend \
                 vxlan with the device flannel.1 and without DirectRouting",
                route.destination
            ));
        }
    }
    None
}

/// Returns whether the old network is known to encrypt.
async fn is_encrypted(kind: OldNetworkKind) -> bool {
    match kind {
        OldNetworkKind::Flannel => own::has_device("flannel-wg"),
        // The request fails routinely once Weave Net is removed, so that is no warning.
        OldNetworkKind::WeaveNet => is_weave_net_encrypted().await.unwrap_or_else(|error| {
            tracing::debug!(error = format!("{error:#}"), "cannot read the status of Weave Net");
            false
        }),
    }
}

/// Reads the encryption from the status text of Weave Net's router.
async fn is_weave_net_encrypted() -> Result<bool> {
    let status = tokio::time::timeout(STATUS_TIMEOUT, weave_net_status()).await??;
    Ok(status.contains("Encryption: enabled"))
}

async fn weave_net_status() -> Result<String> {
    let stream = TcpStream::connect(WEAVE_NET_API).await?;
    let (_, body) = weave_http_client::get(stream, "/status").await?;
    let mut status = String::new();
    body.take(MAX_STATUS).read_to_string(&mut status).await?;
    Ok(status)
}

/// Lets packets of weave's pods arrive by the devices of the old network, although the route back uses
/// another one. Never returns.
pub async fn keep_reverse_path_loose(old: OldNetwork, proc_sys: PathBuf, notes: Notes) {
    loop {
        let warning = loosen_all(old, &proc_sys);
        notes.set(ProblemKind::OldNetworkFilter, warning);
        tokio::time::sleep(FILTER_INTERVAL).await;
    }
}

/// Loosens the filters of the old network's devices. Stops at the first failure, and returns its warning.
fn loosen_all(old: OldNetwork, proc_sys: &Path) -> Option<String> {
    for device in old.devices() {
        // A device that does not exist yet is no fault.
        if let Err(error) = loosen(proc_sys, device)
            && error.kind() != io::ErrorKind::NotFound
        {
            return Some(format!(
                "pods may not reach those of {old}: cannot set rp_filter and src_valid_mark of {device}: {error}"
            ));
        }
    }
    None
}

/// Changes a device's reverse path filter from strict to loose. A filter that is off stays so.
fn loosen(proc_sys: &Path, device: &str) -> io::Result<()> {
    let file = |device, name| proc_sys.join("net/ipv4/conf").join(device).join(name);
    // The kernel uses the higher value.
    let effective = read_number(&file(device, "rp_filter"))?.max(read_number(&file("all", "rp_filter"))?);
    if effective == STRICT_FILTER {
        fs::write(file(device, "rp_filter"), LOOSE_FILTER.to_string())?;
    }
    // A loose filter still looks up the route back. Without the packet's mark, it would meet the routing rules
    // that discard packets while the nftables tables are missing.
    let uses_mark = file(device, "src_valid_mark");
    if read_number(&uses_mark)? == 0 {
        fs::write(uses_mark, "1")?;
    }
    Ok(())
}

fn read_number(file: &Path) -> io::Result<i32> {
    fs::read_to_string(file)?.trim().parse().map_err(io::Error::other)
}
