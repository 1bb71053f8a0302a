//! Follows the page of deploy/examples/compose with its unchanged files, and restarts everything while visitors come.

mod two_days;

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context as _, Result, bail, ensure};
use weave_netns::browser::Browser;
use weave_netns::map::{Arrows, map_url};
use weave_netns::settings::Settings;
use weave_netns::tutorial::is_same_output;
use weave_netns::wait::pause;
use weave_netns::{Docker, Host, Lab, eventually, run_in_lab};

const EXAMPLE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/examples/compose");
const VISIT_TIMEOUT: Duration = Duration::from_secs(5);
const VISIT_INTERVAL: Duration = Duration::from_millis(20);
/// With ten faults and two projects, this makes 1,000 connections that reach a database.
const VISITS_PER_FAULT: usize = 50;

struct Node {
    host: Arc<Host>,
    docker: Docker,
}

impl Node {
    /// Founds a locked mesh as the README does, or joins that of `admin`.
    fn start(lab: &Lab, host: &Arc<Host>, admin: Option<&Host>) -> Result<Self> {
        let policies = host.folder().join("policies");
        fs::create_dir_all(&policies)?;
        let flag = Docker::agent_flag(host);
        match admin {
            None => host.found_locked(&[&flag])?,
            Some(admin) => host.join(&admin.invite(&[])?, &[&flag])?,
        }
        let docker = Docker::start(lab, host)?;
        host.setup_cni()?;
        docker.run("mkdir -p /etc/weave")?;
        docker.run(&format!("ln -sT {} /etc/weave/policies", policies.display()))?;
        let node = Self { host: Arc::clone(host), docker };
        ["nginx", "redis", "busybox"].into_iter().try_for_each(|image| node.import_image(image))?;
        Ok(node)
    }

    /// Imports an image. It gets a new ID each time.
    fn import_image(&self, image: &str) -> Result<()> {
        let images = Settings::read()?.cache.join("weave-images-trixie");
        let import = format!("docker import {}/{image}.tar {image}", images.display());
        self.docker.run(&import).map(drop).context("run tests/netns/fetch-images.sh")
    }

    /// Runs a command in the example's folder.
    fn run(&self, line: &str) -> Result<String> {
        match line.split_whitespace().collect::<Vec<_>>().as_slice() {
            // Only the programs next to Docker see the node's own /etc.
            ["weave", "policy", "apply", "/etc/weave/policies", options @ ..] => {
                let folder = self.host.folder().join("policies").display().to_string();
                self.host.weave(&[&["policy", "apply", &folder][..], options].concat())
            }
            ["weave", arguments @ ..] => self.host.weave(arguments),
            ["curl", ..] => self.host.ns()?.run(&format!("{line} --noproxy * --max-time 5")),
            _ => self.docker.run(&format!("--chdir={EXAMPLE} {line}")),
        }
    }

    fn compose(&self, project: &str, command: &str) -> Result<()> {
        self.run(&format!("docker compose --project-name {project} {command}")).map(drop)
    }

    /// Connects the `api` of a project to a database.
    fn connect_api(&self, project: &str, database: &str) -> Result<()> {
        self.compose(project, &format!("exec -T api nc -w 1 {database} 6379 -e true"))
    }

    /// Returns the address of a service. With it, a timeout of `nc` cannot come from a slow DNS query.
    fn address(&self, name: &str) -> Result<String> {
        let address: Ipv4Addr = self.host.weave(&["dns-lookup", name])?.trim().parse()?;
        Ok(address.to_string())
    }

    fn restart_agent(&self) -> Result<()> {
        self.host.kill_agent()?;
        self.host.relaunch()?;
        self.host.wait_ready()
    }
}

