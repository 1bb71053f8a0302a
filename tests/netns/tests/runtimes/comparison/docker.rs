//! The comparison for Docker and Compose. Across nodes, only `web` and a replica of `db` run on the second one.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use weave_netns::containerd::IMAGE;
use weave_netns::lab::OUTSIDE;
use weave_netns::{Docker, Host, run_in_lab};

use super::{Layout, NOBODY, Question, Scene, ask, same};
use crate::dns::wait_warning;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/runtimes/comparison/compose.yaml");
const WITHOUT_DNS: &str = "the container shop-worker-1 finds no outside names";
const REMOTE_LINK: &str = "the container shop-web-1 does not find shop-api as external";
const LOCAL_REPLICAS: &str = "the container shop-api finds only this node's replicas of db";
const DETACHED: &str = "have lost their interface of weave: shop-db-1";
/// Only `api` may connect to the services.
const POLICY: &str = "
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: only-api, namespace: shop}
spec:
  podSelector: {}
  ingress: [{from: [{podSelector: {matchLabels: {com.docker.compose.service: api.test}}}]}]
";

struct Application<'a> {
    layout: Layout,
    project: &'a str,
    /// Runs `web`.
    front: &'a Docker,
    back: &'a Docker,
}

impl Application<'_> {
    fn compose(&self, docker: &Docker, command: &str) -> Result<()> {
        let variables = match self.layout {
            Layout::OneHost => format!("DRIVER=bridge IPAM=default DNS={OUTSIDE}"),
            Layout::TwoNodes => "DRIVER=weave IPAM=weave DNS=169.254.67.83".to_owned(),
        };
        let project = self.project;
        docker
            .run(&format!(
                "{variables} IMAGE={IMAGE} OUTSIDE={OUTSIDE} docker compose -f {FILE} -p {project} {command}"
            ))
            .map(drop)
    }

    fn ask(&self, client: &str, questions: &[Question<'_>]) -> Result<()> {
        let docker = if client == "web-1" { self.front } else { self.back };
        ask(self.layout, questions, |words| docker.exec(&format!("{}-{client}", self.project), words))
    }

    fn inspect_api(&self, format: &str) -> Result<String> {
        self.back.run(&format!("docker inspect --format {format} {}-api", self.project))
    }

    /// Returns the addresses of `api` in the networks `default` and `back`.
    fn addresses(&self) -> Result<[String; 2]> {
        let address = |network: &str| {
            let format = format!("{{{{.NetworkSettings.Networks.{}_{network}.IPAddress}}}}", self.project);
            self.inspect_api(&format).map(|text| text.trim().to_owned())
        };
        Ok([address("default")?, address("back")?])
    }

    /// Starts the application, restarts `api`, and asks all questions.
    fn compare(&self) -> Result<()> {
        let project = self.project;
        self.compose(self.back, "up --detach api.test db worker")?;
        self.compose(self.front, "up --detach --no-deps web")?;
        self.ask("web-1", &[same("api", "api")])?;
        let [public, private] = &self.addresses()?;
        self.back.run(&format!("docker restart {project}-api"))?;
        self.ask(
            "web-1",
            &[
                same("api.test", "api"),
                same("api", "api"),
                same("upper_CASE", "api"),
                same("auth.example.test", "api"),
                same("host", "api"),
                same(&format!("{project}-api"), "api"),
                same(&format!("api.{project}_default"), "api"),
                same(&self.inspect_api("{{.Id}}")?[..12], "api"),
                same(public, "api"),
                same("web", "web"),
                same("extra", "outside"),
                same("www.example.test", "outside"),
                same("host.corp.test", NOBODY),
                same("worker", NOBODY),
                ("linked", ["api", NOBODY]),
                ("external", ["api", NOBODY]),
                same(&format!("inner.{project}_back"), NOBODY),
                same("db", NOBODY),
                same("inner", NOBODY),
                (private, [NOBODY, "api"]),
            ],
        )?;
        self.ask(
            "db-1",
            &[same("inner", "api"), same(&format!("inner.{project}_back"), "api"), same(private, "api")],
        )?;
        self.ask("api", &[same("web", "web"), same("db", "db"), same(public, "api"), same(private, "api")])?;
        self.ask("worker-1", &[same(OUTSIDE, "outside")])
    }

    /// Checks that both addresses of `api` outlast its replacement and a restart of the agent, and that a policy closes both.
    fn check_second_day(&self, admin: &Host) -> Result<()> {
        let before = self.addresses()?;
        self.compose(self.back, "up --detach --force-recreate api.test")?;
        let after = self.addresses()?;
        ensure!(BTreeSet::from_iter(&before) == BTreeSet::from_iter(&after), "{before:?} became {after:?}");
        admin.kill_agent()?;
        admin.relaunch()?;
        admin.wait_ready()?;
        let [public, private] = &after;
        self.ask("web-1", &[same(public, "api"), same(private, "api")])?;
        let file = admin.folder().join("policy.yaml");
        std::fs::write(&file, POLICY)?;
        admin.weave(&["policy", "apply", "--yes", &file.display().to_string()])?;
        self.ask("web-1", &[same("db", NOBODY), same(public, NOBODY), same(private, NOBODY)])?;
        self.ask("api", &[same("db", "db"), same("web", "web")])
    }
}

/// Runs a second `db` next to `web`. It finds `api` by its network, and the node of `api` warns while it runs.
fn check_replica(shop: &Application<'_>, admin: &Host) -> Result<()> {
    wait_warning(admin, LOCAL_REPLICAS, false)?;
    shop.compose(shop.front, "up --detach db")?;
    ask(shop.layout, &[same("inner.shop_back", "api")], |words| shop.front.exec("shop-db-1", words))?;
    wait_warning(admin, LOCAL_REPLICAS, true)?;
    shop.front.run("docker kill shop-db-1")?;
    wait_warning(admin, LOCAL_REPLICAS, false)
}

/// Takes from `db` the network that has given it its interface, and follows the advice of the status.
fn check_disconnect(shop: &Application<'_>, admin: &Host) -> Result<()> {
    shop.back.run("docker network connect --alias db shop_default shop-db-1")?;
    shop.back.run("docker network disconnect shop_back shop-db-1")?;
    wait_warning(admin, DETACHED, true)?;
    shop.back.run("docker restart shop-db-1")?;
    shop.ask("api", &[same("db", "db")])
}

#[test]
#[ignore = "needs Docker: make test-system"]
fn compose_file_works_across_nodes_as_on_one_host() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab)?;
        let [admin, member] = &scene.hosts;
        let back = &Docker::start(lab, admin)?;
        let front = &Docker::start(lab, member)?;
        let reference = Application { layout: Layout::OneHost, project: "plain", front, back: front };
        reference.compare()?;
        reference.ask("worker-1", &[same("www.example.test", "outside")])?;
        let shop = Application { layout: Layout::TwoNodes, project: "shop", front, back };
        shop.compare()?;

        let stranger = member.pod("stranger")?;
        let client = crate::dns::Client::new(stranger.ns(), member)?;
        client.wait("host", &[""; 0])?;
        client.wait("auth.example.test", &[OUTSIDE])?;
        wait_warning(admin, WITHOUT_DNS, true)?;
        back.run("docker kill shop-worker-1")?;
        wait_warning(admin, WITHOUT_DNS, false)?;
        wait_warning(member, REMOTE_LINK, true)?;
        check_replica(&shop, admin)?;
        shop.check_second_day(admin)?;
        check_disconnect(&shop, admin)?;
        back.run("docker kill shop-api shop-db-1")?;
        admin.wait_allocations(&[].into())?;
        Ok(())
    });
}
