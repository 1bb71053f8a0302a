//! The proxy container of docs/tasks/recipes.md publishes a site's container, also after restarts.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use weave_netns::command::{self, ChildGuard};
use weave_netns::ns::Netns;
use weave_netns::site::{Nat, Site};
use weave_netns::{Docker, Host, eventually, run_in_lab};

const PAGE: &str = include_str!("../../../../docs/tasks/recipes.md");
/// Stands in for the main configuration of the official image, which the image from Debian's package lacks.
const MAIN_CONFIGURATION: &str = "daemon off; user root; error_log stderr; events {}
    http { access_log off; include /etc/nginx/conf.d/*.conf; }";

/// Runs the page's command for the proxy, with its configuration in the node's own folder.
fn start_proxy(hub: &Host, docker: &Docker) -> Result<()> {
    let configuration =
        PAGE.split("```").find_map(|block| block.strip_prefix("nginx\n")).context("no configuration")?;
    let [site, main] =
        ["web-proxy.conf", "nginx.conf"].map(|name| hub.folder().join(name).display().to_string());
    fs::write(&site, configuration)?;
    fs::write(&main, MAIN_CONFIGURATION)?;

    let command =
        PAGE.lines().find_map(|line| line.trim().strip_prefix("docker run ")).context("no command")?;
    let options = format!("--security-opt apparmor=unconfined --stop-timeout 0 --volume {main}:/nginx.conf");
    let command = command.replace("/etc/web-proxy.conf", &site);
    docker.run(&format!("docker run {options} {command} /usr/sbin/nginx -e stderr -c /nginx.conf")).map(drop)
}

/// Attaches the container `web` with this address, and serves the address as its page.
fn start_web(node: &Host, address: &str) -> Result<(ChildGuard, Netns)> {
    let web = node.bare_pod(&format!("web-{}", address.replace('.', "-")))?;
    node.weave(&["attach", "--without-dns", address, &web.path().display().to_string()])?;
    node.weave(&["dns-add", address, "-h", "web"])?;
    fs::write(node.folder().join("index.html"), address)?;
    let server = command::words("busybox", [Path::new("httpd"), Path::new("-fh"), node.folder()]);
    Ok((ChildGuard(web.start(server)?), web))
}

#[test]
#[ignore = "needs Docker: make test-system"]
fn proxy_on_the_hub_publishes_a_site_and_survives_restarts() {
    run_in_lab(|lab| {
        let hub = lab.host("hub")?;
        hub.found_locked(&[&Docker::agent_flag(&hub)])?;
        hub.setup_cni()?;
        let site = Site::new(lab, "shop", Nat::Dropping)?;
        site.node.join(&hub.invite(&[])?, &[])?;
        let mut docker = Docker::start(lab, &hub)?;
        let image = lab.settings().cache.join("weave-images-trixie/nginx.tar");
        docker
            .run(&format!("docker import {} nginx", image.display()))
            .context("run tests/netns/fetch-images.sh")?;
        docker.run("docker network create --driver weave --ipam-driver weave weave")?;
        let wait_page = |expected: &str| {
            eventually("the hub serves the site's page", || {
                let page = lab
                    .underlay()
                    .run(&format!("curl -sS --noproxy * -m 5 http://{}:8080/", hub.address()))?;
                ensure!(page.trim() == expected, "{page}");
                Ok(())
            })
        };

        let first = start_web(&site.node, "10.47.250.10")?;
        start_proxy(&hub, &docker)?;
        wait_page("10.47.250.10")?;

        // The container returns with another address.
        site.node.weave(&["detach", &first.1.path().display().to_string()])?;
        drop(first);
        let _second = start_web(&site.node, "10.47.250.11")?;
        wait_page("10.47.250.11")?;

        // The hub reboots, which also empties its firewall.
        docker.stop_daemon("TERM")?;
        hub.stop_agent()?;
        hub.ns()?.nft("flush ruleset")?;
        hub.relaunch()?;
        hub.wait_ready()?;
        docker.start_daemon()?;
        wait_page("10.47.250.11")
    });
}
