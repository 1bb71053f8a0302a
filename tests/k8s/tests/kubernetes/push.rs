//! `make push`, with a registry in the lab.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use weave_k8s::Cluster;
use weave_k8s::http_client::HTTP_PORT;
use weave_k8s::programs::in_repository;
use weave_netns::userland::Userland;
use weave_netns::{command, run_in_lab};

/// Returns the command `make push`. It uses the image that exists.
fn make_push(operator: &Userland, registry: &str, manifest: &Path) -> Result<Command> {
    let mut make = operator.command("make")?;
    make.arg("-C").arg(in_repository(".")).args(["--assume-old=image", "push"]);
    make.args([format!("REGISTRY={registry}"), format!("PUSHED_MANIFEST={}", manifest.display())]);
    Ok(make)
}

#[test]
fn long_nodes_pull_the_pushed_image_by_digest_and_become_ready() {
    run_in_lab(|lab| {
        let cluster = Cluster::with_images(lab, &["node1", "node2"], Vec::new())?;
        let registry = format!("{}/team/net", cluster.plane().start_registry()?);
        let authority = cluster.plane().ca_certificate().display().to_string();
        for node in cluster.nodes() {
            node.run("install", &["-D", &authority, "/etc/ssl/certs/lab.pem"])?;
            let images = node.run("ctr", &["-n", "k8s.io", "images", "list", "--quiet"])?;
            ensure!(!images.contains("weave-net"), "{} has the image: {images}", node.name());
        }
        let (operator, file) = (Userland::start(&*lab.host("operator")?)?, lab.scratch().join("pushed.yaml"));
        let untrusted = command::finish(make_push(&operator, &registry, &file)?, "")?;
        ensure!(untrusted.stderr.contains("x509") && !file.exists(), "an unknown certificate: {untrusted:?}");
        let mut push = make_push(&operator, &registry, &file)?;
        push.env("SSL_CERT_FILE", &authority);
        fs::write(&file, "edited")?;
        let output = command::succeed(push, "")?;
        ensure!(
            fs::read_to_string(file.with_extension("yaml.old"))? == "edited",
            "the edited manifest is lost"
        );
        let image =
            output.lines().find_map(|line| line.strip_prefix("Pushed ")).context("no image is named")?;
        let (_, digest) = image.split_once('@').context("the image has no digest")?;
        check_printed_helm_command(&cluster, &output, image)?;

        cluster.kubectl().apply(&fs::read_to_string(&file)?)?;
        cluster.wait_ready()?;
        let pulled = format!("{registry}/weave-net@{digest}");
        for agent in cluster.agents()? {
            for (spec, status) in
                [("containers", "containerStatuses"), ("initContainers", "initContainerStatuses")]
            {
                ensure!(agent["spec"][spec][0]["image"] == image, "{}", agent["spec"][spec]);
                ensure!(agent["status"][status][0]["imageID"] == pulled, "{}", agent["status"][status]);
            }
        }
        let (_, two) = (cluster.create_pod("one", "node1")?, cluster.create_pod("two", "node2")?);
        ensure!(cluster.responding_pod("one", &two, HTTP_PORT)? == "two", "another pod responds");

        cluster.kubectl().run(&["delete", "pods", "--all", "--wait"])?;
        cluster.uninstall()?;
        let output = cluster.node("node1")?.reset(&pulled)?;
        ensure!(output.contains("removed bridge weave"), "{output}");
        Ok(())
    });
}

/// Checks that the chart names the same image, with the settings that `make push` has printed.
fn check_printed_helm_command(cluster: &Cluster, output: &str, image: &str) -> Result<()> {
    let settings = output.lines().find_map(|line| line.split_once(" --set ")).context("no settings")?.1;
    let chart = in_repository("deploy/chart").display().to_string();
    let rendered = cluster.plane().helm()?.run(&["template", &chart, "--set", settings])?;
    let is_update =
        |line: &str| line.contains("upgrade --reset-then-reuse-values") && line.ends_with(settings);
    ensure!(output.lines().any(is_update), "no update that keeps the values: {output}");
    ensure!(rendered.matches(&format!("image: {image}\n")).count() == 2, "{rendered}");
    Ok(())
}

#[test]
fn failed_push_names_the_cause_and_keeps_the_manifest() {
    run_in_lab(|lab| {
        let host = lab.host("operator")?;
        let (operator, folder) = (Userland::start(&host)?, lab.scratch().join("pushed"));
        let file = folder.join("manifest.yaml");
        fs::create_dir(&folder)?;
        fs::write(&file, "earlier")?;
        let closed = format!("{}:5000", host.address());
        let invalid = "is not HOST[:PORT][/PATH]";
        for (registry, cause) in [
            ("", "REGISTRY is not set"),
            ("team/net", invalid),
            (&format!("https://{closed}"), invalid),
            (&format!("{closed}/Team"), invalid),
            (&format!("{closed}/team:1"), invalid),
            (&format!("{closed}/my team"), invalid),
            (&closed, "cannot push to"),
            (&format!("{closed}/team/"), "connection refused"),
        ] {
            let done = command::finish(make_push(&operator, registry, &file)?, "")?;
            ensure!(!done.success() && done.stderr.contains(cause), "REGISTRY={registry}: {done:?}");
            ensure!(fs::read_to_string(&file)? == "earlier", "REGISTRY={registry} changes the manifest");
            ensure!(fs::read_dir(&folder)?.count() == 1, "REGISTRY={registry} leaves files");
        }
        let mut script = command::words("/bin/bash", [in_repository("deploy/push.sh")]);
        script.arg(&closed).env("PATH", &folder);
        let done = host.ns()?.finish(script, "")?;
        ensure!(!done.success() && done.stderr.contains("skopeo is missing"), "{done:?}");
        Ok(())
    });
}
