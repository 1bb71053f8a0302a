//! Tests the shim's program against a fake agent: environment, configuration, results, errors, timeouts and pending
//! DELs.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use weave_proto::local::cni::{
    Address, Allocated, Answer, AttachmentKey, Call, CniError, ErrorCode, PendingDel,
};

use crate::support::fake_agent::{FakeAgent, HungAgent};
use crate::support::{Folder, Ran, SHIM, VERSIONS, run, weave_ipam, weave_net};

const VARIABLES: [(&str, &str); 5] = [
    ("CNI_CONTAINERID", "some-container_id.1"),
    ("CNI_NETNS", "/proc/self/ns/net"),
    ("CNI_IFNAME", "eth0"),
    ("CNI_ARGS", "IgnoreUnknown=1;K8S_POD_NAMESPACE=shop;K8S_POD_NAME=till"),
    ("CNI_PATH", "/nowhere"),
];

fn env(verb: &str) -> Vec<(&str, &str)> {
    [("CNI_COMMAND", verb)].into_iter().chain(VARIABLES).collect()
}

fn env_without<'a>(verb: &'a str, missing: &[&str]) -> Vec<(&'a str, &'a str)> {
    env(verb).into_iter().filter(|(name, _)| !missing.contains(name)).collect()
}

fn env_with<'a>(verb: &'a str, name: &'a str, value: &'a str) -> Vec<(&'a str, &'a str)> {
    env_without(verb, &[name]).into_iter().chain([(name, value)]).collect()
}

fn conf(folder: &Folder, version: &str) -> Value {
    json!({
        "cniVersion": version, "name": "weave", "type": "weave-net",
        "runDir": folder.path(), "dataDir": folder.path(),
    })
}

fn with(mut conf: Value, key: &str, value: Value) -> Value {
    conf[key] = value;
    conf
}

fn key() -> AttachmentKey {
    AttachmentKey { container: "some-container_id.1".to_owned(), interface: "eth0".to_owned() }
}

fn refused(code: ErrorCode, msg: &str) -> Answer {
    Answer::Refused(CniError::new(code, msg))
}

#[track_caller]
fn assert_error(ran: &Ran, code: u64, text: &str) {
    let (found, msg) = ran.error();
    assert!(found == code && msg.contains(text), "expected {code} with {text:?}: {ran:?}");
}

// ---- started by hand ------------------------------------------------------------------------------------------

#[test]
fn program_started_by_hand_explains_itself() {
    for env in [&[][..], &[("CNI_COMMAND", "")]] {
        let ran = run(Path::new(SHIM), "weave-net", env, b"");
        assert_eq!((ran.code, ran.stdout.as_str()), (0, ""));
        assert!(
            ran.stderr.contains("CNI plugin of the weave network") && ran.stderr.contains("0.1.0, 0.2.0")
        );
    }
}

#[test]
fn version_flag_prints_the_version() {
    let output = std::process::Command::new(SHIM).arg("--version").output().unwrap();
    let text = String::from_utf8(output.stdout).unwrap();
    assert_eq!(text.trim(), format!("weave-net {}", env!("CARGO_PKG_VERSION")));
}

// ---- the environment -----------------------------------------------------------------------------------------

#[test]
fn error_lists_all_missing_variables() {
    let folder = Folder::new();
    let _agent = FakeAgent::answering(folder.path(), Answer::Done);
    let all = ["CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME", "CNI_ARGS", "CNI_PATH"];
    let table: [(&str, &[&str]); 6] = [
        ("ADD", &["CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME"]),
        ("CHECK", &["CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME"]),
        ("DEL", &["CNI_CONTAINERID", "CNI_IFNAME"]),
        ("GC", &["CNI_PATH"]),
        ("STATUS", &[]),
        ("VERSION", &[]),
    ];
    for (verb, required) in table {
        for missing in [&all[..]].into_iter().chain(all.iter().map(std::slice::from_ref)) {
            let ran = weave_net(&env_without(verb, missing), &conf(&folder, "1.1.0"));
            let reported: Vec<_> = required.iter().copied().filter(|name| missing.contains(name)).collect();
            if reported.is_empty() {
                let refused_environment = ran.code == 1 && ran.error().0 == 4;
                assert!(!refused_environment, "{verb} without {missing:?}: {ran:?}");
            } else {
                assert_error(&ran, 4, &reported.join(", "));
            }
        }
    }
}

