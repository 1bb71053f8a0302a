//! Parses valid and damaged configurations.

use std::net::{Ipv4Addr, Ipv6Addr};

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use serde_json::json;
use weave_lab::damage::{Edit, damaged, damaged_json};

use super::*;

/// Returns a configuration with all keys that the shim reads.
fn full() -> Value {
    json!({
        "cniVersion": "1.1.0", "name": "weave", "type": "weave-net",
        "bridge": "weave", "mtu": 1400, "hairpinMode": true, "isGateway": false, "ipMasq": false,
        "runDir": "/run/weave", "dataDir": "/var/lib/weave",
        "ipam": {
            "type": "weave-ipam", "subnet": "10.32.0.0/12", "gateway": "10.32.0.1",
            "routes": [{ "dst": "10.1.0.0/16", "gw": "10.32.0.1" }, { "dst": "fd00::/64" }],
        },
        "dns": { "nameservers": ["10.32.0.1"], "domain": "weave.local" },
        "runtimeConfig": {
            "ips": ["10.32.0.9/12", "fd00::a20:9"],
            "dns": { "Servers": ["10.96.0.10"] },
            "portMappings": [{ "hostPort": 80, "containerPort": 8080, "protocol": "tcp", "hostIP": "10.0.0.1" }],
        },
        "cni.dev/valid-attachments": [{ "containerID": "abc", "ifname": "eth0" }],
        "prevResult": { "ips": [] },
    })
}

/// Checks what the rest of the shim relies on, whether the input is accepted or not.
fn check(input: &[u8]) {
    assert!(warnings(input).iter().all(|warning| !warning.contains('\n')));
    let conf = match parse(input) {
        Ok(conf) => conf,
        Err(error) => {
            let codes = [ErrorCode::Decode, ErrorCode::InvalidConfig, ErrorCode::IncompatibleVersion];
            assert!(codes.contains(&error.code) && !error.msg.is_empty(), "{error:?}");
            return;
        }
    };
    assert!(is_cni_name(&conf.network));
    assert!(conf.run_dir.is_absolute() && conf.data_dir.is_absolute());
    assert_ne!(conf.settings.mtu, Some(0));
    assert_ne!(conf.settings.bridge.as_deref(), Some(""));
    assert_ne!(conf.delegate.as_deref(), Some(""));
    for mapping in conf.host_ports.iter().flatten() {
        assert!(mapping.host_port > 0 && mapping.container_port > 0);
    }
    // The agent must be able to read what the shim sends.
    if let Ok(settings) = conf.requested_settings(None) {
        let sent = serde_json::to_vec(&settings).unwrap();
        assert_eq!(serde_json::from_slice::<Settings>(&sent).unwrap(), settings);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn valid_values_reach_the_settings(
        version in select(VERSIONS.to_vec()),
        mtu in 1..=u32::MAX,
        address: u32,
        prefix in 0_u8..=32,
        port in 1..=u16::MAX,
    ) {
        let ipv4 = Ipv4Addr::from(address);
        let ipv6 = Ipv6Addr::from((0xfd << 120) | u128::from(address));
        let mut document = full();
        document["cniVersion"] = json!(version);
        document["mtu"] = json!(mtu);
        document["ipam"]["subnet"] = json!(format!("{ipv4}/{prefix}"));
        document["runtimeConfig"]["ips"] = json!([ipv6, format!("{ipv4}/{prefix}")]);
        document["runtimeConfig"]["portMappings"][0]["hostPort"] = json!(port);

        let conf = parse(document.to_string().as_bytes()).unwrap();
        let settings = conf.requested_settings(None).unwrap();
        prop_assert_eq!((conf.version.text(), settings.mtu), (version, Some(mtu)));
        prop_assert_eq!((settings.address, settings.ipv6_address), (Some(ipv4.into()), Some(ipv6.into())));
        prop_assert!(settings.subnet.is_some_and(|cidr| cidr.prefix() == prefix && cidr.contains(ipv4.into())));
        prop_assert_eq!(conf.host_ports.unwrap()[0].host_port, port);
    }

    #[test]
    fn configuration_with_odd_values_is_refused_or_usable(edits in vec(any::<Edit>(), 1..4)) {
        check(damaged_json(&full(), &edits).to_string().as_bytes());
    }

    #[test]
    fn configuration_with_damaged_bytes_is_refused_or_usable(edits in vec(any::<Edit>(), 1..3), end: Index) {
        let valid = full().to_string().into_bytes();
        check(&damaged(&valid, &valid, &edits));
        prop_assert_eq!(parse(&valid[..end.index(valid.len())]).unwrap_err().code, ErrorCode::Decode);
    }
}
