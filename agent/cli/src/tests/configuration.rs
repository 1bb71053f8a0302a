//! `weave export` and `weave apply`, against an agent that keeps its configuration in memory.

use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use serde_json::Value;
use weave_lab::releases::{assert_kept, fields};
use weave_os::time::unix_time;
use weave_policy::ClusterState;
use weave_proto::Nickname;
use weave_proto::local::configuration::{Configuration, Edit, PolicyEdit, RouteEdit};
use weave_proto::local::status::{MemberStatus, MembershipStatus, RevokedStatus};
use weave_proto::peer::members::PolicyBundle;
use weave_proto::routes::{ExitNode, Route};
use weave_status::samples::peer;

use super::*;

/// The names of the members 1 to 6. YAML has other meanings for some, and two members are namesakes.
const MEMBERS: [&str; 6] = ["admin", "hub", "no", "007", "twin", "twin"];
/// A revoked node that was also called `hub`.
const REVOKED: u8 = 7;
/// A former member that the list has forgotten.
const FORGOTTEN: u8 = 8;
const INVITATION: &str = "5e1f09c2";

/// The admin node of a mesh, with a directory for its configuration.
struct Admin {
    node: Node,
    dir: TempDir,
}

impl Admin {
    /// Returns a mesh with the protections of a new one. `billing/api` has connected to an outside host.
    fn new() -> Self {
        let api = json!({"type": "workload", "namespace": "billing", "name": "api", "kind": "Pod"});
        let ends = json!([api, {"type": "outside", "address": "203.0.113.7"}]);
        Self::with_flows(
            &json!({"ends": ends, "rows": [[0, 1, "TCP", 443, null, [7, unix_time(), unix_time()]]]}),
        )
    }

    fn with_flows(table: &Value) -> Self {
        let flows = json!({"started": 1, "flows": table, "pending": 0, "now": unix_time(), "losses": []});
        let agent = FakeAgent::with_policies(sample(), &ClusterState::default()).with_flows(flows);

        let members = MEMBERS.iter().zip(1..).map(|(name, number)| MemberStatus {
            name: peer(number),
            nickname: Nickname::lossy(name),
            admitted_at: 0,
            invitation: None,
            has_admin_key: number == 1,
        });
        let revoked = vec![RevokedStatus { name: peer(REVOKED), nickname: Nickname::lossy("hub") }];
        let members = members.collect();
        agent.change_list(|list| {
            *list = MembershipStatus {
                locked: true,
                admin: Some(peer(1)),
                members,
                revoked,
                ..Default::default()
            };
        });
        let admin = Self { node: Node::serving(agent), dir: tempfile::tempdir().unwrap() };
        admin.set(&[("encrypt", "true"), ("no-gateway", "true"), ("trusted-subnets", "off")]);
        admin
    }

    fn configuration(&self) -> Configuration {
        self.node.agent.configuration()
    }

    fn edit(&self, edit: Edit) {
        self.node.agent.configure(&Edit { base: self.configuration(), ..edit }).unwrap();
    }

