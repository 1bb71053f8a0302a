//! Reads the ports that a container of Docker wants to publish.

use anyhow::{Context as _, Result, bail, ensure};
use serde::Deserialize;
use serde_json::Value;
use weave_cni_server::endpoints::PortBinding;
use weave_proto::local::cni::PortProtocol;

/// libnetwork's `types.PortBinding`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerBinding {
    /// The number of the IP protocol.
    proto: u8,
    port: u16,
    /// Empty for all addresses.
    #[serde(rename = "HostIP")]
    host_ip: Option<String>,
    /// 0 for any port.
    #[serde(default)]
    host_port: u16,
    /// The end of a range from which to choose. 0 without a range.
    #[serde(default)]
    host_port_end: u16,
}

/// Parses the option `com.docker.network.portmap`.
pub(super) fn parse(option: &Value) -> Result<Vec<PortBinding>> {
    let bindings =
        Option::<Vec<DockerBinding>>::deserialize(option).context("the published ports are invalid")?;
    bindings.into_iter().flatten().map(convert).collect()
}

fn convert(binding: DockerBinding) -> Result<PortBinding> {
    let DockerBinding { proto, port, host_ip, host_port, host_port_end } = binding;
    let protocol = match proto {
        6 => PortProtocol::Tcp,
        17 => PortProtocol::Udp,
        132 => PortProtocol::Sctp,
        _ => bail!("cannot publish port {port} of the IP protocol {proto}: use TCP, UDP or SCTP"),
    };
    ensure!(port != 0, "cannot publish port 0 of a container");
    let host_address = match host_ip.as_deref() {
        None | Some("") => None,
        Some(text) => Some(text.parse().with_context(|| format!("cannot publish port {port} at {text:?}"))?),
    };
    let host_ports = (host_port != 0).then(|| host_port..=host_port_end.max(host_port));
    Ok(PortBinding { protocol, host_address, host_ports, container_port: port })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn host_port_is_fixed_open_or_from_a_range() {
        let option = json!([
            {"Proto": 6, "IP": "", "Port": 80, "HostIP": "", "HostPort": 8080, "HostPortEnd": 8080},
            {"Proto": 17, "IP": "", "Port": 53, "HostIP": "127.0.0.1", "HostPort": 0, "HostPortEnd": 0},
            {"Proto": 6, "IP": "", "Port": 81, "HostIP": "", "HostPort": 9000, "HostPortEnd": 9005},
        ]);
        let bindings = parse(&option).unwrap();
        let ranges = Vec::from_iter(bindings.iter().map(|binding| binding.host_ports.clone()));
        assert_eq!(ranges, [Some(8080..=8080), None, Some(9000..=9005)]);
        assert_eq!(
            (bindings[1].protocol, bindings[1].host_address),
            (PortProtocol::Udp, Some([127, 0, 0, 1].into()))
        );
        assert_eq!(parse(&Value::Null).unwrap(), []);
    }

    #[test]
    fn invalid_binding_is_an_error() {
        for binding in [
            json!({"Proto": 1, "Port": 80}),
            json!({"Proto": 6, "Port": 0}),
            json!({"Proto": 6, "Port": 80, "HostIP": "localhost"}),
            json!({"Proto": 6, "Port": 80, "HostPort": 65536}),
        ] {
            assert!(parse(&json!([binding])).is_err(), "{binding}");
        }
    }
}