/// Runs the commands below a heading of the page, and waits for the output that it shows.
fn follow(heading: &str, nodes: &[Node; 2]) -> Result<()> {
    let page = fs::read_to_string(format!("{EXAMPLE}/README.md"))?;
    let (_, section) = page.split_once(heading).context("the heading has changed")?;
    let block = section.split("```").nth(1).context("the section has no commands")?;
    for step in block.split("\nnode").skip(1) {
        let (line, shown) = step.split_once('\n').unwrap_or((step, ""));
        let (number, command) = line.split_once("# ").context("the prompt is missing")?;
        let node = &nodes[number.parse::<usize>()? - 1];
        if shown.is_empty() {
            node.run(command)?;
            continue;
        }
        eventually(command, || {
            // `weave policy why` fails if the connection is denied.
            let printed = match command.strip_prefix("weave ") {
                Some(arguments) => node.host.try_weave(&Vec::from_iter(arguments.split(' ')))?.output(),
                None => node.run(command)?,
            };
            ensure!(is_same_output(shown, &printed), "it prints {printed}");
            Ok(())
        })?;
    }
    Ok(())
}

/// Asks the published port of the current network namespace, and returns the body of the answer.
fn visit() -> Result<String> {
    let mut stream = TcpStream::connect_timeout(&"127.0.0.1:8080".parse()?, VISIT_TIMEOUT)?;
    stream.set_read_timeout(Some(VISIT_TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer.split_once("\r\n\r\n").context("the answer has no body")?.1.to_owned())
}

/// Visits one project again and again.
#[derive(Default)]
struct Visitor {
    /// The visits that the project's own database has counted.
    counted: AtomicUsize,
    failed: AtomicUsize,
    is_done: AtomicBool,
}

impl Visitor {
    /// Returns an error if a service or the database of the other project answers.
    fn run(&self, host: &Host, own: &str, other: &str) -> Result<()> {
        host.ns()?.move_thread_in()?;
        while !self.is_done.load(Ordering::Relaxed) {
            let body = visit().unwrap_or_default();
            ensure!(!body.contains(other), "a visitor of {own} has read: {body}");
            let counter = if body.contains(&format!("{own}.rdb")) { &self.counted } else { &self.failed };
            counter.fetch_add(1, Ordering::Relaxed);
            pause(VISIT_INTERVAL);
        }
        Ok(())
    }
}

/// Waits until each counter has grown by `more`.
fn wait_visits(counters: &[&AtomicUsize], more: usize) -> Result<()> {
    let goals: Vec<_> = counters.iter().map(|it| it.load(Ordering::Relaxed) + more).collect();
    eventually("the visitors go on", || {
        let is_reached = counters.iter().zip(&goals).all(|(it, goal)| it.load(Ordering::Relaxed) >= *goal);
        ensure!(is_reached, "{counters:?} of {goals:?} visits");
        Ok(())
    })
}

/// Restarts the containers of a project and the agents. `front` runs its `web` and `api`, and `back` its `db`.
fn cause_faults(project: &str, front: &Node, back: &Node, visitors: [&Visitor; 2]) -> Result<()> {
    let [own, other] = visitors;
    let recover = |fault: &str| {
        wait_visits(&[&own.counted, &other.counted], VISITS_PER_FAULT)
            .with_context(|| format!("{project}: {fault}"))
    };
    back.compose(project, "restart db")?;
    recover("db has restarted")?;
    front.compose(project, "up --detach --no-deps --force-recreate api")?;
    recover("api is new")?;
    front.compose(project, "restart --no-deps web")?;
    recover("web has restarted")?;
    back.restart_agent()?;
    recover("the agent of db has restarted")?;

    // Now the only `db` of the mesh is that of the other project, and it runs next to `api`.
    back.compose(project, "rm --stop --force db")?;
    front.restart_agent()?;
    wait_visits(&[&own.failed], 5)?;
    back.compose(project, "up --detach db")?;
    recover("db was gone while the agent of api restarted")
}

fn visit_during_faults([node1, node2]: &[Node; 2]) -> Result<()> {
    let (shop, blog) = (Visitor::default(), Visitor::default());
    thread::scope(|scope| {
        let threads = [
            (&shop, scope.spawn(|| shop.run(&node2.host, "shop", "blog"))),
            (&blog, scope.spawn(|| blog.run(&node1.host, "blog", "shop"))),
        ];
        let faults = cause_faults("shop", node2, node1, [&shop, &blog])
            .and_then(|()| cause_faults("blog", node1, node2, [&blog, &shop]));
        threads.iter().for_each(|(visitor, _)| visitor.is_done.store(true, Ordering::Relaxed));
        for (_, thread) in threads {
            let Ok(visits) = thread.join() else { bail!("a visitor has panicked") };
            visits?;
        }
        faults
    })
}

/// Checks that `nc` has got no response at all.
fn ensure_timed_out<T: std::fmt::Debug>(nc: Result<T>) -> Result<()> {
    let outcome = nc.map_err(|error| format!("{error:#}"));
    ensure!(outcome.as_ref().is_err_and(|error| error.contains("nc: timed out")), "{outcome:?}");
    Ok(())
}

fn close_database(nodes: &[Node; 2]) -> Result<()> {
    follow("## Close the shop's database", nodes)?;
    eventually("the policies of node1 are in force", || {
        ensure_timed_out(nodes[0].connect_api("blog", &nodes[0].address("db.shop")?))
    })
}

fn open_database(nodes: &[Node; 2]) -> Result<()> {
    nodes[0].run("rm /etc/weave/policies/shop.yaml")?;
    nodes[0].run("weave policy apply /etc/weave/policies --allow-empty --yes")?;
    eventually("no policy is in force", || {
        nodes.iter().try_for_each(|node| node.run("weave policy why shop/web shop/db 6379").map(drop))
    })
}

/// Checks the map of the example's traffic, which is the picture in README.md.
fn check_map(host: &Host) -> Result<()> {
    let mut page = Browser::open(host, &map_url(host)?)?;
    page.emulate(1360, 900, "light")?;
    for project in ["shop", "blog"] {
        let (front, back) =
            (format!("{project}/web → {project}/api"), format!("{project}/api → {project}/db"));
        page.wait_text("#map", &[&front, &back])?;
    }
    page.wait_text("#map .arrow.denied", &["blog/api → shop/db, TCP 6379"])?;
    page.wait_text("#unseen", &["of DNS and probes"])?;
    // There is one more arrow if the blog has connected just before the policies were in force.
    let arrows = Arrows::measure(&mut page)?;
    ensure!(arrows == Arrows::tidy(arrows.count), "{arrows:?}");
    page.update_screenshot("map.png", "light")
}

#[test]
#[ignore = "needs Docker: make test-system"]
fn two_copies_of_the_example_never_reach_each_other() {
    run_in_lab(|lab| {
        let (one, two) = (lab.host("node1")?, lab.host("node2")?);
        let nodes = [Node::start(lab, &one, None)?, Node::start(lab, &two, Some(&one))?];
        follow("## Start the shop", &nodes)?;
        follow("## Start a second copy", &nodes)?;
        let suggested = two_days::suggest_policies(&nodes)?;
        close_database(&nodes)?;
        check_map(&one)?;
        open_database(&nodes)?;
        // No policy is in force, so only the networks keep the projects apart.
        visit_during_faults(&nodes)?;

        ensure_timed_out(nodes[0].connect_api("blog", &nodes[0].address("db.shop")?))?;
        close_database(&nodes)?;
        eventually("the policies of node2 are in force", || {
            ensure_timed_out(nodes[1].connect_api("shop", &nodes[1].address("db.blog")?))
        })?;
        follow("## Start the shop", &nodes)?;
        for node in &nodes {
            eventually("there are no problems", || node.run("weave status --strict"))?;
        }
        two_days::check_second_day(&nodes, &suggested)
    });
}
