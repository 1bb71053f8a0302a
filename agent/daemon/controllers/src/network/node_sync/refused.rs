//! Describes the sources that the node has refused, each with the command that allows it.

use std::net::IpAddr;

use weave_node::firewall::Refusal;
use weave_proto::local::status::RefusedSource;
use weave_settings::Settings;

pub(super) fn describe(refusal: Refusal, source: IpAddr, settings: &Settings) -> RefusedSource {
    let (attempt, remedy) = match refusal {
        Refusal::NoGateway => {
            ("has sent to the pod CIDR through this node, which is no gateway", settings.how_to_admit(source))
        }
        Refusal::GatewayToNode => (
            "has sent to a node's own port through this node, which leads only to containers",
            "use that node's address in its own network, or make the sender a node: `weave token` prints the command, \
             or `weave invite` in a locked mesh"
                .to_owned(),
        ),
        Refusal::UnpublishedPort => (
            "has sent to the address of a container on a bridge of Docker or podman",
            "start that container with `--publish PORT:PORT` and connect to this node, or attach it to weave".to_owned(),
        ),
        Refusal::NotExposed => (
            "is a container of another node, and has sent to a program of this node",
            "run `weave expose` on this node, which opens its ports to the containers of all nodes".to_owned(),
        ),
    };
    RefusedSource {
        source,
        reason: refusal.reason().name().to_owned(),
        summary: format!("{source} {attempt}"),
        remedy,
    }
}
