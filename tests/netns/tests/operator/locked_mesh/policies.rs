//! An operator sees who can reach what, and what a change opens.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_netns::command::Finished;
use weave_netns::ns::Netns;
use weave_netns::probe::{self, PORT, Probe, Server, ensure_all_dropped};
use weave_netns::{Host, eventually, run_in_lab};

use super::{wait_no_problems, wait_output};

const PAGE: &str = include_str!("../../../../../docs/tasks/container-policies.md");

struct Container {
    netns: Netns,
    service: SocketAddr,
    _server: Server,
}

impl Container {
    fn start(host: &Host, namespace: &str, name: &str) -> Result<Self> {
        let netns = host.bare_pod(name)?;
        let address = attach(host, &netns, &format!("works.weave.namespace={namespace}"))?.stdout;
        let server = Server::start(&netns, name, PORT)?;
        Ok(Self { netns, service: SocketAddr::new(address.trim().parse()?, PORT), _server: server })
    }
}

fn attach(host: &Host, netns: &Netns, label: &str) -> Result<Finished> {
    host.try_weave(&["attach", "--label", label, &netns.path().display().to_string()])
}

fn node_peer(label: &str, value: &str) -> Value {
    json!({
        "namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "weave.nodes"}},
        "podSelector": {"matchLabels": {label: value}},
    })
}

fn named_node(name: &str) -> Value {
    node_peer("kubernetes.io/hostname", name)
}

fn apply_object(admin: &Host, object: &Value, options: &[&str]) -> Result<Finished> {
    let file = admin.folder().join("policy.json");
    std::fs::write(&file, object.to_string())?;
    admin.try_weave(&[&["policy", "apply", "--yes", &file.display().to_string()], options].concat())
}

fn policy(namespace: &str, ingress: &Value) -> Value {
    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": "access", "namespace": namespace},
        "spec": {"podSelector": {}, "ingress": ingress},
    })
}

/// Lets only these peers reach the namespace `shop`. Returns the command's output.
fn admit(admin: &Host, peers: &[Value]) -> Result<String> {
    let applied = apply_object(admin, &policy("shop", &json!([{"from": peers}])), &[])?;
    ensure!(applied.success(), "{applied:?}");
    Ok(applied.output())
}

fn wait_reaches(from: &Netns, to: SocketAddr) -> Result<()> {
    eventually(&format!("{} reaches {to}", from.name()), || probe::ask_tcp(from, to).map(drop))
}

#[test]
#[ignore = "needs root: make test"]
fn no_node_inherits_the_access_of_a_named_one() {
    run_in_lab(|lab| {
        let [hub, laptop] = lab.locked_mesh(["hub", "laptop"], &[])?;
        let db = Container::start(&hub, "shop", "db")?;
        let open = Container::start(&hub, "blog", "open")?;
        admit(&hub, &[named_node("laptop")])?;
        let impostor = lab.host("impostor")?;
        impostor.join(&hub.invite(&[])?, &["--nickname=laptop"])?;
        admit(&hub, &[named_node("laptop")])?;
        wait_reaches(&*laptop.ns()?, db.service)?;
        wait_reaches(&*impostor.ns()?, open.service)?;
        Probe::tcp(&*impostor.ns()?, db.service).ensure_dropped().context("a namesake of the laptop")?;

        let peer_name =
            |host: &Host| anyhow::Ok(host.status(&[])?["name"].as_str().context("no name")?.to_owned());
        let revoked = peer_name(&laptop)?;
        laptop.stop_agent()?;
        let output = hub.try_weave(&["revoke", "--yes", "--no-wait", &revoked])?.output();
        ensure!(output.contains("NetworkPolicy shop/access names laptop"), "{output}");
        wait_output(&hub, &["status"], "shop/access names the node laptop")?;
        Probe::tcp(&*impostor.ns()?, db.service).ensure_dropped().context("after the revocation")?;

        let again = apply_object(
            &hub,
            &policy("shop", &json!([{"from": [named_node("laptop")]}])),
            &["--fail-on-opening"],
        )?;
        ensure!(!again.success() && again.stdout.contains("from the node laptop"), "{again:?}");
        admit(&hub, &[node_peer("works.weave.peer", &peer_name(&impostor)?.replace(':', "-"))])?;
        wait_reaches(&*impostor.ns()?, db.service)?;
        wait_no_problems(&hub)?;
        let output = hub.try_weave(&["revoke", "--yes", "--no-wait", "laptop"])?.output();
        ensure!(output.contains("revokes its replacement"), "{output}");
        Ok(())
    });
}

