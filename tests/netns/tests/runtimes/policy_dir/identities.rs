//! Each container is in the namespace that its runtime names, from its first packet on.

use std::fs;
use std::net::IpAddr;
use std::os::unix::net::UnixListener;

use anyhow::{Result, ensure};
use weave_netns::cni::{self, Call, NETWORK};
use weave_netns::containerd::IMAGE;
use weave_netns::lab::OUTSIDE;
use weave_netns::ns::Netns;
use weave_netns::probe::{PORT, Server, ping};
use weave_netns::program::Version;
use weave_netns::wait::deadline;
use weave_netns::{AgentOptions, Docker, Host, Podman, eventually, run_in_lab};

use super::{ensure_denied, options, wait_allowed, write_policy};
use crate::dns::wait_warning;
use crate::docker::one_echo;

const DOCKER_RUN: &str = "docker run --security-opt apparmor=unconfined --entrypoint /bin/busybox";

/// The containers of the namespace `closed` may connect to nothing.
const CLOSED: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: no-egress, namespace: closed}
spec: {podSelector: {}, policyTypes: [Egress]}
";

/// Waits until the status has a container with the identity `NAMESPACE WORKLOAD NAME`.
fn wait_identity(host: &Host, expected: &str) -> Result<()> {
    eventually("the container has its identity", || {
        let ipam = host.status(&["ipam"])?;
        let mut identities = ipam["allocations"].as_array().into_iter().flatten().map(|allocation| {
            ["namespace", "workload", "name"]
                .map(|it| allocation["identity"][it].as_str().unwrap_or_default())
        });
        ensure!(identities.any(|it| it.join(" ") == expected), "no {expected} in {}", ipam["allocations"]);
        Ok(())
    })
}

/// Starts containers that send one packet at once, and do not repeat it. `web` is in the project `blog` on the same node.
pub(super) fn check_first_packets(docker: &Docker, web: IpAddr) -> Result<()> {
    let line = |namespace: &str, command: &str| {
        format!(
            "{DOCKER_RUN} --rm --network blog_default --label works.weave.namespace={namespace} {IMAGE} {command}"
        )
    };
    docker.run(&line("blog", &format!("ping {} {web}", one_echo())))?;
    // This is the node's first container whose policies have domain names, so their chains are added while its question waits.
    let nslookup = format!("nslookup -type=a -retry=1 -timeout={}", deadline().as_secs());
    docker.run(&line("sandbox", &format!("{nslookup} 5.crates.io {OUTSIDE}")))?;
    let denied = docker.try_run(&line("sandbox", &format!("ping -c 1 -W 1 {OUTSIDE}")))?;
    ensure!(denied.stdout.contains("1 packets transmitted, 0 packets received"), "{denied:?}");
    docker.run(&line("blog", &format!("ping {} {OUTSIDE}", one_echo()))).map(drop)
}

/// Checks a container of an image that Compose has built for `shop`, and one that uses the network of that container.
pub(super) fn check_docker_without_compose(host: &Host, docker: &Docker) -> Result<()> {
    let project = host.folder().join("shop");
    fs::create_dir(&project)?;
    fs::write(project.join("Dockerfile"), format!("FROM {IMAGE}\n"))?;
    fs::write(project.join("compose.yaml"), "services: {built: {build: .}}\n")?;
    docker.run(&format!("docker compose --project-directory {} build --quiet", project.display()))?;
    docker.run(&format!("{DOCKER_RUN} --detach --network shop_default --name plain shop-built sleep 600"))?;
    wait_identity(host, "default plain plain")?;

    let joins = "--network container:plain --label works.weave.namespace=sandbox";
    docker.run(&format!("{DOCKER_RUN} --detach --name sidecar {joins} {IMAGE} sleep 600"))?;
    let warning =
        "sandbox do not apply to the container sidecar, because it uses the network of default/plain";
    wait_warning(host, warning, true)?;
    docker.run("docker rm --force sidecar")?;
    wait_warning(host, warning, false)?;
    wait_warning(host, "only built their images: plain (built for shop)", true)?;
    docker.run("docker rm --force plain").map(drop)
}