#[test]
fn unknown_verb_is_an_error() {
    let folder = Folder::new();
    for verb in ["add", "UPDATE", "ADD "] {
        assert_error(&weave_net(&env(verb), &conf(&folder, "1.0.0")), 4, "unknown CNI_COMMAND");
    }
}

#[test]
fn invalid_container_id_or_interface_name_is_an_error() {
    let folder = Folder::new();
    for id in ["../x", "a/b", "-a", ".a", "a b", "a:b", "weave:expose", "é"] {
        let ran = weave_net(&env_with("DEL", "CNI_CONTAINERID", id), &conf(&folder, "1.0.0"));
        assert_error(&ran, 4, "CNI_CONTAINERID");
    }
    for name in [".", "..", "a/b", "a:b", "a b", "a\tb", "sixteen_letters_"] {
        let ran = weave_net(&env_with("DEL", "CNI_IFNAME", name), &conf(&folder, "1.0.0"));
        assert_error(&ran, 4, "CNI_IFNAME");
    }
    assert_eq!(folder.pending_dels(), Vec::<std::path::PathBuf>::new());
}

#[test]
fn invalid_cni_args_are_an_error_except_for_del() {
    let folder = Folder::new();
    let _agent = FakeAgent::answering(folder.path(), Answer::Done);
    let conf = conf(&folder, "1.0.0");
    assert_error(&weave_net(&env_with("ADD", "CNI_ARGS", "A=1;B"), &conf), 4, "\"B\"");
    weave_net(&env_with("DEL", "CNI_ARGS", "A=1;B"), &with(conf, "dns", Value::Null)).error();
    let env = env_with("DEL", "CNI_ARGS", "A=1;B");
    let env: Vec<_> = env.into_iter().filter(|(name, _)| *name != "CNI_NETNS").collect();
    weave_net(&env, &self::conf(&folder, "1.0.0")).silent_success();
}

#[test]
fn namespace_of_the_node_is_refused() {
    let folder = Folder::new();
    let _agent = FakeAgent::answering(folder.path(), Answer::Done);
    let prev_result = json!({ "cniVersion": "1.0.0", "interfaces": [], "ips": [] });
    for verb in ["ADD", "DEL", "CHECK"] {
        let conf = with(conf(&folder, "1.0.0"), "prevResult", prev_result.clone());
        assert_error(&weave_net(&env(verb), &conf), 8, "the node's own");
    }
}

#[test]
fn missing_namespace_fails_add_but_not_del() {
    let folder = Folder::new();
    let _agent = FakeAgent::answering(folder.path(), Answer::Done);
    let file = folder.join("plain");
    std::fs::write(&file, "").unwrap();
    for path in ["/var/run/netns/cn-never", file.to_str().unwrap()] {
        assert_error(&weave_net(&env_with("ADD", "CNI_NETNS", path), &conf(&folder, "1.0.0")), 3, path);
        weave_net(&env_with("DEL", "CNI_NETNS", path), &conf(&folder, "1.0.0")).silent_success();
    }
}

// ---- the configuration ---------------------------------------------------------------------------------------