/// Returns the policy of the manual's section "Admit a node".
fn admitting_example() -> Result<&'static str> {
    let (_, section) = PAGE.split_once("## Admit a node\n").context("no such section")?;
    let (_, block) = section.split_once("```yaml\n").context("no example")?;
    Ok(block.split_once("```").context("the block does not end")?.0)
}

#[test]
#[ignore = "needs root: make test"]
fn manual_admits_only_a_node_and_apply_warns_of_a_wrong_selector() {
    run_in_lab(|lab| {
        let [hub, laptop] = lab.locked_mesh(["hub", "laptop"], &[])?;
        let netns = hub.bare_pod("shop-db-1")?;
        let labels = ["--label=com.docker.compose.project=shop", "--label=com.docker.compose.service=db"];
        let address = hub.weave(&["attach", labels[0], labels[1], &netns.path().display().to_string()])?;
        let db = SocketAddr::new(address.trim().parse()?, PORT);
        let _server = Server::start(&netns, "db", PORT)?;
        let web = Container::start(&laptop, "blog", "web")?;
        let file = hub.folder().join("operator.yaml");
        let apply = |text: &str, option: &str| {
            std::fs::write(&file, text)?;
            let finished =
                hub.try_weave(&["policy", "apply", "--json", option, &file.display().to_string()])?;
            let unmatched = serde_json::from_str::<Value>(&finished.stdout)?["selects_nothing"].take();
            anyhow::Ok((finished, unmatched))
        };

        let example = admitting_example()?;
        let wrong = example.replace("com.docker.compose.service", "works.weave.name");
        for option in ["--dry-run", "--yes"] {
            let (finished, unmatched) = apply(&wrong, option)?;
            let Finished { stderr, .. } = &finished;
            ensure!(stderr.contains("WARNING: NetworkPolicy shop/operator selects no container"), "{stderr}");
            ensure!(
                stderr.contains("com.docker.compose.service: db,") && !stderr.contains("blog/"),
                "{stderr}"
            );
            ensure!(
                unmatched[0]["containers"][0]["labels"]["com.docker.compose.service"] == "db",
                "{unmatched}"
            );
            ensure!(option == "--dry-run" || finished.success(), "{finished:?}");
        }
        wait_reaches(&web.netns, db)?;

        // Neither an unchanged policy nor one for an empty namespace is a reason to warn.
        let early = format!("{wrong}---\n{}", example.replace("namespace: shop", "namespace: future"));
        for text in [&early, example] {
            let (finished, unmatched) = apply(text, "--yes")?;
            ensure!(finished.success() && !finished.stderr.contains("WARNING"), "{finished:?}");
            ensure!(unmatched == json!([]), "{unmatched}");
        }
        wait_reaches(&*laptop.ns()?, db)?;
        Probe::tcp(&web.netns, db).ensure_dropped()
    });
}