/// Checks that a pod gets the namespace of a member, whether that starts with the pod or later.
pub(super) fn check_pods_of_podman(host: &Host, podman: &Podman) -> Result<()> {
    write_policy(host, "closed.yaml", CLOSED)?;
    let join = |pod: &str, name: &str, namespace: &str| {
        let label = format!("--label=works.weave.namespace={namespace}");
        podman.run(&["run", "--detach", "--cap-add=NET_RAW", "--pod", pod, "--name", name, &label, IMAGE])
    };
    let gets_out = |name| podman.exec(name, &["/bin/ping", "-c1", "-W1", OUTSIDE]);
    podman.create_pod("running", NETWORK)?;
    podman.run(&["pod", "start", "running"])?;
    wait_identity(host, "default running running")?;
    join("running", "late", "open")?;

    podman.create_pod("new", NETWORK)?;
    join("new", "first", "closed")?;
    join("new", "second", "open")?;
    wait_identity(host, "closed new new")?;
    let confined = format!("{:?}", gets_out("first"));
    ensure!(confined.contains("1 packets transmitted, 0 packets received"), "{confined}");
    wait_identity(host, "open running running")?;
    eventually("the other pod gets out", || gets_out("late"))?;
    wait_warning(
        host,
        "open do not apply to the container second, because it uses the network of closed/new",
        true,
    )
}

/// Checks that the flow log of a node without policies names a job which is removed before podman's service answers.
pub(super) fn check_short_job_of_podman(host: &Host, podman: &Podman) -> Result<()> {
    let (slow, real) = (host.folder().join("slow.sock"), host.folder().join("podman.sock"));
    let listener = UnixListener::bind(&slow)?;
    host.stop_agent()?;
    host.launch(
        &AgentOptions::founder(1, &[])
            .flag(&format!("--podman-api={}", slow.display()))
            .flag("--no-policies"),
    )?;
    host.wait_ready()?;
    let job =
        "run --rm --name=job --label=works.weave.namespace=batch --cap-add=NET_RAW --entrypoint=/bin/ping";
    podman.run(&Vec::from_iter(job.split(' ').chain(["--network", NETWORK, IMAGE, "-c1", OUTSIDE])))?;
    // The requests that wait now fail, and further ones reach podman.
    fs::rename(real, slow)?;
    drop(listener);
    eventually("the job is logged in its namespace", || {
        let flows = host.weave(&["flows"])?;
        ensure!(flows.contains("batch/job"), "{flows}");
        Ok(())
    })
}

/// Attaches a network namespace with the arguments of Nomad 1.11, for a run of the periodic job `pay`.
fn attach_like_nomad(host: &Host) -> Result<Netns> {
    let (task, conf) = (host.bare_pod("task")?, cni::weave_conf("1.0.0", host));
    task.ip("link set lo down")?;
    let mut call = Call::new(host.shim_program(), "ADD", &task, &conf);
    call.container = "3e0f5669-8dc1-4c2e-9a55-0123456789ab";
    call.args = Some(format!(
        "IgnoreUnknown=true;NOMAD_JOB_ID=pay/periodic-1798761600;NOMAD_GROUP_NAME=Web_1;NOMAD_ALLOC_ID={};\
         NOMAD_REGION=global;NOMAD_NAMESPACE=Closed",
        call.container
    ));
    call.succeed(&*host.ns()?)?;
    Ok(task)
}

/// Attaches containers as podman does for two projects that both have `db`. The agent finds no socket of podman.
fn check_podman_without_socket(host: &Host) -> Result<()> {
    let conf = cni::weave_conf("1.0.0", host);
    let (one, two) = (host.bare_pod("one")?, host.bare_pod("two")?);
    let call = |verb| {
        for (ns, project) in [(&one, "a"), (&two, "b")] {
            let (id, args) = (project.repeat(64), Some(format!("DNS_NAMES={project}_db_1,db")));
            Call { container: &id, args, ..Call::new(host.shim_program(), verb, ns, &conf) }
                .succeed(&*host.ns()?)?;
        }
        anyhow::Ok(())
    };
    call("ADD")?;
    wait_warning(host, "another namespace for the name db, because podman does not report", true)?;
    call("DEL")
}

