//! Parses valid and damaged requests.

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::Index;
use serde_json::json;
use weave_lab::damage::{Edit, damaged, damaged_json};
use weave_proto::local::cni::mac_to_text;

use super::*;

/// Returns a body with the fields of all calls.
fn body(address: IpAddr, mac: [u8; 6], name: &str) -> Value {
    let mac = mac_to_text(mac);
    json!({
        "Pool": "10.32.0.0/12", "SubPool": "", "V6": address.is_ipv6(), "PoolID": "weave",
        "IPv4Data": [{ "AddressSpace": "local" }],
        "Address": address.to_string(), "EndpointID": "0123abcd", "SandboxKey": "/run/docker/netns/1",
        "Interface": { "Address": format!("{address}/12"), "MacAddress": mac },
        "Options": {
            "com.docker.network.endpoint.macaddress": mac,
            "com.docker.network.endpoint.name": name,
            "com.docker.network.generic": { "mtu": "1400" },
            "com.docker.network.internal": false,
            "com.docker.network.portmap": [{ "Proto": 6, "Port": 80 }],
        },
    })
}

/// Checks that an accepted request reports only what its body says.
fn check(body: &[u8]) {
    let Ok(request) = Request::parse(body) else { return };
    // An unknown field may have a text that is not UTF-8, which only `Value` refuses.
    let Ok(document @ Value::Object(_)) = serde_json::from_slice(body) else { return };
    let text =
        |pointer: &str| document.pointer(pointer).and_then(Value::as_str).filter(|text| !text.is_empty());

    assert_eq!(request.subnet(), text("/Pool"));
    assert_eq!(request.has_ip_range(), text("/SubPool").is_some());
    assert_eq!(request.endpoint_id().ok(), text("/EndpointID"));
    assert_eq!(request.sandbox_key(), text("/SandboxKey"));
    // A malformed address must not count as a missing one, or the container would get another.
    assert_eq!(matches!(request.wanted_address(), Ok(None)), text("/Address").is_none());
    let mac = text("/Options/com.docker.network.endpoint.macaddress");
    assert_eq!(matches!(request.requester_mac(), Ok(None)), mac.is_none());
    if let Ok(mac) = request.interface_mac() {
        assert_eq!(text("/Interface/MacAddress").map(str::to_lowercase), Some(mac_to_text(mac)));
    }
    if let Ok(address) = request.interface_address() {
        let written = text("/Interface/Address").unwrap();
        assert_eq!(written.split('/').next().unwrap().parse(), Ok(address));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn whole_request_keeps_its_values(address: IpAddr, mac: [u8; 6], name in vec(any::<char>(), 0..20), end: Index) {
        let name = String::from_iter(name);
        let bytes = body(address, mac, &name).to_string().into_bytes();
        let request = Request::parse(&bytes).unwrap();
        prop_assert_eq!(request.wanted_address().unwrap(), Some(address));
        prop_assert_eq!(request.interface_address().unwrap(), address);
        prop_assert_eq!((request.requester_mac().unwrap(), request.interface_mac().unwrap()), (Some(mac), mac));
        prop_assert_eq!(request.requester_name(), Some(name.as_str()));
        prop_assert_eq!(request.is_for_ipv6(), address.is_ipv6());
        prop_assert!(request.port_bindings().unwrap().len() == 1 && !request.is_internal());
        prop_assert!(Request::parse(&bytes[..=end.index(bytes.len() - 1)]).is_err());
    }

    #[test]
    fn damaged_request_is_refused_or_read_as_written(address: IpAddr, mac: [u8; 6], edits in vec(any::<Edit>(), 1..4)) {
        let valid = body(address, mac, "web");
        check(damaged_json(&valid, &edits).to_string().as_bytes());
        let bytes = valid.to_string().into_bytes();
        check(&damaged(&bytes, &bytes, &edits));
    }
}
