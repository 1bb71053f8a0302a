use serde_json::json;
use weave_proto::local::cni::Route;

use super::*;

fn parsed(document: &Value) -> Conf {
    parse(document.to_string().as_bytes()).unwrap()
}

#[test]
fn missing_keys_have_defaults() {
    let conf = parsed(&json!({ "name": "weave" }));
    assert_eq!(conf.version.text(), "0.1.0");
    assert_eq!((conf.run_dir, conf.data_dir), (PathBuf::from(RUN_DIR), PathBuf::from(DATA_DIR)));
    assert_eq!(conf.settings, Settings::default());
    assert!(conf.delegate.is_none() && conf.prev_result.is_none());
    assert!(conf.unsupported_setting.is_none() && conf.unsupported_request.is_none());
}

#[test]
fn settings_for_the_agent_are_parsed() {
    let conf = parsed(&json!({
        "cniVersion": "1.0.0", "name": "weave", "type": "weave-net",
        "bridge": "weave", "mtu": 1400, "hairpinMode": true,
        "ipam": { "subnet": "10.32.0.0/12", "routes": [{ "dst": "10.1.1.1/8", "gw": "10.32.0.1" }] },
    }));
    let expected = Settings {
        address: None,
        ipv6_address: None,
        bridge: Some("weave".to_owned()),
        hairpin: Some(true),
        mtu: Some(1400),
        subnet: Some("10.32.0.0/12".parse().unwrap()),
        routes: Some(vec![Route {
            dst: "10.0.0.0/8".parse().unwrap(),
            gw: Some("10.32.0.1".parse().unwrap()),
        }]),
    };
    assert_eq!(conf.settings, expected);
}

#[test]
fn value_of_wrong_type_is_an_error_that_names_the_key() {
    for (key, value) in [
        ("cniVersion", json!(1)),
        ("name", json!(["w"])),
        ("mtu", json!("1400")),
        ("mtu", json!(-1)),
        ("hairpinMode", json!("yes")),
        ("bridge", json!({})),
        ("ipam", json!([])),
        ("runDir", json!(7)),
        ("dns", json!("10.96.0.10")),
        ("runtimeConfig", json!([])),
        ("cni.dev/valid-attachments", json!({})),
    ] {
        let error = parse(json!({ "name": "w", key: value }).to_string().as_bytes()).unwrap_err();
        assert_eq!(error.code, ErrorCode::Decode);
        assert!(error.msg.contains(&format!("cannot read {key} in")), "{}", error.msg);
        assert!(error.details.contains(&value.to_string()), "{}", error.details);
    }
    let ipam =
        parse(json!({ "name": "w", "ipam": { "gateway": "here" } }).to_string().as_bytes()).unwrap_err();
    assert!(ipam.msg.contains("cannot read ipam.gateway in"), "{}", ipam.msg);
}

#[test]
fn misspelled_key_causes_a_warning() {
    let warnings = |document: Value| warnings(document.to_string().as_bytes());
    assert!(
        warnings(json!({ "name": "w", "type": "weave-net", "mtu": 1, "hairpinMode": true, "x": 1 }))
            .is_empty()
    );
    for (key, meant) in
        [("MTU", "mtu"), ("hairpin", "hairpinMode"), ("hairpin_mode", "hairpinMode"), ("ipmasq", "ipMasq")]
    {
        let found = warnings(json!({ "name": "w", key: 1 }));
        assert!(found.len() == 1 && found[0].contains(key) && found[0].contains(meant), "{key}: {found:?}");
    }
}

#[test]
fn empty_list_of_routes_differs_from_a_missing_one() {
    assert_eq!(parsed(&json!({ "name": "w", "ipam": {} })).settings.routes, None);
    assert_eq!(parsed(&json!({ "name": "w", "ipam": { "routes": [] } })).settings.routes, Some(vec![]));
}

#[test]
fn section_of_another_ipam_plugin_is_not_checked() {
    let conf =
        parsed(&json!({ "name": "w", "ipam": { "type": "host-local", "subnet": [1], "routes": "x" } }));
    assert_eq!((conf.delegate.as_deref(), conf.settings.routes), (Some("host-local"), None));
    for own in [json!({}), json!({ "type": "" }), json!({ "type": "weave-ipam" }), Value::Null] {
        assert_eq!(parsed(&json!({ "name": "w", "ipam": own })).delegate, None);
    }
}

