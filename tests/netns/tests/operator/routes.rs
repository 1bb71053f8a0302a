//! Routes through other nodes, as an operator adds, examines and removes them: docs/tasks/routes.md.

use std::fs;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_netns::api_server::ApiServer;
use weave_netns::lab::OUTSIDE;
use weave_netns::ns::Netns;
use weave_netns::probe::{self, Probe, Server};
use weave_netns::site::{Nat, Site};
use weave_netns::tutorial::is_same_output;
use weave_netns::{AgentOptions, Host, Lab, Pod, eventually, run_in_lab};

const PAGE: &str = include_str!("../../../../docs/tasks/routes.md");
const PARTNER_PORT: u16 = 443;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

fn run_json(host: &Host, line: &str) -> Result<Value> {
    Ok(host.weave(&words(&format!("{line} --json")))?.parse()?)
}

/// Waits until the output of a command contains `text`, whatever its exit code.
fn wait_output(host: &Host, line: &str, text: &str) -> Result<()> {
    eventually(&format!("`{line}` on {} prints {text:?}", host.name()), || {
        let output = host.try_weave(&words(line))?.output();
        ensure!(output.contains(text), "{output}");
        Ok(())
    })
}

/// Attaches a container that is called `NAMESPACE/NAME`.
fn container(host: &Host, namespace: &str, name: &str) -> Result<Pod> {
    Pod::attach_as(host, host.bare_pod(name)?, name, &format!(";K8S_POD_NAMESPACE={namespace}"))
}

/// A server outside the nodes' network.
struct Partner {
    address: SocketAddr,
    _server: Server,
}

impl Partner {
    fn start(lab: &Lab) -> Result<Self> {
        let address = SocketAddr::new(OUTSIDE.parse()?, PARTNER_PORT);
        Ok(Self { address, _server: Server::start_at(lab.underlay(), "partner", address)? })
    }

    /// Waits for a connection of `client`, and checks that the first one comes from the node `exit`.
    fn ensure_sees(&self, client: &Netns, exit: &Host) -> Result<()> {
        let seen = eventually("the partner answers", || probe::ask_tcp(client, self.address))?.client.ip();
        ensure!(seen == IpAddr::from(exit.address()), "the partner sees {seen}, not {}", exit.name());
        Ok(())
    }
}