#[test]
fn invalid_configuration_is_an_error() {
    let folder = Folder::new();
    let good = conf(&folder, "1.0.0");
    let raw = |bytes: &[u8]| run(Path::new(SHIM), "weave-net", &env("ADD"), bytes);
    for bytes in [&b""[..], b"{", b"[]", b"\xff\xfe", b"{} {}"] {
        assert_error(&raw(bytes), 6, "configuration");
    }
    assert_error(&raw(format!("{good}{}", " ".repeat(1 << 21)).as_bytes()), 6, "longer than");
    for (key, wrong) in [("mtu", json!("big")), ("mtu", json!(-1)), ("ipMasq", json!(3)), ("ipam", json!([]))]
    {
        assert_error(&weave_net(&env("ADD"), &with(good.clone(), key, wrong)), 6, "");
    }
    for (key, wrong, text) in [
        ("name", json!(""), "network name"),
        ("name", json!("a/b"), "network name"),
        ("runDir", json!("run"), "runDir"),
        ("dataDir", json!("data"), "dataDir"),
        ("ipam", json!({ "subnet": "10.32.0.0" }), "ipam.subnet"),
        ("ipam", json!({ "routes": [{ "dst": "everywhere" }] }), "ipam.routes"),
    ] {
        assert_error(&weave_net(&env("ADD"), &with(good.clone(), key, wrong)), 7, text);
    }
}

#[test]
fn unsupported_settings_are_errors_and_unknown_keys_are_ignored() {
    let folder = Folder::new();
    let good = conf(&folder, "1.0.0");
    for (key, value, text) in [
        ("isGateway", json!(true), "isGateway with value true"),
        ("ipMasq", json!(true), "ipMasq with value true"),
        ("runtimeConfig", json!({ "mac": "02:00:00:00:00:01" }), "runtimeConfig.mac"),
        ("runtimeConfig", json!({ "IPRanges": [[{ "subnet": "10.32.0.0/12" }]] }), "runtimeConfig.ipranges"),
    ] {
        assert_error(&weave_net(&env("ADD"), &with(good.clone(), key, value)), 2, text);
    }
    assert_error(&weave_net(&env_with("ADD", "CNI_ARGS", "MAC=02:00:00:00:00:01"), &good), 2, "MAC");
    // These are accepted. The next check refuses the namespace, which is the node's own.
    for (key, value) in [
        ("isGateway", json!(false)),
        ("ipMasq", json!(false)),
        ("mtu", json!(0)),
        ("colour", json!("blue")),
        ("args", json!({ "cni": { "labels": [] } })),
        ("runtimeConfig", json!({ "portMappings": [], "Bandwidth": { "IngressRate": 1 } })),
        ("runtimeConfig", Value::Null),
        ("ipam", json!({})),
    ] {
        assert_error(&weave_net(&env("ADD"), &with(good.clone(), key, value)), 8, "");
    }
}

#[test]
fn only_exact_cni_versions_are_accepted() {
    let folder = Folder::new();
    for version in VERSIONS {
        assert_error(&weave_net(&env("ADD"), &conf(&folder, version)), 8, "");
    }
    for version in ["0.3", "0.3.2", "1.2.0", "v1.0.0", "1.0.0 ", "2.0.0"] {
        assert_error(&weave_net(&env("ADD"), &conf(&folder, version)), 1, "plugin supports [\"0.1.0\"");
    }
    let mut none = conf(&folder, "");
    none.as_object_mut().unwrap().remove("cniVersion");
    let ran = weave_net(&env("ADD"), &none);
    assert_eq!(ran.json()["cniVersion"], "0.1.0", "without a version, the oldest is used");
}

#[test]
fn verb_needs_a_version_that_has_it() {
    let folder = Folder::new();
    let _agent = FakeAgent::answering(folder.path(), Answer::Done);
    for (position, version) in VERSIONS.into_iter().enumerate() {
        for (verb, since) in [("CHECK", 4), ("GC", 6), ("STATUS", 6)] {
            for ran in [
                weave_net(&env(verb), &conf(&folder, version)),
                weave_ipam(&env(verb), &conf(&folder, version)),
            ] {
                let incompatible = ran.code == 1 && ran.error().0 == 1;
                assert_eq!(incompatible, position < since, "{verb} under {version}: {ran:?}");
            }
        }
    }
}

