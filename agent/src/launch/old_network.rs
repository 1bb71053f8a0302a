//! Lets the agent run next to the network from which its cluster migrates.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use anyhow::{Result, ensure};
use weave_base::notes::{Notes, Topic};
use weave_proto::local::migration::OldNetwork;
use weave_proto::names::{self, Names};

use crate::diagnose::legacy;

/// Time between two checks. The old network creates its devices again after a reboot.
const INTERVAL: Duration = Duration::from_secs(1);

/// Checks that the agent may use the `chosen` names of devices and ports. The *usual* names are also those of Weave Net, and the
/// *second* names let both run on one node. The usual ones are refused while Weave Net runs, or the second bridge exists.
pub(super) fn check_names(chosen: &Names, data_dir: &Path) -> Result<()> {
    if chosen.are_second() {
        return Ok(());
    }
    ensure!(
        !legacy::has_second_bridge(),
        "the pods of this node are on the bridge {}: add --second-names (or WEAVE_SECOND_NAMES, in the chart secondNames)",
        names::SECOND.bridge
    );
    Ok(legacy::ensure_stopped(data_dir)?)
}

/// Lets packets of weave's pods arrive by the devices of the old network, although the route back uses another one. Never returns.
pub(super) async fn keep_reverse_path_loose(old: OldNetwork, proc_sys: PathBuf, notes: Notes) {
    loop {
        let warning = old.devices().iter().find_map(|device| {
            // A device that does not exist yet is no fault.
            let error =
                loosen(&proc_sys, device).err().filter(|error| error.kind() != io::ErrorKind::NotFound)?;
            Some(format!("pods may not reach those of {old}: cannot set rp_filter of {device} to 2: {error}"))
        });
        notes.set(Topic::OldNetworkFilter, warning);
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Changes a device's reverse path filter from strict (1) to loose (2). The kernel uses the higher of the device's value and
/// that of `all`.
fn loosen(proc_sys: &Path, device: &str) -> io::Result<()> {
    let file = |device| proc_sys.join("net/ipv4/conf").join(device).join("rp_filter");
    let value = fs::read_to_string(file(device))?.max(fs::read_to_string(file("all"))?);
    if value.trim() == "1" { fs::write(file(device), "2") } else { Ok(()) }
}
