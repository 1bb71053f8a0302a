//! The check of `weave doctor` for the kernel's table of tracked connections.

use super::{Finding, Fix, Node};
use crate::optional_files::read_number;

const CHECK: &str = "connections";

/// Share of the connection table above which new connections will soon fail, in percent.
const FULL_TABLE_PERCENT: i64 = 90;

pub(super) fn check(node: &Node) -> Vec<Finding> {
    let directory = node.proc_sys.join("net/netfilter");
    let max_path = directory.join("nf_conntrack_max");
    let (used, max) = match (read_number(&directory.join("nf_conntrack_count")), read_number(&max_path)) {
        (Ok(Some(used)), Ok(Some(max))) => (used, max),
        (Err(error), _) | (_, Err(error)) => return vec![Finding::from_error(CHECK, error.to_string())],
        (Ok(None), _) | (_, Ok(None)) => {
            return vec![Finding::ok(CHECK, "the kernel does not track connections")];
        }
    };
    let text = format!("the kernel tracks {used} connections, at most {max}");
    // 0 means no limit.
    if max == 0 || used * 100 < max * FULL_TABLE_PERCENT {
        return vec![Finding::ok(CHECK, text)];
    }

    let doubled = (max * 2).to_string();
    let text = format!("{text}. If the table is full, the packets of new ones are dropped");
    let remedy = format!(
        "run `sysctl -w net.netfilter.nf_conntrack_max={doubled}`, and write the setting to /etc/sysctl.d for the next boot"
    );
    let fix = Fix::KernelSetting { path: max_path, value: doubled };
    vec![Finding::problem(CHECK, text, remedy).fixed_by(fix)]
}