#[test]
fn runtime_config_is_read_in_upper_and_lower_case() {
    let containerd =
        json!({ "dns": { "Servers": ["10.96.0.10"], "Searches": ["a.b"], "Options": ["ndots:5"] } });
    let crio = json!({ "dns": { "servers": ["10.96.0.10"], "searches": ["a.b"], "options": ["ndots:5"] } });
    for runtime in [containerd, crio] {
        let dns =
            parsed(&json!({ "name": "w", "runtimeConfig": runtime, "dns": { "domain": "d" } })).dns.unwrap();
        assert_eq!(dns.nameservers, ["10.96.0.10"]);
        assert_eq!((dns.search, dns.options), (vec!["a.b".to_owned()], vec!["ndots:5".to_owned()]));
    }
    for name in ["ips", "Ips", "IPS"] {
        let conf = parsed(&json!({ "name": "w", "runtimeConfig": { name: ["10.32.0.9/12"] } }));
        assert_eq!(conf.requested_settings(None).unwrap().address, Some([10, 32, 0, 9].into()));
    }
}

#[test]
fn configured_dns_is_used_if_the_runtime_passes_none() {
    let conf = json!({ "name": "w", "runtimeConfig": { "dns": {} }, "dns": { "nameservers": ["1.1.1.1"] } });
    assert_eq!(parsed(&conf).dns.unwrap().nameservers, ["1.1.1.1"]);
}

#[test]
fn version_constants_match_the_list() {
    assert_eq!(Version::V0_3.text(), "0.3.0");
    assert_eq!(Version::V0_4.text(), "0.4.0");
    assert_eq!(Version::V1_0.text(), "1.0.0");
    assert_eq!(Version::V1_1.text(), "1.1.0");
}

#[test]
fn runtime_can_request_exactly_one_address() {
    let conf = parsed(&json!({ "name": "w" }));
    assert_eq!(conf.requested_settings(None).unwrap().address, None);
    for text in ["10.32.0.9", "fd00::a20:9", "fd00::a20:9/108,10.32.0.9"] {
        let Settings { address, ipv6_address, .. } = conf.requested_settings(Some(text)).unwrap();
        assert_eq!((address, ipv6_address.is_some()), (Some([10, 32, 0, 9].into()), text.contains(':')));
    }
    for text in ["web", "10.32.0.9/x", "10.32.0.9/12,10.32.0.10/12", "10.32.0.9,fd00::a20:a"] {
        assert!(conf.requested_settings(Some(text)).unwrap_err().msg.contains(text));
    }
}

/// Tries each word of the parser's source as a key, in each object of a configuration. A key exists if it changes the result.
#[test]
fn released_keys_and_versions_are_read() {
    let attachments = json!([{ "containerID": "a", "ifname": "eth0" }]);
    let base = json!({
        "name": "weave", "dns": {}, "ipam": { "routes": [{ "dst": "10.0.0.0/8" }] }, "runtimeConfig": { "dns": {} },
        "cni.dev/valid-attachments": attachments,
    });
    let objects = ["", "/dns", "/ipam", "/ipam/routes/0", "/runtimeConfig", "/runtimeConfig/dns"];
    let source = concat!(
        include_str!("../conf.rs"),
        include_str!("ipam.rs"),
        include_str!("runtime_config.rs"),
        include_str!("../result.rs")
    );
    let words = source.split(|letter: char| !letter.is_alphanumeric()).chain(source.split('"'));
    let words: std::collections::BTreeSet<_> = words.collect();
    let result = |document: &Value| format!("{:?}", parse(document.to_string().as_bytes()));
    let unchanged = result(&base);
    let mut names = VERSIONS.map(|version| format!("version {version}")).to_vec();
    for (object, place) in
        objects.map(|it| (it, it)).into_iter().chain([("/cni.dev~1valid-attachments/0", "/attachment")])
    {
        for word in &words {
            // The parser ignores the case of the runtime's keys.
            let key =
                if object.starts_with("/runtimeConfig") { word.to_lowercase() } else { (*word).to_owned() };
            let mut document = base.clone();
            document.pointer_mut(object).unwrap()[&key] = json!(["x"]);
            names.extend((result(&document) != unchanged).then(|| format!("{place}/{key}")));
        }
    }
    weave_lab::releases::assert_kept("cni", names);
}
