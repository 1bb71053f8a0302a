use serde_json::{Value, json};

use super::network::AGENT_DNS;
use super::status::search_domains;
use super::*;

#[test]
fn range_of_ports_has_one_mapping_per_protocol() {
    let mapping = json!({
        "container_port": 80, "host_port": 8080, "host_ip": "127.0.0.1", "protocol": "tcp,udp", "range": 3,
    });
    let mappings = ports::for_agent(&[PortMapping::deserialize(mapping).unwrap()]).unwrap();
    let texts = Vec::from_iter(mappings.iter().map(ToString::to_string));
    assert_eq!(texts, ["127.0.0.1:8080-8082->80-82/tcp", "127.0.0.1:8080-8082->80-82/udp"]);
}

#[test]
fn network_keeps_its_settings_but_gets_no_ipam_of_podman() {
    let network = json!({
        "name": "apps", "id": "4f2a", "driver": "weave", "created": "2026-01-01T00:00:00Z", "subnets": null,
        "ipv6_enabled": false, "internal": false, "dns_enabled": true, "ipam_options": { "driver": "host-local" },
        "options": { "mtu": "1400" }, "labels": { "team": "shop" },
    });
    let Value::Object(input) = network.clone() else { unreachable!() };
    let mut expected = network;
    expected["dns_enabled"] = json!(false);
    expected["ipam_options"][AGENT_DNS] = json!("true");
    expected["ipam_options"]["driver"] = json!("none");
    assert_eq!(Network(input.clone()).create().unwrap(), expected);
    for (key, value) in [
        ("ipv6_enabled", json!(true)),
        ("routes", json!([{ "destination": "10.9.0.0/16" }])),
        ("ipam_options", json!({ "driver": "dhcp" })),
        ("options", json!({ "mtu": "large" })),
        ("options", json!({ "isolate": "true" })),
    ] {
        let mut changed = input.clone();
        changed.insert(key.to_owned(), value);
        let error = Network(changed).create().unwrap_err().to_string();
        assert!(error.contains(key) || error.contains("mtu"), "{error}");
    }
}

#[test]
fn last_search_line_of_the_host_counts() {
    assert_eq!(
        search_domains("domain old\r\nsearch corp.test lab.test # office\r\n# search no\r\n"),
        ["corp.test", "lab.test"]
    );
    assert!(search_domains("nameserver 127.0.0.53\nsearch .\n").is_empty());
}
