//! Checks that the commands, options, exit statuses, JSON fields and chart values of the last release still exist.

use std::collections::BTreeMap;

use clap::Command;
use serde_json::Value;
use weave_api::http::metrics;
use weave_dataplane::driver::tunnel_status;
use weave_dataplane::sleeve::CountersSnapshot;
use weave_lab::releases::{assert_kept, fields};
use weave_node::firewall::DropReason;
use weave_proto::local::control::{Failure, FailureCode};
use weave_status::problems::BAD_CHECKSUM;

use super::documentation::{manifests_in, root};
use super::*;
use crate::client::ClientError;

/// Returns a command and those below it, each with its options, their values and their variables.
fn words_of(command: &Command, name: &str) -> Vec<String> {
    let mut words = Vec::new();
    for arg in command.get_arguments().filter(|arg| arg.get_id() != "help") {
        let longs = arg.get_long().into_iter().chain(arg.get_all_aliases().unwrap_or_default());
        let forms = longs.map(|long| format!("--{long}")).chain(arg.get_short().map(|it| format!("-{it}")));
        for form in forms.chain(arg.get_index().map(|index| format!("ARGUMENT{index}"))) {
            let values = arg.get_possible_values();
            let values = values.iter().flat_map(|value| value.get_name_and_aliases());
            words.extend(values.map(|value| format!("{name} {form} {value}")));
            words.push(format!("{name} {form}"));
        }
        words.extend(arg.get_env().map(|variable| format!("{name} ${}", variable.display())));
    }
    for below in command.get_subcommands().filter(|below| below.get_name() != "help") {
        for word in below.get_all_aliases().chain([below.get_name()]) {
            words.extend(words_of(below, &format!("{name} {word}")));
        }
    }
    words.push(name.to_owned());
    words
}

/// Returns the fields that a JSON schema has below `path`, and their values if it lists them.
fn names_in(root: &Value, schema: &Value, path: &str) -> Vec<String> {
    let list = |keyword: &str| schema[keyword].as_array().into_iter().flatten();
    let members = |keyword: &str| schema[keyword].as_object().into_iter().flatten();
    let values = list("enum").chain(schema.get("const"));
    let mut names: Vec<_> = values.map(|value| format!("{path} = {value}")).collect();
    let definition = schema["$ref"].as_str().map(|name| root.pointer(&name[1..]).unwrap());
    let same = list("anyOf").chain(list("oneOf")).chain(definition);
    names.extend(same.flat_map(|schema| names_in(root, schema, path)));
    names.extend(schema.get("items").iter().flat_map(|item| names_in(root, item, &format!("{path}[]"))));
    names.extend(members("patternProperties").flat_map(|(_, it)| names_in(root, it, &format!("{path}.*"))));
    for (name, field) in members("properties") {
        names.extend(names_in(root, field, &format!("{path}.{name}")));
        names.push(format!("{path}.{name}"));
    }
    names
}

fn names_in_schema(file: &str) -> Vec<String> {
    let schema = serde_json::from_slice(&fs::read(root().join(file)).unwrap()).unwrap();
    names_in(&schema, &schema, "")
}

/// Runs a command, and returns the fields of the JSON that it prints.
fn printed(node: &Node, line: &str) -> impl Iterator<Item = String> + use<> {
    let output = node.weave(&line.split(' ').collect::<Vec<_>>());
    let document = serde_json::from_str(&output.out);
    fields(&document.unwrap_or_else(|_| panic!("{line}: {}{}", output.out, output.err))).into_iter()
}

#[test]
fn released_commands_options_and_variables_exist() {
    let mut command = <CommandLine as clap::CommandFactory>::command();
    command.build();
    assert_kept("command", words_of(&command, "weave"));
    assert_kept("variable", args::variables());
}

#[test]
fn released_exit_statuses_keep_their_numbers() {
    let (ready, waiting, empty) = (node(), node(), tempfile::tempdir().unwrap());
    waiting.agent.change(|status| status.waiting_for = vec!["waiting for an address".to_owned()]);
    let no_agent = ["status", "--run-dir", empty.path().to_str().unwrap()];
    let denied = ClientError::Refused(Failure::new(FailureCode::Denied, "only root"));
    let exits = [
        (ready.weave(&["status"]).exit, "success"),
        (ready.weave(&["rmpeer", "--yes", "node8"]).exit, "failure"),
        (ready.weave(&["statsu"]).exit, "invalid command line"),
        (weave(&FakeBackend::default(), &no_agent).exit, "no agent"),
        (waiting.weave(&["status"]).exit, "not ready"),
        (CommandError::from(denied).exit(), "not root"),
        (ready.weave(&["status", "--strict"]).exit, "problems"),
    ];
    assert_kept("exit", exits.map(|(exit, meaning)| format!("{} {meaning}", exit as u8)));
}

#[test]
fn released_fields_of_the_status_document_exist() {
    let node = node();
    node.agent.change(|status| {
        let reasons = DropReason::ALL.iter().map(|reason| reason.name()).chain([BAD_CHECKSUM]);
        status.node.drops = reasons.map(|reason| (reason.to_owned(), 0)).collect();
        status.tunnels = Some(tunnel_status(&CountersSnapshot::default(), &BTreeMap::new()));
        // The sample invents these keys.
        (status.router.refused, status.node.repairs) = Default::default();
    });
    // A test of `proto` generates the schema from the types. It has the fields that the sample lacks.
    assert_kept(
        "json status",
        printed(&node, "status --json").chain(names_in_schema("docs/status.schema.json")),
    );
    assert!(printed(&node, "report").eq(printed(&node, "status --json")));
    for part in ["connections", "peers", "ipam", "targets"] {
        // What is below the first level has the same types as in the whole document.
        let names = printed(&node, &format!("status {part} --json"));
        assert_kept(&format!("json status {part}"), names.filter(|name| name.matches('.').count() == 1));
    }
}

