//! The comparison for podman 5. Across nodes, only `web` runs on the second one.

use std::path::Path;

use anyhow::{Result, ensure};
use weave_netns::command::ChildGuard;
use weave_netns::containerd::image;
use weave_netns::lab::OUTSIDE;
use weave_netns::{Host, Podman, run_in_lab};

use super::{Layout, NOBODY, Scene, ask, same};
use crate::dns::{Client, wait_warning};

const TWO_SERVERS: &str =
    "the container mixed finds either the names of weave or those of the network plain-back";

/// Starts podman with its API, and creates the networks of weave.
fn start(host: &Host, image: &Path) -> Result<(Podman, ChildGuard)> {
    let podman = Podman::with_netavark(host, image)?;
    let api = podman.serve_api(&host.folder().join("podman.sock"))?;
    let run_dir = format!("--opt=runDir={}", host.run_dir().display());
    let data_dir = format!("--opt=dataDir={}", host.data_dir().display());
    for name in ["shop-front", "shop-back", "weave"] {
        podman.run(&["network", "create", "--driver=weave", &run_dir, &data_dir, name])?;
    }
    Ok((podman, api))
}

/// Starts the application, and asks all questions. `front` runs `web`.
fn compare(layout: Layout, project: &str, front: &Podman, back: &Podman) -> Result<()> {
    let serve = |podman: &Podman, name: &str, network: &str, options: &[&str]| {
        let entrypoint =
            format!(r#"--entrypoint=["nc","-ll","-p","80","-e","/bin/busybox","echo","{name}"]"#);
        let options = [&[entrypoint.as_str(), "--stop-signal=KILL", "--dns-search=."][..], options].concat();
        podman.container(&format!("{project}-{name}"), &format!("{project}-{network}"), &options)
    };
    let second = format!("--network={project}-back:alias=inner");
    let id = serve(back, "api", "front:alias=api,alias=auth.example.test", &[&second, "--hostname=host"])?;
    serve(front, "web", "front", &[&format!("--add-host=extra:{OUTSIDE}")])?;
    let api = format!("{project}-api");
    let format = format!(r#"{{{{(index .NetworkSettings.Networks "{project}-front").IPAddress}}}}"#);
    let address = back.run(&["inspect", "--format", &format, &api])?;
    back.run(&["restart", &api])?;
    let questions = [
        same(&api, "api"),
        same("api", "api"),
        same("auth.example.test", "api"),
        same("api.dns.podman", "api"),
        same("host", "api"),
        same(&id[..12], "api"),
        same("extra", "outside"),
        same("www.example.test", "outside"),
        same("unknown", NOBODY),
        same("inner", NOBODY),
        // podman's own bridge gives a restarted container another address.
        (&address, [NOBODY, "api"]),
    ];
    ask(layout, &questions, |words| front.exec(&format!("{project}-web"), words))
}

#[test]
#[ignore = "needs podman: make test-system"]
fn containers_of_podman_work_across_nodes_as_on_one_host() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab)?;
        let [admin, member] = &scene.hosts;
        let image = image(lab)?;
        let (back, _back_api) = start(admin, &image)?;
        let (front, _front_api) = start(member, &image)?;
        for name in ["plain-front", "plain-back"] {
            front.run(&["network", "create", "--dns", OUTSIDE, name])?;
        }
        compare(Layout::OneHost, "plain", &front, &front)?;
        compare(Layout::TwoNodes, "shop", &front, &back)?;

        front.container("mixed", "shop-front,plain-back", &[])?;
        wait_warning(member, TWO_SERVERS, true)?;
        front.remove("mixed")?;
        wait_warning(member, TWO_SERVERS, false)
    });
}

#[test]
#[ignore = "needs podman: make test-system"]
fn replica_of_podman_leaves_dns_at_its_stop_signal_only() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab)?;
        let [admin, member] = &scene.hosts;
        let (podman, _api) = start(admin, &image(lab)?)?;
        let replica = |name: &str| {
            // The first process of a container ignores this signal, because it has no handler.
            podman.container(name, "shop-back:alias=db", &["--stop-signal=USR1"])?;
            let format = r#"{{(index .NetworkSettings.Networks "shop-back").IPAddress}}"#;
            podman.run(&["inspect", "--format", format, name])
        };
        let addresses = [replica("reloaded")?, replica("stopped")?];
        let wait_for = |expected: &[String]| {
            let lookup = || Ok(member.try_weave(&["dns-lookup", "db"])?.stdout);
            let is_expected = |found: &String| {
                found.split_whitespace().count() == expected.len()
                    && found.split_whitespace().all(|address| expected.iter().any(|other| other == address))
            };
            weave_netns::wait::until("the name has these addresses", lookup, is_expected).map(drop)
        };
        wait_for(&addresses)?;
        podman.run(&["kill", "--signal=HUP", "reloaded"])?;
        std::thread::scope(|scope| {
            scope.spawn(|| podman.run(&["stop", "--time=3600", "stopped"]));
            let left = wait_for(&addresses[..1]);
            let state = podman.run(&["inspect", "--format={{.State.Status}}", "stopped"]);
            podman.run(&["kill", "stopped"])?;
            ensure!(state? == "stopping", "the container has ended early");
            left
        })
    });
}

#[test]
#[ignore = "needs podman: make test-system"]
fn name_follows_the_health_checks_of_podman() {
    run_in_lab(|lab| {
        let scene = Scene::new(lab)?;
        let [admin, member] = &scene.hosts;
        let (podman, api) = start(admin, &image(lab)?)?;
        let replica = |name: &str| {
            let options = ["--health-cmd=[ -e /quorum ]", "--health-interval=disable", "--health-retries=1"];
            podman.container(name, "weave:alias=db", &options)?;
            let format = r#"{{(index .NetworkSettings.Networks "weave").IPAddress}}"#;
            podman.run(&["inspect", "--format", format, name])
        };
        let asker = member.pod("asker")?;
        let client = Client::new(asker.ns(), member)?;
        let addresses = [replica("one")?, replica("two")?, replica("three")?];
        podman.exec("one", &["sh", "-c", ": > /quorum"])?;
        podman.run(&["healthcheck", "run", "one"])?;
        ensure!(podman.run(&["healthcheck", "run", "two"]).is_err(), "the check passes without a quorum");
        client.wait("db.weave.local", &addresses[..1])?;

        // Two are unhealthy now, and the third is starting.
        podman.exec("one", &["busybox", "rm", "/quorum"])?;
        ensure!(podman.run(&["healthcheck", "run", "one"]).is_err(), "the check passes without a quorum");
        client.wait("db.weave.local", &addresses)?;

        std::fs::remove_file(admin.folder().join("podman.sock"))?;
        wait_warning(admin, "DNS ignores the health checks of podman's containers", true)?;
        drop(api);
        Ok(())
    });
}