fn check_projects_with_one_namespace(host: &Host) -> Result<()> {
    let (left, right) = (host.bare_pod("left")?, host.bare_pod("right")?);
    host.weave(&["attach", "--label=com.docker.compose.project=my_blog", left.name()])?;
    host.weave(&["attach", "--label=com.docker.compose.project=my-blog", right.name()])?;
    let warning = "my-blog and my_blog of Compose are both the namespace my-blog";
    wait_warning(host, warning, true)?;
    host.weave(&["detach", right.name()])?;
    wait_warning(host, warning, false)?;
    host.weave(&["detach", left.name()]).map(drop)
}

#[test]
#[ignore = "needs the last release: make test-system"]
fn identities_need_no_policies_and_outlast_updates_and_restarts() {
    run_in_lab(|lab| {
        let host = lab.host("a")?;
        host.install(Version::Released, Version::Released)?;
        host.launch(&AgentOptions::founder(1, &[]))?;
        host.wait_ready()?;
        let (db, backup, plain) = (host.bare_pod("db")?, host.bare_pod("backup")?, host.bare_pod("plain")?);
        let attach =
            |ns: &Netns, app| host.weave(&["attach", "--label=works.weave.namespace=shop", app, ns.name()]);
        let server = (attach(&db, "--label=app=db")?.trim().parse::<IpAddr>()?, PORT).into();
        attach(&backup, "--label=app=backup")?;
        host.weave(&["attach", plain.name()])?;
        let unlisted = host.bare_pod("unlisted")?;
        host.weave(&["attach", unlisted.name()])?;
        host.stop_agent()?;
        // A data directory of 0.2.0 has the name of such a container only for DNS.
        let inode = std::os::unix::fs::MetadataExt::ino(&fs::metadata(unlisted.path())?);
        fs::remove_file(host.data_dir().join(format!("cni/records/{inode}:ethwe")))?;
        host.install(Version::Today, Version::Today)?;
        host.relaunch()?;
        host.wait_ready()?;
        wait_identity(&host, &format!("shop {0} {0}", db.name()))?;
        wait_identity(&host, &format!("default {0} {0}", plain.name()))?;
        wait_identity(&host, &format!("default {0} {0}", unlisted.name()))?;

        let _server = Server::start(&db, "db", PORT)?;
        wait_allowed(&backup, server)?;
        let task = attach_like_nomad(&host)?;
        ping(&task, IpAddr::from([127, 0, 0, 1]))?;
        wait_allowed(&task, server)?;
        eventually("DNS and the flow log know the job", || {
            ensure!(!host.weave(&["dns-lookup", "pay-web-1"])?.trim().is_empty(), "the job has no name");
            let flows = host.weave(&["flows", "--namespace=shop"])?;
            ensure!(flows.contains("closed/pay-web-1 ") && flows.contains(backup.name()), "{flows}");
            Ok(())
        })?;
        check_podman_without_socket(&host)?;
        check_projects_with_one_namespace(&host)?;

        host.stop_agent()?;
        write_policy(&host, "closed.yaml", CLOSED)?;
        fs::write(host.folder().join("resolv.conf"), "")?;
        host.launch(&options(&host, 1, &[]))?;
        host.wait_ready()?;
        wait_identity(&host, "closed pay-web-1 pay-web-1-3e0f5669")?;
        eventually("the job is confined", || ensure_denied(&task, server))?;
        let suggested = host.weave(&["policy", "suggest", "shop"])?;
        wait_allowed(&plain, server)?;
        write_policy(&host, "shop.yaml", &suggested)?;
        eventually("the suggested policies apply", || ensure_denied(&plain, server))?;
        wait_allowed(&backup, server)
    });
}
