//! `make push` and the script that publishes a release, with a registry in the lab.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use weave_k8s::http_client::HTTP_PORT;
use weave_k8s::programs::{in_repository, program};
use weave_k8s::{Cluster, ControlPlane};
use weave_netns::command::Finished;
use weave_netns::userland::Userland;
use weave_netns::{Lab, command, run_in_lab};

/// Returns the command `make push`. It uses the image that exists.
fn make_push(operator: &Userland, registry: &str, manifest: &Path) -> Result<Command> {
    let mut make = operator.command("make")?;
    make.arg("-C").arg(in_repository(".")).args(["--assume-old=image", "--assume-old=prerequisites", "push"]);
    make.args([format!("REGISTRY={registry}"), format!("PUSHED_MANIFEST={}", manifest.display())]);
    Ok(make)
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test STAGE=long"]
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
#[ignore = "needs Kubernetes: make k8s-test"]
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
            ("localhost:99999", "port above 65535"),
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

/// Writes the files of a release that `publish.sh` reads. The image holds only `true`.
const WRITE_RELEASE: &str = r#"install -D /usr/bin/true root/true
mkdir dist
cd dist
"$DEPLOY/image/archive.sh" "weave-net-$VERSION-image.tar" "weave-net:$VERSION" ../root -- /true
helm package "$DEPLOY/chart"
mv "weave-net-$VERSION.tgz" "weave-net-$VERSION-chart.tgz"
cp "$DEPLOY/weave-daemonset.yaml" .
sha256sum weave* > SHA256SUMS"#;

const PUBLISH: &str = r#""$DEPLOY/release/publish.sh" "$REGISTRY" dist"#;
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// A machine with a release in `dist`, and a registry that it trusts.
struct Publisher {
    userland: Userland,
    plane: ControlPlane,
    registry: String,
    home: PathBuf,
}

impl Publisher {
    fn start(lab: &Lab) -> Result<Self> {
        let plane = ControlPlane::start(lab, &[])?;
        let registry = format!("{}/owner/weave", plane.start_registry()?);
        let userland = Userland::start(&*lab.host("publisher")?)?;
        let home = lab.scratch().join("publisher-home");
        fs::create_dir(&home)?;
        std::os::unix::fs::symlink(program("helm")?, home.join("helm"))?;
        let publisher = Self { userland, plane, registry, home };
        publisher.run(WRITE_RELEASE)?;
        Ok(publisher)
    }

    fn try_run(&self, script: &str) -> Result<Finished> {
        let mut shell = self.userland.command("bash")?;
        shell.args(["-euo", "pipefail", "-c", &format!("cd; PATH=$HOME:$PATH; {script}")]);
        shell.env("HOME", &self.home).env("SSL_CERT_FILE", self.plane.ca_certificate());
        shell.env("DEPLOY", in_repository("deploy")).env("REGISTRY", &self.registry).env("VERSION", VERSION);
        command::finish(shell, "")
    }

    fn run(&self, script: &str) -> Result<String> {
        let done = self.try_run(script)?;
        ensure!(done.success(), "{script}: {done:?}");
        Ok(done.stdout)
    }
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test STAGE=long"]
fn long_published_chart_and_manifest_name_the_image_by_digest() {
    run_in_lab(|lab| {
        let publisher = Publisher::start(lab)?;
        check_failed_publications(&publisher)?;
        let built_sums = publisher.run("cat dist/SHA256SUMS")?;
        // A maintainer may run the workflow's job again.
        publisher.run(PUBLISH)?;
        let output = publisher.run(PUBLISH)?;
        let added_sum =
            publisher.run("cd dist; sha256sum --quiet -c SHA256SUMS; sha256sum weave-net.yaml")?;
        let sums = publisher.run("cat dist/SHA256SUMS")?;
        ensure!(sums == built_sums + &added_sum, "{sums}");

        let digest = |image| publisher.run(&format!("skopeo inspect --raw {image} | sha256sum | cut -c-64"));
        let built = digest("oci-archive:dist/weave-net-$VERSION-image.tar")?;
        let pushed = digest("docker://$REGISTRY/weave-net:$VERSION")?;
        ensure!(pushed == built, "the registry has {pushed}, and the release has {built}");
        let line = format!("image: {}/weave-net:{VERSION}@sha256:{built}", publisher.registry);
        let (_, arguments) = output.split_once("helm install").context("no command for Helm")?;
        let rendered = publisher.run(&format!("helm template {arguments}"))?;
        let manifest = publisher.run("cat dist/weave-net.yaml")?;
        for objects in [&rendered, &manifest] {
            ensure!(objects.matches(&line).count() == 2, "expected {line} twice: {objects}");
        }
        publisher.plane.kubectl()?.apply(&manifest)?;
        Ok(())
    });
}

/// Checks that each failure names its cause, and leaves a copy of the release unchanged.
fn check_failed_publications(publisher: &Publisher) -> Result<()> {
    let refuse_chart = r#"helm() { [ "$1" != push ] && command helm "$@"; }; export -f helm"#;
    for (fault, cause) in [
        ("REGISTRY=$REGISTRY/Upper", "is not HOST[:PORT][/PATH]"),
        ("rm dist/*.tgz", "chart.tgz is missing"),
        ("truncate -s 1 dist/*.tar", "do not match SHA256SUMS"),
        ("(cd dist; truncate -s 1 *.yaml; sha256sum weave* > SHA256SUMS)", "check out the release's tag"),
        ("unset SSL_CERT_FILE", "cannot push to"),
        (refuse_chart, "cannot push the chart"),
    ] {
        publisher.run("mkdir copy; cp -r dist copy/")?;
        let done = publisher.try_run(&format!("cd copy; {fault}; cp -r dist before; {PUBLISH}"))?;
        ensure!(!done.success() && done.stderr.contains(cause), "{fault}: {done:?}");
        publisher.run("diff -r copy/before copy/dist; rm -r copy")?;
    }
    Ok(())
}
