//! The names of the problems that `weave check` finds, and their fixes.
//!
//! A fix names a cause only if the test has ruled out the others. Otherwise it names the command that finds it.

use weave_proto::Names;
use weave_proto::local::control::FailureCode;
use weave_proto::peer::check::{Finding, PathProblem};
use weave_proto::ports::SLEEVE_PORT;
use weave_settings::advice::removal_command;
use weave_settings::table::MTU;

/// Why a node has sent no report.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Absence<'a> {
    pub(super) code: FailureCode,
    pub(super) message: &'a str,
    /// Whether the node has not answered any test packet either.
    pub(super) is_silent: bool,
}

impl Absence<'_> {
    pub(super) const fn problem(&self) -> &'static str {
        if self.is_silent {
            "no answer from node and agent"
        } else if matches!(self.code, FailureCode::Unreachable | FailureCode::TimedOut) {
            "no answer from its agent"
        } else {
            "not tested by its agent"
        }
    }

    /// Returns the fix. A locked mesh has another command that removes a node.
    pub(super) fn help(&self, control_port: u16, is_locked: bool) -> String {
        if self.code == FailureCode::Unreachable && self.is_silent {
            let command = removal_command(is_locked);
            return format!(
                "start the node and its agent, or open UDP {control_port}; only if the node is gone for good, \
                 run {command}"
            );
        }

        let help = if self.code == FailureCode::Unreachable {
            "start the agent, or if it runs, see `weave doctor` there; its pods may still be connected"
        } else if self.code == FailureCode::Unsupported {
            "update the agent, then check again"
        } else if matches!(self.code, FailureCode::Refused | FailureCode::Busy) {
            "check again in a minute"
        } else {
            "see the log of the agent"
        };
        help.to_owned()
    }
}

pub(super) const fn problem_name(problem: PathProblem) -> &'static str {
    match problem {
        PathProblem::Readable => "packets are readable, but must be encrypted",
        PathProblem::NoReply => "no packet arrives",
        PathProblem::LargePacketsLost => "large packets are lost",
        PathProblem::NoData => "connections carry no data",
        PathProblem::Ipv6Lost => "IPv6 packets are lost",
        PathProblem::PacketLoss => "packet loss",
        PathProblem::NodeFirewall => "a node drops connections to itself, or the path drops TCP",
        PathProblem::NotTested => "no TCP connection tested",
        PathProblem::SmallPackets => "only smaller packets fit",
        PathProblem::SlowMethod => "slow method",
        PathProblem::Other => "a problem that this version does not know",
    }
}

/// Returns the fix for a finding on the path between `ends`. A locked mesh has another command that changes a
/// setting.
pub(super) fn problem_help(finding: &Finding, ends: [String; 2], ports: &Names, is_locked: bool) -> String {
    let [one, other] = ends;
    let Names { control_port, vxlan_port, .. } = ports;
    let help = match finding.problem {
        PathProblem::Readable => "stop the pods that need protection, and report this fault of weave",
        PathProblem::NoReply if finding.probes_lost => {
            &format!("open UDP {control_port}, {vxlan_port} and {SLEEVE_PORT} between the nodes")
        }
        PathProblem::NoReply => &format!("`weave trace {one} {other}` finds where they are lost"),
        PathProblem::PacketLoss => {
            "look for a faulty or overloaded link between the nodes, for example with `mtr`; a firewall that \
             limits the rate of pings has the same effect"
        }
        PathProblem::LargePacketsLost => &format!(
            "raise the MTU of the network between the nodes, or lower that of pods: {}",
            MTU.advice_for_all("BYTES", is_locked)
        ),
        PathProblem::NoData => {
            "see `weave status` on both nodes; `weave trace` tests a connection between two pods"
        }
        PathProblem::Ipv6Lost => &format!(
            "`weave trace -6 {one} {other}` finds where they are lost; pods are not affected if only the chain \
             INPUT drops pings from the range"
        ),
        PathProblem::NodeFirewall => {
            "nothing for pods if the node's own firewall is the cause; `weave trace` tests a connection \
             between two pods"
        }
        PathProblem::NotTested => "check again; then see the logs of both agents",
        PathProblem::SmallPackets => "raise the MTU of the network between the nodes",
        // The reason, which stands next to this text, names the ports.
        PathProblem::SlowMethod => "open these UDP ports between the nodes",
        PathProblem::Other => "update weave on this node",
    };
    help.to_owned()
}
