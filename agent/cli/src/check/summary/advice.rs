//! The names of the problems that `weave check` finds, and their fixes.

use weave_proto::Names;
use weave_proto::local::control::FailureCode;
use weave_proto::peer::check::PathProblem;
use weave_proto::ports::SLEEVE_PORT;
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

    pub(super) fn help(&self, control_port: u16, is_locked: bool) -> String {
        if self.code == FailureCode::Unreachable && self.is_silent {
            let command = if is_locked { "`weave revoke` on the admin node" } else { "`weave rmpeer`" };
            return format!(
                "start the node and its agent, or open UDP {control_port}; only if the node is gone for good, \
                 run {command}"
            );
        }

        let help = if self.code == FailureCode::Unreachable {
            "start the agent; pods on this node may still be connected"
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

/// Returns the name of a problem, and what helps.
pub(super) fn explain(problem: PathProblem, ports: &Names, is_locked: bool) -> (&'static str, String) {
    let Names { control_port, vxlan_port, .. } = ports;
    let open_ports = format!("open UDP {control_port}, {vxlan_port} and {SLEEVE_PORT} between the nodes");
    let set_mtu = MTU.advice_for_all("BYTES", is_locked);
    let lower_mtu =
        format!("raise the MTU of the network between the nodes, or lower that of pods: {set_mtu}");
    let (name, help) = match problem {
        PathProblem::Readable => (
            "packets are readable, but must be encrypted",
            "stop the pods that need protection, and report this fault of weave",
        ),
        PathProblem::NoReply => ("no packet arrives", open_ports.as_str()),
        PathProblem::LargePacketsLost => ("large packets are lost", lower_mtu.as_str()),
        PathProblem::NoData => ("connections carry no data", "see the logs of both agents"),
        PathProblem::Ipv6Lost => (
            "IPv6 packets are lost",
            "see `weave status` on both nodes, and their rules in ip6tables; pods are not affected if only the chain INPUT drops \
             pings from the range",
        ),
        PathProblem::NodeFirewall => (
            "a node drops connections to itself, or the path drops TCP",
            "nothing for pods if the node's own firewall is the cause; `weave trace` tests a connection between two pods",
        ),
        PathProblem::NotTested => {
            ("no TCP connection tested", "check again; then see the logs of both agents")
        }
        PathProblem::SmallPackets => {
            ("only smaller packets fit", "raise the MTU of the network between the nodes")
        }
        PathProblem::SlowMethod => ("slow method", "open these UDP ports between the nodes"),
        PathProblem::Other => ("a problem that this version does not know", "update weave on this node"),
    };
    (name, help.to_owned())
}
