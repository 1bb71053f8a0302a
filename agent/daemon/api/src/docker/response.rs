//! The responses of the drivers, with the field names of libnetwork's `remote.md` and `ipam.md`.

use std::net::IpAddr;

use serde::Serialize;

/// The `RouteType` of a route through a gateway.
const NEXT_HOP: u8 = 0;
/// The `RouteType` of a route to a destination on the link.
const CONNECTED: u8 = 1;

/// The body of a response. Each variant is encoded as a JSON object of its fields, without its name.
#[derive(Debug, Serialize)]
#[serde(untagged, rename_all_fields = "PascalCase")]
pub(super) enum Response {
    /// Success without a result. The braces make it `{}` instead of `null`.
    Empty {},
    Error {
        err: String,
    },
    Activated {
        implements: [&'static str; 2],
    },
    IpamCapabilities {
        #[serde(rename = "RequiresMACAddress")]
        requires_mac_address: bool,
        requires_request_replay: bool,
    },
    AddressSpaces {
        global_default_address_space: &'static str,
        local_default_address_space: &'static str,
    },
    Pool {
        data: PoolData,
        pool: String,
        #[serde(rename = "PoolID")]
        pool_id: &'static str,
    },
    Address {
        address: String,
    },
    NetworkCapabilities {
        connectivity_scope: &'static str,
        scope: &'static str,
    },
    EndpointInfo {
        value: EndpointInfo,
    },
    Joined(Joined),
    /// The response to `Join` for an endpoint without an interface of its own.
    JoinedWithoutInterface {
        #[serde(skip_serializing_if = "Option::is_none")]
        gateway: Option<IpAddr>,
        #[serde(rename = "GatewayIPv6", skip_serializing_if = "Option::is_none")]
        gateway_ipv6: Option<IpAddr>,
        static_routes: Vec<StaticRoute>,
        /// Keeps Docker from connecting the container to `docker_gwbridge` for the sake of this endpoint.
        disable_gateway_service: bool,
    },
}

#[derive(Debug, Serialize)]
pub(super) struct PoolData {
    #[serde(rename = "com.docker.network.gateway")]
    pub(super) gateway: String,
}

/// The driver reports nothing about an endpoint.
#[derive(Debug, Serialize)]
pub(super) struct EndpointInfo {}

/// The interface that Docker moves into a container, and the container's routes.
#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Joined {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) gateway: Option<IpAddr>,
    #[serde(rename = "GatewayIPv6", skip_serializing_if = "Option::is_none")]
    pub(super) gateway_ipv6: Option<IpAddr>,
    pub(super) interface_name: InterfaceName,
    pub(super) static_routes: Vec<StaticRoute>,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct InterfaceName {
    /// Docker appends a number to form the name inside the container.
    pub(super) dst_prefix: &'static str,
    /// The name on the node.
    pub(super) src_name: String,
}

#[derive(Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct StaticRoute {
    destination: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    next_hop: Option<IpAddr>,
    route_type: u8,
}

impl StaticRoute {
    pub(super) const fn connected(destination: String) -> Self {
        Self { destination, next_hop: None, route_type: CONNECTED }
    }

    pub(super) const fn via(destination: String, gateway: IpAddr) -> Self {
        Self { destination, next_hop: Some(gateway), route_type: NEXT_HOP }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_have_the_names_of_libnetwork() {
        let text = |response| serde_json::to_string(&response).unwrap();
        assert_eq!(text(Response::Empty {}), "{}");
        assert_eq!(text(Response::Error { err: "no".to_owned() }), r#"{"Err":"no"}"#);
        assert_eq!(text(Response::EndpointInfo { value: EndpointInfo {} }), r#"{"Value":{}}"#);

        let gateway = IpAddr::from([10, 32, 0, 1]);
        let joined = Joined {
            gateway: Some(gateway),
            gateway_ipv6: None,
            interface_name: InterfaceName { dst_prefix: "eth", src_name: "veth".to_owned() },
            static_routes: vec![StaticRoute::via("10.32.0.0/12".to_owned(), gateway)],
        };
        let expected = concat!(
            r#"{"Gateway":"10.32.0.1","InterfaceName":{"DstPrefix":"eth","SrcName":"veth"},"#,
            r#""StaticRoutes":[{"Destination":"10.32.0.0/12","NextHop":"10.32.0.1","RouteType":0}]}"#,
        );
        assert_eq!(text(Response::Joined(joined)), expected);
    }
}
