//! Suggests policies for the project `blog`, and checks them after its services have been replaced and moved.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use weave_netns::eventually;

use super::{Node, ensure_timed_out};
use crate::dns::wait_warning;

/// The address of the agents' DNS servers.
const DNS: &str = "169.254.67.83";

/// Runs a script as the job `backup` of the blog, in a container that is removed at once.
fn run_backup(node: &Node, script: &str) -> Result<()> {
    let file = node.host.folder().join("backup.yaml");
    fs::write(
        &file,
        format!("services: {{backup: {{image: busybox, dns: {DNS}, command: [sh, -c, '{script}']}}}}"),
    )?;
    node.compose("blog", &format!("--file compose.yaml --file {} run --rm -T backup", file.display()))
}

/// Waits until the flows that a filter selects contain a text.
fn wait_flow(node: &Node, filter: &str, text: &str) -> Result<()> {
    eventually(&format!("the log has a flow for {filter}"), || {
        let flows = node.run(&format!("weave flows {filter}"))?;
        ensure!(flows.contains(text), "{}", node.run("weave flows --namespace=blog")?);
        Ok(())
    })
}

/// Runs the job, and returns the suggested policies. The blog must have had a visitor.
pub(super) fn suggest_policies([node1, _]: &[Node; 2]) -> Result<String> {
    run_backup(node1, "nc db 6379 -e true")?;
    for (from, to) in [("web", "api"), ("api", "db"), ("backup", "db")] {
        wait_flow(node1, &format!("--from=blog/{from} --to=blog/{to}"), "allowed")?;
    }
    let policies = node1.run("weave policy suggest blog")?;
    ensure!(policies.matches("kind: NetworkPolicy").count() == 4, "{policies}");
    Ok(policies)
}

/// Applies the policies. Then `api` and the job get a new image, and change nodes with `db`.
pub(super) fn check_second_day([node1, node2]: &[Node; 2], policies: &str) -> Result<()> {
    fs::write(node1.host.folder().join("policies/blog.yaml"), policies)?;
    node1.run("weave policy apply /etc/weave/policies --yes")?;
    node1.compose("blog", "rm --stop --force api")?;
    node2.compose("blog", "rm --stop --force db")?;
    node2.import_image("busybox")?;
    node1.compose("blog", "up --detach db")?;
    node2.compose("blog", "up --detach --no-deps api")?;
    eventually("the policies are in force, and the blog counts visits", || {
        for node in [node1, node2] {
            let listed = node.run("weave status policy")?;
            ensure!(listed.contains("-observed"), "{listed}");
        }
        let page = node1.run("curl http://127.0.0.1:8080")?;
        ensure!(page.contains("counted in blog.rdb"), "{page}");
        Ok(())
    })?;

    let (api, db) = (node2.address("api.blog")?, node1.address("db.blog")?);
    run_backup(node2, &format!("nc db 6379 -e true && ! nc -w 1 {api} 8000 -e true"))?;
    wait_flow(node1, "--from=blog/backup --to=blog/api", "denied by NetworkPolicy blog/backup-observed")?;
    // The shop's `web` has no policy, so only that of the new database can stop it.
    for (node, project, policy) in [(node1, "blog", "web"), (node2, "shop", "db")] {
        let intrusion =
            format!("docker run --rm --network=container:{project}-web-1 busybox nc -w 1 {db} 6379 -e true");
        ensure_timed_out(node.run(&intrusion)).with_context(|| format!("from {project}/web to blog/db"))?;
        let verdict = format!("denied by NetworkPolicy blog/{policy}-observed");
        wait_flow(node1, &format!("--from={project}/web --to=blog/db"), &verdict)?;
    }
    // The published port gives `web` no path around its policy.
    wait_warning(&node1.host, "another network", false)
}