/// Runs the commands below a heading of the page. If the page shows a command's output, it must be the same.
fn follow(host: &Host, heading: &str, after_each: impl Fn(&str) -> Result<()>) -> Result<()> {
    let (_, rest) =
        PAGE.split_once(&format!("## {heading}\n")).with_context(|| format!("no heading {heading}"))?;
    let section = rest.split("\n## ").next().unwrap_or_default();
    let blocks = Vec::from_iter(section.split("```").filter_map(|block| block.strip_prefix("text\n")));
    ensure!(!blocks.is_empty(), "no commands below {heading}");
    for block in blocks {
        let (line, shown) = block.trim_start().split_once('\n').context("an empty block")?;
        let command = line.trim_start_matches("$ ").strip_prefix("weave ").context(line)?;
        let run = || {
            let printed = host.weave(&words(command))?;
            ensure!(!line.starts_with('$') || is_same_output(shown, &printed), "{line} prints:\n{printed}");
            Ok(printed)
        };
        let is_change = command.starts_with("route add") || command.starts_with("route remove");
        after_each(&if is_change { run()? } else { eventually(line, run)? })?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root: make test"]
fn page_reaches_a_printer_and_fixes_a_source_address() {
    run_in_lab(|lab| {
        let [office, hub1, hub2] = lab.locked_mesh(["office", "hub1", "hub2"], &[])?;
        let site = Site::new(lab, "shop", Nat::Dropping)?;
        site.node.join(&office.invite(&[])?, &[])?;
        let printer = site.node.bare_pod("printer")?;
        site.node
            .ns()?
            .ip(&format!("link add office0 up type veth peer name eth0 netns {}", printer.name()))?;
        site.node.ns()?.ip("address add 192.168.7.1/24 dev office0")?;
        printer.ip_batch("link set eth0 up\naddress add 192.168.7.50/24 dev eth0\n")?;
        site.node.ns()?.wait_for_links()?;
        let _printing = Server::start(&printer, "printer", 9100)?;
        let partner = Partner::start(lab)?;
        let web = container(&office, "default", "web")?;
        let api = container(&office, "billing", "api")?;
        let starts =
            || [&office, &hub1].map(|host| host.status(&[]).ok().map(|status| status["uid"].clone()));
        let first_starts = starts();

        follow(&office, "Reach a private network", |printed| {
            ensure!(
                printed.contains("via shop") || printed.contains("through the exit node shop"),
                "{printed}"
            );
            Ok(())
        })?;
        let seen = probe::ask_tcp(web.ns(), "192.168.7.50:9100".parse()?)?.client;
        ensure!(seen.ip().to_string() == "192.168.7.1", "the printer sees {seen}");

        follow(&office, "Give an application a fixed source address", |_| Ok(()))?;
        partner.ensure_sees(api.ns(), &hub1)?;
        partner.ensure_sees(web.ns(), &office)?;

        // The check sends nothing beyond the exit nodes.
        let counter = "table ip beyond { chain out { type filter hook postrouting priority 0; oifname office0 counter; }; }";
        site.node.ns()?.nft(counter)?;
        follow(&office, "Check the routes", |printed| {
            ensure!(
                printed.contains("192.168.7.0/24 works as far as its exit node shop, from 4 nodes"),
                "{printed}"
            );
            Ok(())
        })?;
        let counted = site.node.ns()?.run("nft list table ip beyond")?;
        ensure!(counted.contains("packets 0 "), "{counted}");

        wait_output(&office, "flows --from billing/api", &format!("{OUTSIDE} via hub1"))?;
        ensure!(!office.weave(&words(&format!("flows --from web --to {OUTSIDE}")))?.contains("via"));
        // A member that may not read the status of others still learns their exit nodes.
        let why = format!("policy why billing/api {}", partner.address);
        wait_output(&hub2, &why, "the route to default from billing leads through the exit node hub1")?;
        ensure!(run_json(&office, &why)?["route"]["active"]["node"] == "hub1");
        ensure!(run_json(&office, &format!("policy why web {}", partner.address))?["route"].is_null());

        follow(&office, "Change or remove a route", |printed| {
            partner.ensure_sees(api.ns(), if printed.starts_with("Changed") { &hub2 } else { &office })
        })?;
        ensure!(starts() == first_starts, "an agent has restarted");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn refused_and_repeated_commands_change_nothing() {
    run_in_lab(|lab| {
        let open = lab.single_node()?;
        open.ensure_fails(&words("route add default --via hub"), "routes need a locked mesh")?;
        ensure!(run_json(&open, "route list")? == json!([]));

        let [admin, hub] = lab.locked_mesh(["admin", "hub"], &[])?;
        let _api = container(&hub, "my-shop", "api")?;
        let add = "route add default --via hub --from My_Shop --except 192.168.1.0/24";
        let added = run_json(&admin, add)?;
        let containers = json!([{"name": "api", "namespace": "my-shop", "node": "hub"}]);
        ensure!(added["changed"] == true && added["containers"] == containers, "{added}");
        ensure!(run_json(&hub, "route list")?[0]["except"] == json!(["192.168.1.0/24"]));

        let settings = || Ok::<_, anyhow::Error>(admin.status(&[])?["membership"]["settings"].take());
        let before = settings()?;
        ensure!(run_json(&admin, add)?["changed"] == false);
        for (line, reason) in [
            ("route add 10.33.0.0/16 --via hub", "overlaps with the pod CIDR 10.32.0.0/12"),
            ("route add default --via admin", "would both apply to the namespace my-shop"),
            ("route add 192.168.7.0/24 --via hbu", "hbu"),
            ("route add 192.168.7.1/24 --via hub", "did you mean 192.168.7.0/24"),
            ("route add 192.168.7.0/24 --via hub --from=", "leave out --from"),
            ("route add 192.168.7.0/24 --via hub --from all", "leave out --from"),
            (
                "route add default --via hub --from my-shop,blog",
                "add a second one for only the new namespaces",
            ),
            ("route remove default", "--from my-shop"),
            ("set routes=", "the settings of a mesh are"),
            ("unlock --yes", "must stay locked"),
        ] {
            admin.ensure_fails(&words(line), reason)?;
        }
        hub.ensure_fails(&words("route remove default --from my-shop"), "only the admin node admin")?;
        ensure!(settings()? == before, "the settings have changed");
        ensure!(run_json(&admin, "set")?["routes"].is_null());

        for changed in [true, false] {
            let removed = run_json(&admin, "route remove default --from my-shop")?;
            ensure!(removed["changed"] == changed && removed["routes"] == json!([]), "{removed}");
        }
        ensure!(run_json(&hub, "route list")? == json!([]) && settings()?["routes"].is_null());
        admin.weave(&words("unlock --yes"))?;
        admin.ensure_fails(&words(add), "routes need a locked mesh")
    });
}

#[test]
#[ignore = "needs root: make test"]
fn route_cannot_get_into_the_ipv6_pod_cidr_in_either_order() {
    run_in_lab(|lab| {
        let [admin, _hub] = lab.locked_mesh(["admin", "hub"], &[])?;
        let add = words("route add fd00:6::a21:0/112 --via hub");
        admin.weave(&add)?;
        let settings = || Ok::<_, anyhow::Error>(admin.status(&[])?["membership"]["settings"].take());
        let before = settings()?;
        let set = words("set ipv6-prefix=fd00:6::/64");
        admin.ensure_fails(&set, "would overlap with the route to fd00:6::a21:0/112")?;
        ensure!(settings()? == before, "the settings have changed");

        // A wider route leaves the pod CIDR out.
        admin.weave(&words("route remove fd00:6::a21:0/112"))?;
        admin.weave(&words("route add fd00::/8 --via hub"))?;
        admin.weave(&set)?;
        admin.ensure_fails(&add, "overlaps with the pod CIDR fd")
    });
}

#[test]
#[ignore = "needs root: make test"]
fn revoked_exit_node_breaks_the_route_and_its_namesake_gets_no_role() {
    run_in_lab(|lab| {
        let [admin, hub] = lab.locked_mesh(["admin", "hub"], &[])?;
        let partner = Partner::start(lab)?;
        let api = container(&admin, "billing", "api")?;
        let add = words("route add default --via hub --from billing");
        admin.weave(&add)?;
        partner.ensure_sees(api.ns(), &hub)?;

        let revoked = admin.try_weave(&words("revoke --yes --no-wait hub"))?;
        ensure!(revoked.success() && revoked.stderr.contains("Its connections will fail"), "{revoked:?}");
        admin.ensure_fails(&add, "not a member")?;
        let namesake = lab.host("other")?;
        namesake.join(&admin.invite(&[])?, &["--nickname=hub"])?;
        admin.wait_connected(&[&namesake])?;

        wait_output(&admin, "status", "the route to default from billing has no working exit node")?;
        Probe::tcp(api.ns(), partner.address).ensure_refused()?;
        let metrics = admin.ns()?.run("curl -sS --noproxy * http://127.0.0.1:6782/metrics")?;
        ensure!(metrics.contains(r#"weave_route_up{destination="default",from="billing"} 0"#), "{metrics}");
        admin.ensure_fails(&["check"], "a route does not work")?;
        admin.ensure_fails(&words(&format!("trace api {}", partner.address)), "at the step \"exit\"")?;

        wait_output(&admin, "route list", "to use a new node with its name, add the route again")?;
        let changed = admin.weave(&add)?;
        ensure!(changed.contains("It now uses the new node called hub."), "{changed}");
        partner.ensure_sees(api.ns(), &namesake)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn commands_know_what_a_default_route_leaves_out() {
    run_in_lab(|lab| {
        let resolv_conf = lab.scratch().join("resolv.conf");
        fs::write(&resolv_conf, format!("nameserver {OUTSIDE}\n"))?;
        let [admin, hub] =
            lab.locked_mesh(["admin", "hub"], &[&format!("--resolv-conf={}", resolv_conf.display())])?;
        let partner = Partner::start(lab)?;
        let dns = SocketAddr::new(partner.address.ip(), 53);
        let _resolver = Server::start_at(lab.underlay(), "resolver", dns)?;
        let api = container(&admin, "billing", "api")?;
        admin.weave(&words("route add default --via hub --from billing"))?;
        partner.ensure_sees(api.ns(), &hub)?;

        ensure!(probe::ask_tcp(api.ns(), dns)?.client.ip() == IpAddr::from(admin.address()));
        wait_output(&admin, &format!("flows --port {PARTNER_PORT}"), "via hub")?;
        wait_output(&admin, "flows --port 53", OUTSIDE)?;
        // The hub has other resolvers, so it must use those of the container's node.
        for (host, line) in [
            (&admin, "flows --port 53".to_owned()),
            (&admin, format!("trace billing/api {dns}")),
            (&hub, format!("policy why billing/api {dns}")),
        ] {
            let printed = host.weave(&words(&line))?;
            ensure!(!printed.contains("via hub") && !printed.contains("exit node"), "{line}: {printed}");
        }

        hub.ns()?
            .ip_batch("link add lan up type veth peer name far\naddress add 192.168.7.1/24 dev lan\n")?;
        for command in ["trace", "policy why"] {
            let line = format!("{command} billing/api 192.168.7.50:80");
            wait_output(&admin, &line, "add a separate route to that network via hub")?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn first_and_last_route_keep_the_counters_of_the_flow_log() {
    run_in_lab(|lab| {
        let [admin, hub] = lab.locked_mesh(["admin", "hub"], &[])?;
        let partner = Partner::start(lab)?;
        let api = container(&admin, "billing", "api")?;
        partner.ensure_sees(container(&hub, "shop", "web")?.ns(), &hub)?;
        wait_output(&admin, "flows", "shop/web")?;

        for (change, exit) in [("add default --via hub", &hub), ("remove default", &admin)] {
            admin.weave(&words(&format!("route {change} --from billing")))?;
            partner.ensure_sees(api.ns(), exit)?;
            let flows = admin.try_weave(&["flows"])?.output();
            ensure!(flows.contains("shop/web") && !flows.contains("incomplete"), "{change}: {flows}");
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn repeated_add_says_how_to_return_to_the_first_exit_node() {
    run_in_lab(|lab| {
        let [admin, hub1, hub2] = lab.locked_mesh(["admin", "hub1", "hub2"], &[])?;
        let partner = Partner::start(lab)?;
        let api = container(&admin, "billing", "api")?;
        let add = "route add default --via hub1,hub2";
        admin.weave(&words(add))?;
        hub1.stop_agent()?;
        eventually("hub2 takes over", || {
            ensure!(run_json(&admin, "route list")?[0]["active"]["node"] == "hub2");
            Ok(())
        })?;
        hub1.resume()?;
        wait_output(&admin, add, "To return to hub1, add the route with only `--via hub1`")?;
        partner.ensure_sees(api.ns(), &hub2)?;

        admin.weave(&words("route add default --via hub1"))?;
        admin.weave(&words(add))?;
        partner.ensure_sees(api.ns(), &hub1)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn routes_outlast_the_admin_node_and_return_with_its_backup() {
    run_in_lab(|lab| {
        let [admin, hub, member] = lab.locked_mesh(["admin", "hub", "member"], &[])?;
        let partner = Partner::start(lab)?;
        admin.weave(&words("route add default --via hub"))?;
        let backup = lab.scratch().join("backup").display().to_string();
        admin.weave(&["admin", "backup", &backup])?;
        admin.power_off()?;

        member.power_off()?;
        member.power_on()?;
        member.resume()?;
        partner.ensure_sees(member.pod("after-reboot")?.ns(), &hub)?;

        // The restored node reaches no member, so its routes come from the backup.
        let new = lab.host("new")?;
        lab.cut(&[&new], &[&hub, &member])?;
        new.weave(&["admin", "restore", &backup, &format!("--data-dir={}", new.data_dir().display())])?;
        new.launch(&AgentOptions::secured())?;
        wait_output(&new, "route list", "default")?;
        ensure!(run_json(&new, "route list")?[0]["via"][0]["peer"] == hub.status(&[])?["name"]);
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn policies_judge_the_real_destination() {
    run_in_lab(|lab| {
        let [admin, hub] = lab.locked_mesh(["admin", "hub"], &[])?;
        let partner = Partner::start(lab)?;
        let other = SocketAddr::new(partner.address.ip(), 8443);
        let _other = Server::start_at(lab.underlay(), "other", other)?;
        let api = container(&admin, "billing", "api")?;
        admin.weave(&words("route add default --via hub --from billing"))?;
        eventually("the other port answers", || probe::ask_tcp(api.ns(), other))?;

        let rule = json!({"to": [{"ipBlock": {"cidr": format!("{OUTSIDE}/32")}}], "ports": [{"port": PARTNER_PORT}]});
        let policy = json!({
            "apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
            "metadata": {"name": "partner", "namespace": "billing"},
            "spec": {"podSelector": {}, "policyTypes": ["Egress"], "egress": [rule]},
        });
        let folder = admin.folder().join("policies");
        fs::create_dir(&folder)?;
        fs::write(folder.join("partner.yaml"), policy.to_string())?;
        admin.weave(&["policy", "apply", "--yes", &folder.display().to_string()])?;

        partner.ensure_sees(api.ns(), &hub)?;
        Probe::tcp(api.ns(), other).ensure_blocked()?;
        let why = admin.weave(&words(&format!("policy why api {}", partner.address)))?;
        ensure!(why.contains("is allowed") && why.contains("through the exit node hub"), "{why}");
        admin.ensure_fails(&words(&format!("policy why api {other}")), "is denied")
    });
}

#[test]
#[ignore = "needs root: make test"]
fn routes_of_a_cluster_apply_after_a_reboot_without_its_api_server() {
    run_in_lab(|lab| {
        let server = ApiServer::start(lab)?;
        let partner = Partner::start(lab)?;
        let routes = |text| json!({"metadata": {"name": "weave-net-routes"}, "data": {"routes.yaml": text}});
        server.put("configmaps", routes("- {to: default, via: [edge], form: [lab]}"));
        let [node, edge] = [lab.host("node")?, lab.host("edge")?];
        let flags = [server.add_node(&node)?, server.add_node(&edge)?];
        for (host, flags) in [&node, &edge].into_iter().zip(flags) {
            host.launch(
                &AgentOptions { flags, ..AgentOptions::default() }.secret("Vn3pQe8sXk1dWz6tRb9mYf2hLc7gJa4u"),
            )?;
        }
        node.wait_not_ready("correct the ConfigMap weave-net-routes")?;

        server.put("configmaps", routes("- {to: default, via: [edge], from: [lab]}"));
        node.wait_ready()?;
        partner.ensure_sees(server.start_pod(&node, "first")?.ns(), &edge)?;
        eventually("the routes are saved with their peer", || {
            let saved: Value = fs::read_to_string(node.data_dir().join("routes.json"))?.parse()?;
            ensure!(saved[0]["via"][0]["peer"].is_string(), "{saved}");
            Ok(())
        })?;

        drop(server);
        node.power_off()?;
        node.power_on()?;
        node.relaunch()?;
        node.wait_ready()?;
        partner.ensure_sees(node.pod("second")?.ns(), &edge)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn starting_agent_of_a_cluster_refuses_a_route_into_the_ipv6_pod_cidr() {
    run_in_lab(|lab| {
        let server = ApiServer::start(lab)?;
        let data = json!({"routes.yaml": "- {to: 'fd00:6::a21:0/112', via: [node]}"});
        server.put("configmaps", json!({"metadata": {"name": "weave-net-routes"}, "data": data}));
        let node = lab.host("node")?;
        let mut flags = server.add_node(&node)?;
        flags.push("--ipv6-prefix=fd00:6::/64".to_owned());

        node.launch(
            &AgentOptions { flags, ..AgentOptions::default() }.secret("Vn3pQe8sXk1dWz6tRb9mYf2hLc7gJa4u"),
        )?;
        node.wait_not_ready("overlaps")?;
        node.stop_agent()?;
        node.relaunch()?;
        node.wait_not_ready("overlaps")
    });
}

#[test]
#[ignore = "needs root: make test"]
fn starting_agent_of_a_cluster_knows_its_automatic_ipv6_pod_cidr() {
    run_in_lab(|lab| {
        let server = ApiServer::start(lab)?;
        let node = lab.host("node")?;
        let mut flags = server.add_node(&node)?;
        flags.push("--ipv6-prefix=auto".to_owned());
        node.launch(
            &AgentOptions { flags, ..AgentOptions::default() }.secret("Vn3pQe8sXk1dWz6tRb9mYf2hLc7gJa4u"),
        )?;
        node.wait_ready()?;
        let pod = node.pod("web")?.ipv6_service()?.ip();
        node.stop_agent()?;

        let data = json!({"routes.yaml": format!("- {{to: '{pod}', via: [node]}}")});
        server.put("configmaps", json!({"metadata": {"name": "weave-net-routes"}, "data": data}));
        node.relaunch()?;
        wait_output(&node, "status", "overlaps with the pod CIDR")
    });
}
