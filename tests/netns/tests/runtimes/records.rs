//! A container has the rights of its own record, and no others, as docs/tasks/networks.md says.

use std::sync::Arc;

use anyhow::{Result, ensure};
use serde_json::json;
use weave_netns::cni::{self, Call};
use weave_netns::probe::Probe;
use weave_netns::{AgentOptions, Host, Lab, Pod, eventually, run_in_lab};

use crate::dns::wait_warning;

const POLICY: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: db, namespace: lab}
spec: {podSelector: {matchLabels: {app: db}}, ingress: [{from: [{podSelector: {matchLabels: {app: api}}}]}]}
";

/// Starts two nodes whose packets pass without their agents. Only `app=api` may connect to `app=db`.
fn two_nodes(lab: &Lab) -> Result<[Arc<Host>; 2]> {
    let hosts = [lab.host("a")?, lab.host("b")?];
    for (host, peer) in [(&hosts[0], &hosts[1]), (&hosts[1], &hosts[0])] {
        let folder = host.create_policy_dir()?;
        std::fs::write(folder.join("db.yaml"), POLICY)?;
        host.launch(&AgentOptions::founder(2, &[peer]).flag(&format!("--policy-dir={}", folder.display())))?;
    }
    hosts.iter().try_for_each(|host| host.wait_ready())?;
    hosts[0].wait_connected(&[&hosts[1]])?;
    Ok(hosts)
}

fn pod(host: &Host, name: &str, arguments: &str) -> Result<Pod> {
    Pod::attach_with(host, host.bare_pod(name)?, name, &format!(";{arguments}"))
}

#[test]
#[ignore = "needs root: make test"]
fn reused_address_inherits_no_rights_at_a_node_whose_agent_is_stopped() {
    run_in_lab(|lab| {
        let [a, b] = &two_nodes(lab)?;
        let (db, web) = (pod(a, "db", "WEAVE_LABELS=app=db")?, pod(a, "web", "WEAVE_LABELS=app=web")?);
        let _servers = [db.serve()?, web.serve()?];
        let service = "WEAVE_LABELS=app=api,com.docker.compose.service=api";
        let (api, witness) = (pod(b, "api-1", service)?, pod(b, "witness", service)?);
        let reaches = |from: &Pod, to: &Pod| {
            eventually("it is reached", || Probe::tcp(from.ns(), to.service()).reply())
        };
        reaches(&api, &db)?;
        reaches(&witness, &db)?;
        a.stop_agent()?;

        let address = api.address();
        api.detach(b)?;
        let replica = pod(b, "api-2", &format!("{service};IP={address}"))?;
        reaches(&replica, &db)?;
        replica.detach(b)?;

        let stranger = pod(b, "stranger", &format!("IP={address}"))?;
        let ensure_denied = || {
            Probe::tcp(stranger.ns(), db.service())
                .with_control(Probe::tcp(witness.ns(), db.service()))
                .ensure_dropped()
        };
        ensure_denied()?;
        b.stop_agent()?;
        b.relaunch()?;
        wait_warning(b, "containers cannot exchange packets with a,", true)?;
        ensure_denied()?;

        a.relaunch()?;
        reaches(&stranger, &web)?;
        wait_warning(b, "cannot exchange packets", false)?;
        ensure_denied()
    });
}

#[test]
#[ignore = "needs root: make test"]
fn container_with_many_labels_is_selected_on_all_nodes_or_refused() {
    run_in_lab(|lab| {
        let [a, b] = &two_nodes(lab)?;
        let db = pod(a, "db", "WEAVE_LABELS=app=db")?;
        let _server = db.serve()?;
        let labels = |count| {
            let label =
                |number| format!(",traefik.http.routers.service-{number}.tls.certresolver=letsencrypt");
            format!("WEAVE_LABELS=app=api{}", String::from_iter((0..count).map(label)))
        };
        let api = pod(b, "api", &labels(200))?;
        eventually("it is admitted", || Probe::tcp(api.ns(), db.service()).reply())?;
        let refusal =
            pod(b, "more", &labels(300)).err().map(|error| format!("{error:#}")).unwrap_or_default();
        ensure!(refusal.contains("more than 256 labels"), "{refusal}");
        ensure!(b.allocations()?.len() == 1);
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn second_cni_network_is_refused_on_all_nodes() {
    run_in_lab(|lab| {
        let hosts = lab.mesh(&["a", "b"])?;
        let first = hosts[0].pod("first")?;
        let last = hosts[0].pod("last")?;
        eventually("the other node knows them", || hosts[1].weave(&["dns-lookup", last.name()]))?;
        for host in &hosts {
            let mut conf = cni::weave_conf("1.1.0", host);
            conf["name"] = json!("back");
            let ns = host.bare_pod("second")?;
            let added = Call::new(host.shim_program(), "ADD", &ns, &conf).succeed(&*host.ns()?);
            let refusal = added.err().map(|error| format!("{error:#}")).unwrap_or_default();
            ensure!(refusal.contains("use the CNI network weave"), "{refusal}");
        }
        first.detach(&hosts[0])
    });
}
