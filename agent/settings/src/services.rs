//! The settings of DNS, of the drivers for Docker, of policies without Kubernetes, and of multicast.

use std::num::NonZeroU32;
use std::path::PathBuf;

use clap::{ArgAction, Args};
use weave_os::text::trim;

use super::values::{MAX_MULTICAST_RATE, ValueError, parse_seconds_in, parse_switch};

/// One day. Resolvers usually cut longer TTLs to it.
const MAX_DNS_TTL: u32 = 86_400;

/// The names of containers, and Docker. Both are off in Kubernetes.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[command(next_help_heading = "Names and Docker, without Kubernetes")]
pub struct DnsSettings {
    /// Answer no DNS queries, and publish no names of containers
    #[arg(long, value_name = "SWITCH", env = "WEAVE_NO_DNS", num_args = 0..=1, require_equals = true, action = ArgAction::Set,
          default_value = "false", default_missing_value = "true", value_parser = parse_switch)]
    pub no_dns: bool,

    /// Let the processes of this node resolve the mesh's names, too
    ///
    /// The agent gives systemd-resolved a routing domain. Without that service, it adds a server to
    /// /etc/resolv.conf.
    #[arg(long, value_name = "SWITCH", env = "WEAVE_HOST_DNS", num_args = 0..=1, require_equals = true, action = ArgAction::Set,
          default_value = "false", default_missing_value = "true", value_parser = parse_switch)]
    pub host_dns: bool,

    /// The TTL of DNS responses
    #[arg(long, value_name = "SECONDS", default_value_t = 1, value_parser = |text: &str| parse_seconds_in(text, 0..=MAX_DNS_TTL))]
    pub dns_ttl: u32,

    /// File with the upstream resolvers for all other names
    #[arg(long, value_name = "FILE", default_value = "/etc/resolv.conf")]
    pub resolv_conf: PathBuf,

    /// The socket of Docker's API, from which the agent gets the names and labels of containers
    #[arg(long, value_name = "SOCKET", env = "WEAVE_DOCKER_API", default_value = "unix:///var/run/docker.sock", value_parser = parse_docker_api)]
    pub docker_api: DockerApi,
}

/// Network policies without Kubernetes.
#[derive(Debug, Clone, PartialEq, Eq, Args)]
#[command(next_help_heading = "Network policies, without Kubernetes")]
pub struct PolicySettings {
    /// Enforce no policies on this node, although its peers have some, or an earlier start had --policy-dir
    #[arg(long, env = "WEAVE_NO_POLICIES", action = ArgAction::SetTrue, value_parser = parse_switch)]
    pub no_policies: bool,

    /// The socket of podman's API, from which the agent gets the labels of containers
    #[arg(long, value_name = "SOCKET", env = "WEAVE_PODMAN_API", default_value = "unix:///run/podman/podman.sock", value_parser = parse_docker_api)]
    pub podman_api: DockerApi,
}

/// The path of a socket with Docker's API. `None` if the agent must not use it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DockerApi(pub Option<PathBuf>);

/// Multicast and broadcast.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Args)]
#[command(next_help_heading = "Multicast")]
pub struct MulticastSettings {
    /// The most multicast and broadcast packets that each pod may send per second
    #[arg(long, value_name = "PACKETS", env = "WEAVE_MULTICAST_RATE", default_value = "10000", value_parser = parse_rate)]
    pub(super) multicast_rate: NonZeroU32,
}

fn parse_rate(text: &str) -> Result<NonZeroU32, ValueError> {
    match trim(text).parse::<NonZeroU32>() {
        Ok(rate) if rate.get() <= MAX_MULTICAST_RATE => Ok(rate),
        Ok(_) | Err(_) => Err(ValueError::MulticastRate),
    }
}

/// Parses a socket. As in Weave Net, an empty text switches Docker's API off.
fn parse_docker_api(text: &str) -> Result<DockerApi, ValueError> {
    // A script may put the scheme in front of a value that has it already.
    match trim(text).trim_start_matches("unix://") {
        "" => Ok(DockerApi(None)),
        path if path.starts_with('/') => Ok(DockerApi(Some(path.into()))),
        _ => Err(ValueError::SocketPath),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scheme_of_a_socket_may_be_missing_or_repeated() {
        for text in ["/run/d.sock", "unix:///run/d.sock", "unix://unix:///run/d.sock"] {
            assert_eq!(parse_docker_api(text), Ok(DockerApi(Some("/run/d.sock".into()))), "{text}");
        }
    }
}