    fn set(&self, settings: &[(&str, &str)]) {
        let settings = settings.iter().map(|&(key, value)| (key.to_owned(), value.to_owned())).collect();
        self.edit(Edit { settings, ..Edit::default() });
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) {
        let path = self.dir.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    /// Runs a command. `DIR` stands for the directory.
    fn run(&self, line: &str) -> Output {
        let line = line.replace("DIR", self.dir.path().to_str().unwrap());
        self.node.weave(&Vec::from_iter(line.split(' ')))
    }

    /// Like [`Self::run`], and checks the exit status and a part of the output.
    #[track_caller]
    fn check(&self, line: &str, exit: Exit, text: &str) -> Output {
        let output = self.run(line);
        let all = format!("{}{}", output.out, output.err);
        assert!(output.exit == exit && all.contains(text), "{line}: {:?}: {all}", output.exit);
        output
    }

    #[track_caller]
    fn apply(&self, document: &str) {
        self.write("mesh.yaml", document);
        self.check("apply DIR --yes", Exit::Done, "");
    }

    fn commits(&self) -> usize {
        self.node.agent.requests().iter().filter(|line| line.starts_with("members ")).count()
    }
}

fn policy(name: &str) -> String {
    format!("kind: NetworkPolicy\nmetadata: {{name: {name}, namespace: shop}}\nspec: {{podSelector: {{}}}}\n")
}

fn route(to: &str, via: &[(&str, Option<u8>)], from: &[&str]) -> Route {
    let via = via.iter().map(|&(node, number)| ExitNode { node: node.to_owned(), peer: number.map(peer) });
    let from = from.iter().map(|&name| name.to_owned()).collect();
    Route { to: to.parse().unwrap(), via: via.collect(), from, except: Vec::new() }
}

fn peers(numbers: &[u8]) -> String {
    Vec::from_iter(numbers.iter().map(|&number| peer(number).to_string())).join(",")
}

/// Returns an edit that leads to any configuration. With `has_history`, it can name nodes that are gone.
fn any_state(has_history: bool) -> impl Strategy<Value = Edit> {
    let last = if has_history { FORGOTTEN } else { 4 };
    let nodes = move || subsequence(Vec::from_iter(1..=last), 0..=3).prop_map(|numbers| peers(&numbers));
    let words = |words: &[&str]| select(Vec::from_iter(words.iter().map(|&word| word.to_owned()))).boxed();
    let values = vec![
        ("encrypt", words(&["", "true", "false", "auto"])),
        ("trusted-subnets", words(&["", "off", "10.0.0.0/8", "192.168.0.0/16,fd00::/8"])),
        ("no-gateway", words(&["", "true"])),
        ("multicast", words(&["", "true", "false"])),
        ("mtu", words(&["", "0", "1300"])),
        ("no-shortcut", words(&["", "true"])),
        ("ipv6-prefix", words(&["", "off", "auto", "fd00:6::/96"])),
        ("dns-domain", words(&["", "shop.internal"])),
        ("gateways", nodes().boxed()),
        ("flow-readers", prop_oneof![words(&["all"]), nodes()].boxed()),
        ("often-off", nodes().boxed()),
    ];
    let settings = Vec::from_iter(values.into_iter().map(|(key, value)| (Just(key.to_owned()), value)));

    let mut exits = vec![vec![("hub", Some(2))], vec![("007", Some(4)), ("no", Some(3))]];
    if has_history {
        exits.extend([vec![("hub", None), ("admin", Some(1))], vec![("renamed, \"twice\"", Some(5))]]);
    }
    let routes =
        [("default", &["billing", "null"][..]), ("default", &["007"]), ("fd07::/64", &[]), ("10.7.0.1", &[])];
    let routes = routes.map(|(to, from)| {
        proptest::option::of((select(exits.clone()), any::<bool>()).prop_map(move |(via, has_exception)| {
            let except = (has_exception && to == "default").then(|| "192.168.1.0/24".parse().unwrap());
            Route { except: Vec::from_iter(except), ..route(to, &via, from) }
        }))
    });
    let names = vec!["a.yaml", "team/b.yml", "without-extension", ".hidden.yaml", "kustomization.yaml"];

    (settings, routes, proptest::option::of(subsequence(names, 0..=3))).prop_map(
        |(settings, routes, names)| {
            let files = |names: Vec<&str>| {
                names.into_iter().map(|name| (name.to_owned(), policy(&format!("p{}", name.len())))).collect()
            };
            Edit {
                base: Configuration::default(),
                settings: settings.into_iter().collect(),
                routes: Some(RouteEdit::Replace(routes.into_iter().flatten().collect())),
                policies: names.map(|names| PolicyEdit::Replace(PolicyBundle { files: files(names) })),
            }
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn export_and_apply_change_nothing(state in any_state(true)) {
        let admin = Admin::new();
        let marked = [state.settings["often-off"].as_str(), INVITATION].join(",");
        admin.edit(state);
        admin.set(&[("often-off", marked.trim_start_matches(',')), ("temporary", "0000002a:60"), ("later", "1")]);

        admin.check("export DIR", Exit::Done, "Wrote");
        let preview = admin.check("apply DIR --dry-run", Exit::Done, "Nothing would change");
        prop_assert_eq!(preview.out, "Nothing would change.\n");
        admin.check("apply DIR", Exit::Done, "Nothing has changed");
        prop_assert_eq!(admin.commits(), 0);
    }

    #[test]
    fn apply_leaves_exactly_the_state_of_the_directory(old in any_state(false), new in any_state(false)) {
        let (source, target) = (Admin::new(), Admin::new());
        source.edit(new);
        target.edit(old);
        source.check("export DIR", Exit::Done, "");
        target.check(&format!("apply {} --yes --allow-empty", source.dir.path().display()), Exit::Done, "");

        let (wanted, found) = (source.configuration(), target.configuration());
        prop_assert_eq!((wanted.settings, wanted.routes), (found.settings, found.routes));
        let policies = |admin: &Admin| {
            let mut lines = Vec::from_iter(admin.run("policy show").out.lines().map(str::to_owned));
            lines.retain(|line| line.starts_with("metadata"));
            lines.sort();
            lines
        };
        prop_assert_eq!(policies(&source), policies(&target));
        prop_assert!(target.commits() <= 1);
    }
}

#[test]
fn omitted_settings_become_safe_and_invitations_keep_their_marks() {
    let admin = Admin::new();
    let mut expected = admin.configuration().settings;
    let marked = format!("{},{INVITATION}", peer(2));
    admin.set(&[("encrypt", "false"), ("no-gateway", ""), ("mtu", "1300"), ("flow-readers", "all")]);
    admin.set(&[("often-off", &marked), ("temporary", "0000002a:60")]);

    admin.apply("routes: []");
    expected
        .extend([("often-off", INVITATION), ("temporary", "0000002a:60")].map(|(a, b)| (a.into(), b.into())));
    assert_eq!(admin.configuration().settings, expected);
}

#[test]
fn mistakes_name_their_line_and_change_nothing() {
    let admin = Admin::new();
    let route = "routes:\n  - to: default\n    via: [hub]\n";
    for (document, reason) in [
        ("", "it is empty"),
        ("# encrypt: true\n---\n", "it is empty"),
        ("{}", "it is empty"),
        ("mtu: 1300\nencrypted: true", "line 2: unknown key \"encrypted\""),
        ("mtu: 1300\ntemporary: none", "line 2: unknown key"),
        ("mtu: 1300\nencrypt:", "line 2: encrypt has no value"),
        ("mtu: 1300\nencrypt: ''", "line 2: encrypt has no value"),
        ("mtu: 1300\nencrypt: ture", "line 2: encrypt: write true, false or auto"),
        ("mtu: 1300\nencrypt:\u{a0}true", "line 2: replace its no-break space"),
        ("mtu: 1300\nmtu: 1400", "line 2"),
        ("mtu: 1300\nroutes:\n# - to: default", "line 2: routes has no value"),
        ("mtu: 1300\n---\nencrypt: false", "document"),
        ("mtu: 1300\ngateways: [hbu]", "line 2: gateways: no member was admitted as \"hbu\""),
        ("mtu: 1300\ngateways: [twin]", "line 2: gateways: several nodes are called twin"),
        (&format!("{route}    form: [shop]"), "line 4"),
        (&format!("{route}    from:"), "line 4"),
        (&format!("{route}    from: ''"), "line 4"),
        (&format!("{route}    from: [all]"), "line 2: leave out `from`"),
        (&format!("{route}from: [shop]"), "line 4: unknown key"),
        (&format!("{route}  - to: default\n    via: [no]"), "line 4: the routes to default"),
    ] {
        admin.write("mesh.yaml", document);
        admin.check("apply DIR --yes", Exit::Usage, reason);
    }
    admin.check("apply DIR/missing --yes", Exit::Usage, "no directory with the file mesh.yaml");
    assert_eq!(admin.commits(), 0);
}

#[test]
fn missing_or_empty_policies_are_not_removed() {
    let admin = Admin::new();
    admin.write("policies/a.yaml", policy("a"));
    admin.apply("routes: []");
    let before = admin.configuration();

    admin.write("policies/b.yaml", "");
    admin.check("apply DIR --yes", Exit::Usage, "b.yaml: it has no manifest");
    fs::remove_dir_all(admin.dir.path().join("policies")).unwrap();
    admin.write("a.yaml", policy("a"));
    admin.check("apply DIR --yes", Exit::Usage, "add --allow-empty");
    admin.check("apply DIR --yes --allow-empty --fail-on-opening", Exit::Failed, "shop/a no longer applies");
    assert_eq!(admin.configuration(), before);
    admin.check("apply DIR --yes --allow-empty", Exit::Done, "a.yaml: skipped");
    assert_eq!(admin.run("policy show").out, "");
}

#[test]
fn all_encodings_and_spellings_mean_the_same() {
    let admin = Admin::new();
    let document =
        "multicast: true\ngateways: ['no', '007']\nroutes:\n- {to: default, via: [hub], from: [my-shop]}\n";
    admin.write("policies/a.yaml", policy("a"));
    admin.apply(document);
    assert_eq!(admin.configuration().settings["gateways"], peers(&[3, 4]));

    let loose = "---\nmulticast: Yes # on\ntrusted-subnets: off\nflow-readers: admin\ngateways:\n  - 007\n  - no\n\
                 routes:\n  - to: Default\n    via: HUB\n    from: My_Shop\n";
    for text in [document, loose] {
        for (bytes, policy) in
            weave_os::text::encodings(text).into_iter().zip(weave_os::text::encodings(&policy("a")))
        {
            admin.write("mesh.yaml", bytes);
            admin.write("policies/a.yaml", policy);
            admin.check("apply DIR --dry-run", Exit::Done, "Nothing would change");
        }
    }
}

#[test]
fn unrelated_change_gives_no_role_to_a_namesake() {
    let admin = Admin::new();
    let nodes = "{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: weave.nodes}}, \
                 podSelector: {matchLabels: {kubernetes.io/hostname: hub}}}";
    admin.write(
        "policies/a.yaml",
        policy("a").replace("{}}", &format!("{{}}, ingress: [{{from: [{nodes}]}}]}}")),
    );
    let document = "gateways: [hub]\nroutes: [{to: default, via: [hub]}]\n";
    admin.apply(document);
    let bound = peer(2).to_string().replace(':', "-");
    admin.check("policy show", Exit::Done, &bound);

    // The member 3 replaces the revoked hub.
    admin.node.agent.change_list(|list| {
        let hub = list.members.remove(1);
        list.members[1].nickname = hub.nickname.clone();
        list.revoked = vec![RevokedStatus { name: hub.name, nickname: hub.nickname }];
    });
    let broken = vec![route("default", &[("hub", None)], &[])];
    admin.edit(Edit { routes: Some(RouteEdit::Replace(broken.clone())), ..Edit::default() });
    admin.write("policies/b.yaml", policy("b"));
    admin.apply(&format!("{document}mtu: 1300"));
    assert_eq!(admin.configuration().settings["gateways"], peers(&[2]));
    assert_eq!(admin.configuration().routes, broken);
    assert!(admin.check("policy show", Exit::Done, &bound).out.contains("name: b"));

    admin.node.agent.change_list(|list| list.revoked.clear());
    admin.check("apply DIR --yes", Exit::Usage, "line 1: gateways: hub may have meant the former member");
    admin.apply(&document.replace("hub", &format!("'{}'", peer(3))));
    assert_eq!(admin.configuration().settings["gateways"], peers(&[3]));
    assert_eq!(admin.configuration().routes[0].via[0].peer, Some(peer(3)));
}

#[test]
fn dry_run_shows_the_difference_and_its_effects() {
    let admin = Admin::new();
    admin.apply("routes: [{to: default, via: [hub], from: [billing]}]");
    admin.write("mesh.yaml", "encrypt: auto\nroutes: [{to: 192.168.7.0/24, via: [hub]}]");
    let shown = admin.check("apply DIR --dry-run", Exit::WouldChange, "").out;
    for line in [
        "change encrypt: true -> auto",
        "remove the route to default from billing: via hub",
        "add    the route to 192.168.7.0/24: via hub",
        "open   with encrypt=auto, packets of containers can travel unencrypted",
        "open   traffic of the route to default from billing is no longer bound",
        "billing/api 203.0.113.7 TCP 443",
        "These agents would restart: ",
    ] {
        assert!(shown.contains(line), "{line}: {shown}");
    }

    let json: Value = admin.check("apply DIR --dry-run --json", Exit::WouldChange, "").out.parse().unwrap();
    assert_kept("json apply", fields(&json));
    assert_eq!((&json["changed"], &json["would_change"]), (&json!(false), &json!(true)));
    assert_eq!(json["changes"][0], json!({"key": "encrypt", "old": "true", "new": "auto"}));
    assert_eq!((&json["rerouted"][0]["old"], &json["rerouted"][0]["new"]), (&json!("hub"), &Value::Null));
    admin.check("apply DIR --dry-run --fail-on-opening", Exit::Failed, "--fail-on-opening forbids");
    admin.check("apply DIR --yes --fail-on-opening", Exit::Failed, "--fail-on-opening forbids");
    admin.check("apply DIR", Exit::Usage, "add --yes");

    admin.check("set flow-readers=all --dry-run", Exit::WouldChange, "No agent would restart");
    admin.check("set encrypt=true --dry-run", Exit::Done, "Nothing would change");
    admin.check("route add 203.0.113.0/24 --via no --dry-run", Exit::WouldChange, "would send 1 of 1");
    admin.check("route remove default --from billing --dry-run", Exit::WouldChange, "its own node");
    assert_eq!(admin.commits(), 1);
}

#[test]
fn dry_run_without_flows_says_that_it_has_tried_none() {
    let admin = Admin::with_flows(&json!({"ends": [], "rows": []}));
    admin.check(
        "route add 203.0.113.0/24 --via hub --dry-run",
        Exit::WouldChange,
        "No flows have been observed",
    );
}

#[test]
fn dry_run_of_policies_fails_if_no_node_sends_a_flow_log() {
    let admin = Admin::with_flows(&Value::Null);
    admin.write("mesh.yaml", "routes: []");
    admin.write("policies/closed.yaml", policy("closed"));
    admin.check("apply DIR --dry-run", Exit::NotReady, "no node has sent its flow log");
}

#[test]
fn export_replaces_files_only_with_force() {
    let admin = Admin::new();
    admin.write("policies/kept.yaml", policy("kept"));
    admin.apply("# The operator's comment\nroutes: []");
    admin.write("policies/draft.yaml", policy("draft"));
    admin.write("policies/README.md", "notes");
    let read = |name| fs::read_to_string(admin.dir.path().join(name)).unwrap_or_default();

    admin.check("export DIR", Exit::Failed, "draft.yaml. To replace or delete them, add --force");
    assert!(read("mesh.yaml").contains("comment") && read("policies/draft.yaml") == policy("draft"));
    for line in ["export DIR --force", "export DIR"] {
        admin.check(line, Exit::Done, "");
    }
    assert!(
        read("mesh.yaml")
            .ends_with("\nencrypt: true\ntrusted-subnets: \"off\"\nno-gateway: true\nroutes: []\n")
    );
    assert_eq!(["policies/draft.yaml", "policies/README.md"].map(read), ["", "notes"]);
    assert_eq!(read("policies/kept.yaml"), policy("kept"));
}
