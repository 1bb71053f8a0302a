//! Follows docs/tasks/rollouts.md while clients on both nodes use the service.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use weave_netns::settings::Settings;
use weave_netns::wait::until;
use weave_netns::{Docker, run_in_lab};

const PAGE: &str = include_str!("../../../../docs/tasks/rollouts.md");
/// Prints the host name of the replica that has served each request, or `failed`.
const CLIENT: &str = "
services:
  client:
    image: shop/api:1
    command: [sh, -c, 'while :; do wget -q -O - http://api.shop.weave.local/hostname || echo failed; sleep 0.05; done']
    stop_signal: SIGKILL
    dns: 169.254.67.83
    security_opt: [apparmor=unconfined]
  api: {security_opt: [apparmor=unconfined]}
";

/// Returns the page's block of code in this language.
fn block(language: &str) -> Result<&'static str> {
    let (_, rest) = PAGE.split_once(&format!("```{language}\n")).context("the page has changed")?;
    Ok(rest.split_once("```").context("the block has no end")?.0)
}

/// Waits until each client has got a response from the present replica of each node.
fn wait_served_by_all(nodes: &[Docker]) -> Result<()> {
    for server in nodes {
        let name = server.exec("shop-api-1", &["cat", "/etc/hostname"])?;
        for client in nodes {
            let responses = || client.run("docker logs --tail 50 shop-client-1");
            until("the replica serves the client", responses, |responses| responses.contains(name.trim()))?;
        }
    }
    Ok(())
}

/// Returns how often the client has repeated a SYN. Each time, a request has stalled for a second or longer.
fn repeated_syns(node: &Docker) -> Result<u64> {
    let counters = node.exec("shop-client-1", &["cat", "/proc/net/netstat"])?;
    let mut lines = counters.lines().map(str::split_whitespace);
    let (names, values) = lines.next().zip(lines.next()).context("the kernel has no counters")?;
    let (_, value) = names.zip(values).find(|&(name, _)| name == "TCPSynRetrans").context("no counter")?;
    Ok(value.parse()?)
}

#[test]
#[ignore = "needs Docker: make test-system"]
fn rollout_of_the_manual_fails_and_stalls_no_request() {
    run_in_lab(|lab| {
        let hosts = [lab.host("a")?, lab.host("b")?];
        let [admin, member] = &hosts;
        admin.found_locked(&[&Docker::agent_flag(admin)])?;
        member.join(&admin.invite(&[])?, &[&Docker::agent_flag(member)])?;

        let project = lab.scratch().join("shop");
        fs::create_dir_all(&project)?;
        fs::write(project.join("compose.yaml"), block("yaml")?)?;
        fs::write(project.join("compose.override.yaml"), CLIENT)?;
        let update = format!("--chdir={} {}", project.display(), block("text")?);
        let start = update.replace("VERSION=2", "VERSION=1");
        let image = Settings::read()?.cache.join("weave-images-trixie/busybox.tar");

        let mut nodes = Vec::new();
        for host in &hosts {
            host.setup_cni()?;
            let docker = Docker::start(lab, host)?;
            for version in [1, 2] {
                docker.run(&format!("docker import {} shop/api:{version}", image.display()))?;
            }
            docker.run(&start)?;
            nodes.push(docker);
        }
        for node in &nodes {
            node.run(&start.replace("--wait api", "client"))?;
        }
        wait_served_by_all(&nodes)?;

        let count_faults = || -> Result<Vec<_>> {
            let failed =
                |node: &Docker| anyhow::Ok(node.run("docker logs shop-client-1")?.matches("failed").count());
            nodes.iter().map(|node| anyhow::Ok((failed(node)?, repeated_syns(node)?))).collect()
        };
        let before = count_faults()?;
        for node in &nodes {
            node.run(&update)?;
            let image = node.run("docker inspect --format {{.Config.Image}} shop-api-1")?;
            ensure!(image.trim() == "shop/api:2", "the replica runs {image}");
        }
        wait_served_by_all(&nodes)?;
        let after = count_faults()?;
        ensure!(after == before, "failed and stalled requests of each client: {before:?} became {after:?}");
        Ok(())
    });
}