#[test]
fn check_needs_a_prev_result() {
    let folder = Folder::new();
    assert_error(&weave_net(&env("CHECK"), &conf(&folder, "1.0.0")), 7, "prevResult");
}

#[test]
fn version_does_not_read_standard_input() {
    for program in ["weave-net", "weave-ipam"] {
        let ran = run(Path::new(SHIM), program, &[("CNI_COMMAND", "VERSION")], b"no json");
        assert_eq!(ran.result(), json!({ "cniVersion": "1.1.0", "supportedVersions": VERSIONS }));
    }
}

// ---- results -------------------------------------------------------------------------------------------------

#[test]
fn weave_ipam_prints_results_in_every_version() {
    let folder = Folder::new();
    let gateway = Some("10.32.0.1".parse().unwrap());
    let address = Address { address: "10.32.0.7".parse().unwrap(), prefix: 12, gateway };
    let agent =
        FakeAgent::answering(folder.path(), Answer::Allocated(Allocated { addresses: vec![address] }));
    let routes = json!([{ "dst": "10.1.2.3/8" }, { "dst": "0.0.0.0/0", "gw": "10.32.0.1" }]);
    for version in VERSIONS {
        let conf = with(conf(&folder, version), "type", json!("ptp"));
        let conf = with(conf, "ipam", json!({ "type": "weave-ipam", "routes": routes }));
        let conf = with(conf, "dns", json!({ "nameservers": ["10.96.0.10"], "search": ["a", "b"] }));
        let conf = with(conf, "ipMasq", json!(true));
        let shown = json!([{ "dst": "10.0.0.0/8" }, { "dst": "0.0.0.0/0", "gw": "10.32.0.1" }]);
        let dns = json!({ "nameservers": ["10.96.0.10"], "search": ["a", "b"] });
        let expected = match version {
            "0.1.0" | "0.2.0" => json!({
                "cniVersion": version, "dns": dns,
                "ip4": { "ip": "10.32.0.7/12", "gateway": "10.32.0.1", "routes": shown },
            }),
            "0.3.0" | "0.3.1" | "0.4.0" => json!({
                "cniVersion": version, "dns": dns, "routes": shown,
                "ips": [{ "version": "4", "address": "10.32.0.7/12", "gateway": "10.32.0.1" }],
            }),
            _ => json!({
                "cniVersion": version, "dns": dns, "routes": shown,
                "ips": [{ "address": "10.32.0.7/12", "gateway": "10.32.0.1" }],
            }),
        };
        assert_eq!(weave_ipam(&env("ADD"), &conf).result(), expected);
        let Call::Allocate(allocate) = agent.next().request.call else { panic!("no allocate") };
        assert_eq!((allocate.key, allocate.pod.as_deref()), (key(), Some("shop/till")));
    }
}

#[test]
fn weave_ipam_returns_the_configured_gateway() {
    let folder = Folder::new();
    let address = Address { address: "10.32.0.7".parse().unwrap(), prefix: 12, gateway: None };
    let _agent =
        FakeAgent::answering(folder.path(), Answer::Allocated(Allocated { addresses: vec![address] }));
    let conf = with(conf(&folder, "1.0.0"), "ipam", json!({ "type": "weave-ipam", "gateway": "10.32.0.99" }));
    assert_eq!(weave_ipam(&env("ADD"), &conf).result()["ips"][0]["gateway"], "10.32.0.99");
}

// ---- the agent's answers -------------------------------------------------------------------------------------