#[test]
#[ignore = "needs root: make test"]
fn lost_references_are_reported_also_after_a_restart() {
    run_in_lab(|lab| {
        let [hub, laptop] = lab.locked_mesh(["hub", "laptop"], &[])?;
        let db = Container::start(&hub, "shop", "db")?;
        wait_reaches(&*laptop.ns()?, db.service)?;
        let address = probe::ask_tcp(&*laptop.ns()?, db.service)?.client.ip();
        let output = admit(&hub, &[json!({"ipBlock": {"cidr": format!("{address}/32")}})])?;
        ensure!(output.contains("has the address of laptop"), "{output}");
        hub.weave(&["set", "flow-readers=laptop"])?;
        laptop.stop_agent()?;
        hub.weave(&["revoke", "--yes", "--no-wait", "laptop"])?;
        hub.kill_agent()?;
        hub.resume()?;
        wait_output(&hub, &["status"], &format!("names {address}, which no longer belongs to laptop"))?;
        wait_output(&hub, &["status"], "flow-readers names the revoked node laptop")?;
        hub.weave(&["set", "flow-readers=admin"])?;
        admit(&hub, &[node_peer("hostname", "hub")])?;
        wait_output(&hub, &["status"], "selects nodes by hostname")?;
        let output = admit(&hub, &[json!({"podSelector": named_node("hub")["podSelector"]})])?;
        ensure!(output.contains("select the namespace weave.nodes"), "{output}");
        admit(&hub, &[named_node("hub")])?;
        let tried = apply_object(&hub, &policy("blog", &json!([])), &["--dry-run", "--json"])?;
        let openings = &serde_json::from_str::<Value>(&tried.stdout)?["openings"];
        ensure!(openings.to_string().contains("loses its isolation"), "{tried:?}");

        let output = attach(&hub, &db.netns, "backup=daily")?.output();
        ensure!(output.contains("shop/access no longer applies"), "{output}");
        wait_output(&hub, &["status"], "runs without a policy")?;
        attach(&hub, &db.netns, "works.weave.namespace=shop")?;
        wait_no_problems(&hub)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn apply_shows_what_it_opens_and_the_fleet_what_is_isolated() {
    run_in_lab(|lab| {
        let [hub, site] = lab.locked_mesh(["hub", "site"], &[])?;
        let db = Container::start(&site, "shop", "db")?;
        let web = Container::start(&hub, "blog", "web")?;
        wait_reaches(&web.netns, db.service)?;
        let own = json!([{"podSelector": {}}]);
        let ports = json!([{"port": PORT}]);
        let closed = apply_object(
            &hub,
            &policy("shop", &json!([{"from": own, "ports": ports}])),
            &["--fail-on-opening"],
        )?;
        ensure!(closed.success(), "{closed:?}");

        let extra_dash = policy("shop", &json!([{"from": own}, {"ports": ports}]));
        for (object, text) in [
            (&extra_dash, "accepts TCP 7000 from any outside host"),
            (&policy("other", &json!([])), "loses its isolation"),
        ] {
            let refused = apply_object(&hub, object, &["--fail-on-opening"])?;
            ensure!(!refused.success() && refused.stdout.contains(text), "{refused:?}");
        }
        Probe::tcp(&web.netns, db.service).ensure_dropped()?;
        eventually("the dry run names the denied flow", || {
            let tried = apply_object(&hub, &extra_dash, &["--dry-run"])?;
            ensure!(tried.stdout.contains("would allow these denied flows"), "{tried:?}");
            Ok(())
        })?;

        let fleet: Value = hub.weave(&["ps", "--all", "--json"])?.parse()?;
        let rows = fleet["containers"].as_array().context("no containers")?.iter();
        let rows = Value::from_iter(
            rows.map(|it| json!([it["namespace"], it["node"], it["address"], it["isolated"]])),
        );
        ensure!(
            rows == json!([
                ["blog", "hub", web.service.ip(), []],
                ["shop", "site", db.service.ip(), ["ingress"]]
            ]),
            "{fleet}"
        );
        site.ensure_fails(&["ps", "--all"], "the containers of hub are missing")?;
        ensure!(site.try_weave(&["stop"])?.stderr.contains("encrypted packets"), "the stop is silent");
        hub.ensure_fails(&["ps", "--all"], "the containers of site are missing")
    });
}

/// A way to a container, and the arguments with which `weave policy why` is asked about it.
struct Route<'a> {
    from: &'a Netns,
    to: SocketAddr,
    question: String,
}

#[test]
#[ignore = "needs root: make test"]
fn why_agrees_with_connections_of_containers_nodes_and_outside_hosts() {
    run_in_lab(|lab| {
        let [hub, office] = lab.locked_mesh(["hub", "office"], &[])?;
        hub.weave(&["set", "gateways=office"])?;
        let guest = lab.host("guest")?;
        let outside = guest.ns()?;
        outside.ip(&format!("route add 10.32.0.0/12 via {}", office.address()))?;
        let targets = [Container::start(&hub, "shop", "far")?, Container::start(&office, "shop", "near")?];
        let web = Container::start(&office, "blog", "web")?;
        let nodes = [("hub", hub.ns()?), ("office", office.ns()?)];

        let mut routes = Vec::new();
        for (target, published) in targets.iter().zip(8080..) {
            let to = target.service;
            let question = |from: &str| format!("policy why {from} {} {PORT}", to.ip());
            hub.ns()?.run(&format!(
                "iptables -t nat -A PREROUTING -p tcp --dport {published} -j DNAT --to-destination {to}"
            ))?;
            routes.push(Route { from: &web.netns, to, question: question(&web.service.ip().to_string()) });
            routes.extend(nodes.iter().map(|(name, from)| Route { from, to, question: question(name) }));
            for (via, to) in [("office", to), ("hub --forwarded", (hub.address(), published).into())] {
                routes.push(Route {
                    from: &outside,
                    to,
                    question: question(&format!("--via={via} {}", guest.address())),
                });
            }
        }
        routes.iter().try_for_each(|route| wait_reaches(route.from, route.to))?;

        // After a control through the gateway, this host routes through the hub, which is none.
        let stranger = lab.host("stranger")?;
        let behind_hub = stranger.ns()?;
        let to = targets[0].service;
        behind_hub.ip(&format!("route add 10.32.0.0/12 via {}", office.address()))?;
        wait_reaches(&behind_hub, to)?;
        behind_hub.ip(&format!("route replace 10.32.0.0/12 via {}", hub.address()))?;
        let question = format!("policy why --via=hub {} {to}", stranger.address());
        let closed = Route { from: &behind_hub, to, question };
        compare(&hub, std::slice::from_ref(&closed))?;
        routes.push(closed);

        let guest_cidr = format!("{}/32", guest.address());
        let peers = [
            named_node("hub"),
            named_node("office"),
            json!({"namespaceSelector": {}}),
            json!({"podSelector": {}}),
            json!({"ipBlock": {"cidr": guest_cidr}}),
            json!({"ipBlock": {"cidr": "0.0.0.0/0", "except": [guest_cidr]}}),
            json!({"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.32.0.0/12"]}}),
        ];
        let seed = std::env::var_os("PROPTEST_RNG_SEED").unwrap_or_default();
        for (round, first) in peers.iter().enumerate() {
            let drawn = BuildHasherDefault::<DefaultHasher>::new().hash_one((&seed, round)) as usize;
            let admitted = [first.clone(), peers[drawn % peers.len()].clone()];
            admit(&hub, &admitted)?;
            compare(&hub, &routes).with_context(|| format!("with {}", json!(admitted)))?;
        }
        Ok(())
    });
}

fn compare(admin: &Host, routes: &[Route<'_>]) -> Result<()> {
    let mut denied = Vec::new();
    for route in routes {
        let answer = admin.try_weave(&Vec::from_iter(route.question.split(' ')))?;
        if answer.success() {
            wait_reaches(route.from, route.to).context(answer.stdout)?;
        } else {
            ensure!(answer.stdout.contains("is denied"), "{}: {answer:?}", route.question);
            denied.push(Probe::tcp(route.from, route.to));
        }
    }
    ensure_all_dropped(&denied)
}