#[test]
fn drops_are_counted_once_and_links_have_nicknames() {
    let node = node();
    let count = CountersSnapshot { relay_no_route: 7, ..CountersSnapshot::default() };
    node.agent.change(|status| status.tunnels = Some(tunnel_status(&count, &BTreeMap::new())));
    assert_eq!(node.weave(&["report", "-f", "/tunnels/drops/relay without a route"]).out, "7\n");
    assert!(node.weave(&["status"]).out.contains("TunnelDrops: 7 (7 relay without a route)"));
    let status = (**node.agent.status().borrow()).clone();
    let metrics = metrics::render(status.into(), Default::default(), metrics::Format::Classic).unwrap();
    assert!(metrics.contains("weave_tunnel_drops_total{reason=\"relay without a route\"} 7\n"), "{metrics}");
    let counted = |line: &&str| line.starts_with("weave_tunnel_drops_total{") && line.ends_with(" 7");
    assert_eq!(metrics.lines().filter(counted).count(), 1, "{metrics}");
    for (args, peers) in [(&["report"][..], "/router/peers"), (&["status", "peers", "--json"], "")] {
        let document: Value = serde_json::from_str(&node.weave(args).out).unwrap();
        assert_eq!(document.pointer(peers).unwrap()[0]["links"][0]["nickname"], "node2");
    }
}

#[test]
fn released_fields_of_other_commands_exist() {
    let node = live_policy::node();
    // A document lacks these fields while they are empty.
    let port = serde_json::json!({"protocol": "tcp", "host_address": null, "host_port": 8080, "container_port": 80, "count": 1});
    node.agent.change(|status| {
        for allocation in &mut status.ipam.as_mut().unwrap().allocations {
            allocation.host_ports = vec![serde_json::from_value(port.clone()).unwrap()];
            allocation.other_interfaces = vec!["eth1".to_owned()];
        }
    });
    let manifests = node.dir.path().join("shop.yaml");
    fs::write(&manifests, manifests_in(include_str!("../../../../docs/tasks/test-policies.md"))).unwrap();
    let check = format!("policy check {}", manifests.display());
    let question = format!("{check} --from shop/web --to shop/db --port 5432");
    for (command, lines) in [
        ("ps", &["ps"][..]),
        ("ps --all", &["ps --all"]),
        ("token", &["token"]),
        ("connect", &["connect 10.0.0.7"]),
        ("forget", &["forget 10.0.0.7"]),
        ("rmpeer", &["rmpeer --yes node3 node8"]),
        ("version", &["version"]),
        ("expose", &["expose"]),
        ("hide", &["hide"]),
        ("migrate", &["migrate"]),
        ("status dns", &["status dns"]),
        ("status multicast", &["status multicast"]),
        ("policy check", &[&check, &question]),
        ("policy why", &["policy why shop/web shop/db 5432"]),
        ("status policy", &["status policy", "status policy shop/db"]),
    ] {
        let names = lines.iter().flat_map(|line| printed(&node, &format!("{line} --json")));
        assert_kept(&format!("json {command}"), names);
    }
    // The fake agent invents the status and the log of other nodes.
    let bundle = printed(&node, "report --bundle -");
    assert_kept("json report --bundle", bundle.filter(|name| name.matches('.').count() < 3));
    let findings = vec![examine::finding("tun", doctor::Severity::Warning)];
    let doctor = examine::doctor(findings, &["--json"]);
    assert_kept("json doctor", fields(&serde_json::from_str(&doctor.out).unwrap()));
}

#[test]
fn released_fields_of_the_commands_of_a_locked_mesh_exist() {
    assert_kept("json lock", printed(&members::unlocked_node(|_| {}), "lock --yes --json"));
    let dir = tempfile::tempdir().unwrap();
    let backup = format!("--json {}", dir.path().join("backup").display());
    for (command, args) in [
        ("nodes", "--json"),
        ("invite --list", "--json"),
        ("invite --cancel", "5e1f09c2 --json"),
        ("revoke", "--yes --no-wait --json node4"),
        ("set", "--json multicast=true"),
        ("unlock", "--yes --json"),
        ("admin", "--json"),
        ("admin backup", backup.as_str()),
        ("admin take-over", backup.as_str()),
        ("admin new-key", "--yes --json"),
    ] {
        let names = printed(&members::locked_node(), &format!("{command} {args}"));
        assert_kept(&format!("json {command}"), names);
    }
}

#[test]
fn released_values_of_the_chart_exist() {
    // Helm refuses values that the schema lacks, and a value has no effect unless a template reads it.
    let templates = fs::read_dir(root().join("deploy/chart/templates")).unwrap();
    let templates: String = templates.map(|file| fs::read_to_string(file.unwrap().path()).unwrap()).collect();
    // `(.Values.a).b` reads `a.b`, too.
    let templates = templates.replace(')', "");
    let is_read = |name: &String| templates.contains(&format!(".Values{}", name.split(' ').next().unwrap()));
    assert_kept("chart", names_in_schema("deploy/chart/values.schema.json").into_iter().filter(is_read));
}