#[test]
fn error_of_the_agent_is_printed() {
    let folder = Folder::new();
    let error = CniError::new(ErrorCode::Other(123), "no").with_details("because");
    let _agent = FakeAgent::answering(folder.path(), Answer::Refused(error));
    let ran = weave_ipam(&env("ADD"), &conf(&folder, "0.4.0"));
    assert_eq!(ran.json(), json!({ "cniVersion": "0.4.0", "code": 123, "msg": "no", "details": "because" }));
    assert_eq!(ran.code, 1);
    let env = env_without("DEL", &["CNI_NETNS"]);
    assert_error(&weave_net(&env, &conf(&folder, "1.0.0")), 123, "no");
    assert_eq!(folder.pending_dels().len(), 0, "a DEL that the agent has answered must not be saved");
}

#[test]
fn add_that_a_restarting_agent_refuses_reaches_the_next_agent() {
    let folder = Folder::new();
    let add = || weave_ipam(&env("ADD"), &conf(&folder, "1.0.0"));
    let stopping = FakeAgent::answering(folder.path(), refused(ErrorCode::TryAgain, "the agent is stopping"));
    assert_error(&add(), 11, "stopping");
    stopping.next();

    std::fs::write(folder.join(weave_cni::restart::MARKER), "").unwrap();
    std::thread::scope(|scope| {
        let adding = scope.spawn(add);
        stopping.next();
        std::fs::remove_file(folder.join("cni.sock")).unwrap();
        let address = Address { address: "10.32.0.7".parse().unwrap(), prefix: 12, gateway: None };
        let _next =
            FakeAgent::answering(folder.path(), Answer::Allocated(Allocated { addresses: vec![address] }));
        assert_eq!(adding.join().unwrap().result()["ips"][0]["address"], "10.32.0.7/12");
    });
}

#[test]
fn timed_status_returns_code_50_within_a_second() {
    let folder = Folder::new();
    let status = |folder: &Folder| weave_net(&[("CNI_COMMAND", "STATUS")], &conf(folder, "1.1.0"));
    assert_error(&status(&folder), 50, "does not answer");
    {
        let folder = Folder::new();
        let _agent =
            FakeAgent::answering(folder.path(), refused(ErrorCode::NotAvailable, "waiting for 2 peers"));
        assert_error(&status(&folder), 50, "waiting for 2 peers");
    }
    {
        let folder = Folder::new();
        let _agent = FakeAgent::answering(folder.path(), Answer::Done);
        status(&folder).silent_success();
    }
    for hung in [FakeAgent::hung, FakeAgent::hung_with_a_full_queue] {
        let folder = Folder::new();
        let _agent = hung(folder.path());
        let ran = status(&folder);
        assert_error(&ran, 50, "timed out");
        weave_lab::wait::ensure_at_most(Duration::from_secs(1), "STATUS", ran.took).unwrap();
    }
}

#[test]
fn gc_reads_the_list_under_both_names() {
    let folder = Folder::new();
    let agent = FakeAgent::answering(folder.path(), Answer::Done);
    let list = json!([{ "containerID": "a", "ifname": "eth0" }, { "containerID": "b", "ifname": "net1" }]);
    for name in ["cni.dev/valid-attachments", "cni.dev/attachments"] {
        let conf = with(conf(&folder, "1.1.0"), name, list.clone());
        weave_net(&env("GC"), &conf).silent_success();
        let Call::Gc(gc) = agent.next().request.call else { panic!("no GC") };
        let valid: Vec<_> = gc.valid.iter().map(ToString::to_string).collect();
        assert_eq!((gc.network.as_str(), valid), ("weave", vec!["a/eth0".to_owned(), "b/net1".to_owned()]));
        weave_ipam(&env("GC"), &conf).silent_success();
        assert!(matches!(agent.next().request.call, Call::Prune(_)));
    }
}

#[test]
fn del_without_a_namespace_is_sent_to_the_agent() {
    let folder = Folder::new();
    let agent = FakeAgent::answering(folder.path(), Answer::Done);
    for env in [env_without("DEL", &["CNI_NETNS"]), env_with("DEL", "CNI_NETNS", "")] {
        weave_net(&env, &conf(&folder, "1.0.0")).silent_success();
        let received = agent.next();
        let Call::Del(del) = received.request.call else { panic!("no DEL") };
        assert_eq!((del.key, received.descriptors.len()), (key(), 0));
    }
}

#[test]
fn proxy_variables_are_ignored() {
    let folder = Folder::new();
    let agent = FakeAgent::answering(folder.path(), Answer::Done);
    let proxies =
        [("HTTP_PROXY", "http://127.0.0.1:9"), ("http_proxy", "http://127.0.0.1:9"), ("ALL_PROXY", "x")];
    let env: Vec<_> = env_without("DEL", &["CNI_NETNS"]).into_iter().chain(proxies).collect();
    weave_net(&env, &conf(&folder, "1.0.0")).silent_success();
    assert!(folder.pending_dels().is_empty(), "the shim has not reached the agent");
    assert!(matches!(agent.next().request.call, Call::Del(del) if del.key == key()));
}

#[test]
fn del_is_saved_if_the_agent_sends_an_invalid_answer() {
    for bytes in [&b"hello\n"[..], b"{}\n", b"{\"done\":1}\n", b"\n", b""] {
        let folder = Folder::new();
        let _agent = FakeAgent::sending(folder.path(), bytes.to_vec());
        assert_error(&weave_net(&env("STATUS"), &conf(&folder, "1.1.0")), 50, "does not answer");
        weave_net(&env_without("DEL", &["CNI_NETNS"]), &conf(&folder, "1.0.0")).silent_success();
        assert_eq!(folder.pending_dels().len(), 1);
    }
    let folder = Folder::new();
    let _agent = FakeAgent::answering(folder.path(), Answer::Done);
    assert_error(&weave_ipam(&env("ADD"), &conf(&folder, "1.0.0")), 999, "wrong kind");
}

// ---- pending DELs --------------------------------------------------------------------------------------------

fn prev_result() -> Value {
    json!({
        "cniVersion": "1.0.0",
        "interfaces": [
            { "name": "weave", "mac": "7a:00:00:00:00:01" },
            { "name": "vethwepl0123456", "mac": "7a:00:00:00:00:02" },
            { "name": "eth0", "mac": "7a:00:00:00:00:03", "sandbox": "/var/run/netns/x" },
        ],
        "ips": [{ "address": "10.32.0.7/32", "interface": 2 }],
    })
}

fn read_pending(folder: &Folder) -> PendingDel {
    serde_json::from_slice(&std::fs::read(&folder.pending_dels()[0]).unwrap()).unwrap()
}

#[test]
fn del_is_saved_while_the_agent_is_down() {
    let folder = Folder::new();
    let conf = with(conf(&folder, "1.0.0"), "prevResult", prev_result());
    let env = env_with("DEL", "CNI_NETNS", "/var/run/netns/cn-never");
    weave_net(&env, &conf).silent_success();
    let files = folder.pending_dels();
    assert_eq!(files.len(), 1);
    let first = read_pending(&folder);
    assert_eq!(files[0].file_name().unwrap().to_str().unwrap(), PendingDel::file_name(&key()));
    assert_eq!((&first.del.key, first.del.network.as_str()), (&key(), "weave"));
    assert_eq!(first.host_interface.as_deref(), Some("vethwepl0123456"));
    assert!(first.del.begun.nanoseconds > 0 && !first.del.begun.boot.is_empty());

    weave_net(&env, &conf).silent_success();
    assert!(read_pending(&folder).del.begun.is_after(&first.del.begun), "the later DEL replaces the first");
    assert_eq!(folder.pending_dels().len(), 1);

    weave_ipam(&env, &self::conf(&folder, "1.0.0")).silent_success();
    assert!(read_pending(&folder).ipam_only);
}

#[test]
fn del_is_saved_after_five_seconds_if_the_agent_hangs() {
    let one = |hang: fn(&Path) -> HungAgent| {
        let folder = Folder::new();
        let _agent = hang(folder.path());
        let ran = weave_net(&env_without("DEL", &["CNI_NETNS"]), &conf(&folder, "1.0.0"));
        ran.silent_success();
        assert!(ran.took >= Duration::from_secs(5), "{ran:?}");
        assert_eq!(folder.pending_dels().len(), 1);
    };
    std::thread::scope(|scope| {
        scope.spawn(|| one(FakeAgent::hung));
        scope.spawn(|| one(FakeAgent::hung_with_a_full_queue));
    });
}

#[test]
fn del_fails_if_it_cannot_be_saved() {
    let folder = Folder::new();
    std::fs::write(folder.join("cni"), "").unwrap();
    let ran = weave_net(&env_without("DEL", &["CNI_NETNS"]), &conf(&folder, "1.0.0"));
    assert_error(&ran, 11, "cni/del");
}

#[test]
fn saving_a_del_leaves_no_temporary_file() {
    let folder = Folder::new();
    weave_net(&env_without("DEL", &["CNI_NETNS"]), &conf(&folder, "1.0.0")).silent_success();
    let names: Vec<_> =
        std::fs::read_dir(folder.join("cni/del")).unwrap().map(|one| one.unwrap().file_name()).collect();
    assert_eq!(names.len(), 1, "{names:?}");
    let mode = std::os::unix::fs::PermissionsExt::mode(
        &std::fs::metadata(folder.join("cni/del")).unwrap().permissions(),
    );
    assert_eq!(mode & 0o777, 0o700);
}

// ---- other IPAM plugins --------------------------------------------------------------------------------------

#[test]
fn missing_ipam_plugin_is_named() {
    let folder = Folder::new();
    let _agent = FakeAgent::answering(folder.path(), Answer::Done);
    let conf = with(conf(&folder, "1.0.0"), "ipam", json!({ "type": "no-such-ipam" }));
    assert_error(&weave_net(&env("ADD"), &conf), 5, "no-such-ipam");
    assert_error(&weave_net(&env_without("DEL", &["CNI_NETNS"]), &conf), 5, "no-such-ipam");
    assert_error(&weave_net(&env_without("DEL", &["CNI_NETNS", "CNI_PATH"]), &conf), 4, "CNI_PATH");
    let path = with(conf, "ipam", json!({ "type": "../plugin" }));
    assert_error(&weave_net(&env("ADD"), &path), 7, "../plugin");
}

// ---- loopback -------------------------------------------------------------------------------------------------

#[test]
#[ignore = "needs root: make test"]
fn loopback_sets_the_interface_up_without_an_agent() {
    let pod = weave_lab::TempNetns::new();
    pod.ip("link set lo down");
    let path = pod.path();
    let call = |verb, netns: &str, conf: &Value| {
        let env = env_with(verb, "CNI_NETNS", netns);
        run(Path::new(SHIM), "/opt/cni/bin/loopback", &env, conf.to_string().as_bytes())
    };
    let conf = json!({ "cniVersion": "1.0.0", "name": "cni-loopback", "type": "loopback" });
    assert_error(&call("CHECK", &path, &conf), 5, "is down");
    let result = call("ADD", &path, &conf).result();
    assert_eq!(result["interfaces"], json!([{ "name": "lo", "sandbox": path }]));
    assert_eq!(result["ips"], json!([{ "address": "127.0.0.1/8", "interface": 0 }]));
    assert!(pod.ip("address show lo up").contains("127.0.0.1/8"));
    call("CHECK", &path, &conf).silent_success();

    let earlier = json!({ "cniVersion": "1.0.0", "ips": [{ "address": "10.32.0.2/32" }] });
    assert_eq!(call("ADD", &path, &with(conf.clone(), "prevResult", earlier.clone())).result(), earlier);
    assert_error(&call("ADD", "/gone", &conf), 3, "/gone");
    call("DEL", "/gone", &conf).silent_success();
}
