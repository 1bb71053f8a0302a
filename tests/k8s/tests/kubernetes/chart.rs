//! The Helm chart, and the plain manifest that is made from it.

use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::json;
use weave_k8s::ControlPlane;
use weave_k8s::cluster::manifest;
use weave_k8s::programs::{in_repository, program};
use weave_k8s::wait::eventually;
use weave_netns::{command, run_in_lab};

fn output(command: &mut Command) -> Result<String> {
    let done = command.output().with_context(|| format!("starting {command:?}"))?;
    ensure!(done.status.success(), "{command:?}: {}", String::from_utf8_lossy(&done.stderr));
    Ok(String::from_utf8(done.stdout)?)
}

fn render(settings: &str) -> Result<String> {
    output(
        Command::new(program("helm")?)
            .arg("template")
            .arg(in_repository("deploy/chart"))
            .args(["--set", settings]),
    )
}

fn check_rendered(settings: &str, text: &str) -> Result<()> {
    let rendered = render(settings)?;
    ensure!(rendered.contains(text), "{settings} does not give {text}: {rendered}");
    Ok(())
}

fn check_refused(result: Result<String>, reason: &str) -> Result<()> {
    let refusal = result.err().with_context(|| format!("no refusal with {reason:?}"))?;
    ensure!(format!("{refusal:#}").contains(reason), "{refusal:#}");
    Ok(())
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn chart_renders_the_plain_manifest_and_every_setting() -> Result<()> {
    let helm = program("helm")?;
    let rendered = output(Command::new(in_repository("deploy/chart/manifest.sh")).arg(&helm))?;
    let committed = std::fs::read_to_string(in_repository("deploy/weave-daemonset.yaml"))?;
    ensure!(rendered == committed, "deploy/weave-daemonset.yaml is out of date: run `make manifest`");
    ensure!(rendered.matches("FallbackToLogsOnError").count() == 2, "a container hides why it has failed");

    let settings = [
        ("ipallocRange=10.64.0.0/14", "value: \"10.64.0.0/14\""),
        ("ipv6Prefix=fd00:6::/64", "- name: WEAVE_IPV6_PREFIX\n              value: \"fd00:6::/64\""),
        ("image.repository=example.org/net", "image: example.org/net:0.8.0"),
        ("multicast=true", "\n            - name: WEAVE_MULTICAST"),
        ("tcpPort=443", "BPF, NET_BIND_SERVICE]"),
        ("flowLog=false", "\n            - name: WEAVE_FLOW_LOG"),
        ("noMasquerade={10.0.0.0/8,192.168.0.0/16}", "value: \"10.0.0.0/8,192.168.0.0/16\""),
        ("gateways.nodes={edge-1,edge-2}", "WEAVE_GATEWAY_NODES\n              value: \"edge-1,edge-2\""),
        ("gateways.clients={192.0.2.0/28}", "WEAVE_GATEWAY_CLIENTS\n              value: \"192.0.2.0/28\""),
        ("image.pullPolicy=Always", "imagePullPolicy: Always"),
        ("image.pullSecrets[0].name=key", "imagePullSecrets:\n        - name: key"),
        ("encryption.passwordSecret=pass", "name: pass\n                  key: weave-passwd"),
        ("apiServer.host=192.0.2.7", "value: \"192.0.2.7\"\n            - name: KUBERNETES_SERVICE_PORT"),
        ("env.WEAVE_MTU=1400", "- name: WEAVE_MTU\n              value: \"1400\""),
        ("cni.binDir=/usr/lib/cni", "path: /usr/lib/cni"),
        ("cni.confDir=/etc/other", "path: /etc/other"),
        ("seLinuxOptions.type=other_t", "seLinuxOptions:\n          type: other_t"),
        ("tolerations[0].key=gpu", "tolerations:\n        - key: gpu"),
        ("affinity.nodeAffinity.preferredDuringSchedulingIgnoredDuringExecution[0].weight=7", "- weight: 7"),
        ("maxUnavailable=3", "  maxUnavailable: 0\n      maxSurge: 3"),
        ("resources.requests.cpu=70m", "cpu: 70m"),
    ];
    let mut template = Command::new(&helm);
    template.arg("template").arg(in_repository("deploy/chart")).args(["--kube-version", "1.29.0"]);
    for (setting, _) in settings {
        template.args(["--set", setting]);
    }
    let rendered = output(&mut template)?;
    for (setting, text) in settings {
        ensure!(rendered.contains(text), "{setting} has no effect: {rendered}");
    }
    ensure!(!rendered.contains("ValidatingAdmissionPolicy"), "Kubernetes 1.29 has no such objects");
    let unknown = output(
        Command::new(&helm)
            .arg("template")
            .arg(in_repository("deploy/chart"))
            .args(["--set", "ipallocrange=x"]),
    );
    let refusal = unknown.err().map(|error| error.to_string()).unwrap_or_default();
    ensure!(refusal.contains("ipallocrange"), "an unknown setting is not refused: {refusal:?}");
    check_rendered(
        "routes[0].to=default,routes[0].via={a}",
        "routes.yaml: |\n    - to: default\n      via:",
    )?;
    check_refused(render("routes[0].to=default,routes[0].via={a},routes[0].form={shop}"), "form")?;
    check_refused(render("routes[0].to=default"), "via")?;
    check_rendered("handover=false,maxUnavailable=3", "  maxUnavailable: 3")
}

/// Helm 4 refuses a variable that appears twice.
#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn variable_in_env_replaces_that_of_a_value() -> Result<()> {
    let values = "ipallocRange=10.64.0.0/14,ipv6Prefix=auto,multicast=true,flowLog=false,tcpPort=443,secondNames=true,\
                  migrateFrom=flannel,noMasquerade={10.1.0.0/16},gateways.nodes={a},gateways.clients={10.2.0.0/16},\
                  apiServer.host=api,encryption.enabled=true,encryption.passwordSecret=pass";
    let variables = |settings: &str| -> Result<Vec<String>> {
        let rendered = render(settings)?;
        let (_, agent) = rendered.split_once("  env:\n").context("no variables")?;
        let (list, _) = agent.split_once("  resources:").context("no resources")?;
        let mut names = Vec::from_iter(list.lines().filter_map(|line| line.trim().strip_prefix("- name: ")));
        names.sort_unstable();
        Ok(names.into_iter().map(str::to_owned).collect())
    };
    let names = variables(values)?;
    let again = String::from_iter(names.iter().map(|name| format!(",env.{name}=1")));
    let with_env = variables(&format!("{values}{again}"))?;
    ensure!(names.len() > 15 && with_env == names, "{names:?} became {with_env:?}");
    Ok(())
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn encryption_raises_the_request_unless_the_operator_has_chosen_one() -> Result<()> {
    for (settings, first_request) in [
        ("env.WEAVE_ENCRYPT=false", "cpu: 50m"),
        ("encryption.enabled=true", "cpu: 300m"),
        ("encryption.passwordSecret=pass", "cpu: 300m"),
        ("env.WEAVE_ENCRYPT=yes", "cpu: 300m"),
        ("encryption.enabled=true,env.WEAVE_ENCRYPT=true", "cpu: 300m"),
        ("encryption.enabled=true,resources.requests.cpu=50m", "cpu: 50m"),
        ("encryption.enabled=true,resources.requests.cpu=null", "memory: 48Mi"),
        ("encryption.enabled=true,resources.limits.cpu=100m", "cpu: 100m"),
        ("encryption.enabled=true,resources.limits.cpu=0.2", "cpu: 200m"),
        ("encryption.enabled=true,resources.limits.cpu=2", "cpu: 300m"),
    ] {
        let rendered = render(settings)?;
        let (_, requests) = rendered.rsplit_once("requests:").context("no requests")?;
        ensure!(requests.trim_start().starts_with(first_request), "{settings}: {requests}");
        ensure!(rendered.matches("  - name: WEAVE_ENCRYPT").count() <= 1, "{settings}: {rendered}");
    }
    let refusal = render("encryption.enabled=true,env.WEAVE_ENCRYPT=false")
        .err()
        .context("a contradiction is accepted")?;
    ensure!(refusal.to_string().contains("remove one of them"), "{refusal}");
    Ok(())
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn chart_accepts_large_numbers_a_parent_chart_and_another_namespace() -> Result<()> {
    let mut install = command::words(program("helm")?, ["install", "weave-net", "--dry-run=client"]);
    install.arg(in_repository("deploy/chart")).args(["--namespace", "network", "--values", "-"]);
    let shown = command::succeed(install, "{enabled: true, env: {WEAVE_RECLAIM_AFTER: 2592000}}")?;
    for text in ["value: \"2592000\"", "objects of weave are in the namespace kube-system"] {
        ensure!(shown.contains(text), "{text} is missing: {shown}");
    }
    Ok(())
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn chart_keeps_the_cluster_secret_on_upgrade_and_leaves_nothing() {
    run_in_lab(|lab| {
        let plane = ControlPlane::start(lab, &[])?;
        let (helm, kubectl) = (plane.helm()?, plane.kubectl()?);
        let chart = in_repository("deploy/chart").canonicalize()?;
        let chart = chart.to_str().context("the path is not text")?;
        let release = ["weave-net", chart, "--namespace", "kube-system"];
        helm.run(&[&["install"], &release[..]].concat())?;
        kubectl.run(&[
            "-n",
            "kube-system",
            "patch",
            "secret",
            "weave-net-secret",
            "-p",
            r#"{"stringData":{"secrets":"s"}}"#,
        ])?;
        helm.run(&[&["upgrade"], &release[..], &["--set", "image.pullPolicy=Always"]].concat())?;
        let secret = kubectl.get(&["-n", "kube-system", "secret", "weave-net-secret"])?;
        ensure!(secret["data"]["secrets"] == "cw==", "the upgrade changed the secret: {secret}");
        let containers = "{.spec.template.spec.containers[*].imagePullPolicy}";
        let path = format!("-o=jsonpath={containers}");
        let policy = kubectl.run(&["-n", "kube-system", "get", "daemonset", "weave-net", &path])?;
        ensure!(policy == "Always", "the upgrade did not change the DaemonSet: {policy}");
        check_dropped_protections(&plane, &release)?;
        check_metrics_after_set_env(&plane, &release)?;
        helm.run(&["uninstall", "weave-net", "--namespace", "kube-system"])?;
        let kinds = "serviceaccounts,secrets,configmaps,clusterroles,clusterrolebindings,roles,rolebindings,daemonsets";
        let left = kubectl.run(&["get", kinds, "--all-namespaces", "-l", "name=weave-net", "-o", "name"])?;
        ensure!(left.is_empty(), "helm uninstall left {left}");
        Ok(())
    });
}

/// Checks that an upgrade that would drop a protection changes nothing, and that both ways out of the refusal work.
fn check_dropped_protections(plane: &ControlPlane, release: &[&str]) -> Result<()> {
    let (helm, kubectl) = (plane.helm()?, plane.kubectl()?);
    let upgrade = |options: &[&str]| helm.run(&[&["upgrade"], release, options].concat());
    let objects = || kubectl.run(&["-n", "kube-system", "get", "daemonsets,configmaps", "-o", "yaml"]);
    for (setting, trace) in [
        ("encryption.enabled=true", "name: WEAVE_ENCRYPT\n            value: \"true\""),
        ("encryption.passwordSecret=pass", "name: WEAVE_PASSWORD"),
        ("env.EXTRA_ARGS=--encrypt", "value: --encrypt"),
        ("routes[0].to=default,routes[0].via={edge}", "sync-options: Prune=false"),
    ] {
        upgrade(&["--set", setting])?;
        let refusal = format!("{:#}", upgrade(&["--set=image.tag=new"]).err().context(setting)?);
        let ways_out = Vec::from_iter(refusal.split('`').filter(|part| part.starts_with("--")));
        let [.., keep, end] = ways_out[..] else { bail!("{refusal}") };

        upgrade(&["--set=image.tag=new", keep])?;
        let kept = objects()?;
        ensure!(kept.contains(trace) && kept.contains("weave-net:new"), "{setting}: {kept}");
        upgrade(&Vec::from_iter(end.split(' ')))?;
        ensure!(!objects()?.contains(trace), "{end} does not end {setting}");
        upgrade(&["--set=image.tag=other"])?;
    }
    Ok(())
}

/// Helm 4 refuses to change a field that another tool has set.
fn check_metrics_after_set_env(plane: &ControlPlane, release: &[&str]) -> Result<()> {
    let set = "-n kube-system set env daemonset/weave-net -c weave WEAVE_METRICS_ADDR=0.0.0.0:6782";
    plane.kubectl()?.run(&Vec::from_iter(set.split(' ')))?;
    plane.helm()?.run(&[&["upgrade"], release, &["--set=metrics.enabled=true"]].concat()).map(drop)
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn chart_renders_the_usual_values_of_a_pod() -> Result<()> {
    check_rendered("podLabels.team=net", "name: weave-net\n        team: net")?;
    check_rendered("podAnnotations.team=net", "      annotations:\n        team: net")?;
    check_rendered("nodeSelector.pool=a", "kubernetes.io/os: linux\n        pool: a")?;
    check_rendered("priorityClassName=high", "priorityClassName: high")?;
    check_rendered("updateStrategy.type=OnDelete", "type: OnDelete\n  template:")?;
    check_rendered("updateStrategy.rollingUpdate.maxUnavailable=4", "maxSurge: 4")?;
    check_rendered("extraVolumes[0].name=ca", "FileOrCreate\n        - name: ca")?;
    check_rendered("extraVolumeMounts[0].name=ca,extraVolumeMounts[0].mountPath=/ca", "ca\n      volumes:")?;
    check_refused(render("podLabels.name=other"), "remove podLabels.name")?;
    let digest = format!("sha256:{}", "a".repeat(64));
    let pinned = render(&format!("image.tag=new,image.digest={digest}"))?;
    ensure!(pinned.matches(&format!("image: weave-net:new@{digest}\n")).count() == 2, "{pinned}");
    let both = format!("image.tag=new@sha256:{},image.digest={digest}", "b".repeat(64));
    check_rendered(&both, &format!("image: weave-net:new@{digest}\n"))
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn kustomized_agents_create_events_only_in_the_default_namespace() {
    run_in_lab(|lab| {
        let plane = ControlPlane::start(lab, &[])?;
        let kubectl = plane.kubectl()?;
        let folder = plane.host().folder();
        std::fs::write(folder.join("weave.yaml"), manifest()?)?;
        kubectl.run(&["create", "namespace", "network"])?;
        for namespace in ["kube-system", "network"] {
            let kustomization = format!("resources: [weave.yaml]\nnamespace: {namespace}\n");
            std::fs::write(folder.join("kustomization.yaml"), kustomization)?;
            kubectl.run(&["apply", "--kustomize", &folder.display().to_string()])?;
            let account = format!("--as=system:serviceaccount:{namespace}:weave-net");
            let create_event = |place: &str| {
                let event = json!({
                    "apiVersion": "v1", "kind": "Event",
                    "metadata": {"generateName": "node1.", "namespace": place},
                    "involvedObject": {"kind": "Node", "name": "node1", "namespace": place},
                });
                kubectl.netns().succeed(kubectl.command(&["create", &account, "-f", "-"]), &event.to_string())
            };
            eventually("the policy takes effect", || {
                check_refused(create_event(namespace), "only in the namespace default")
            })?;
            create_event("default")?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn upgrade_that_changes_a_range_in_use_is_refused() {
    const REFUSAL: &str = "from 10.42.0.0/16 to 10.32.0.0/12";
    run_in_lab(|lab| {
        let plane = ControlPlane::start(lab, &[])?;
        let helm = plane.helm()?;
        let kubectl = plane.kubectl()?;
        let chart = in_repository("deploy/chart").display().to_string();
        let upgrade =
            |settings: &str| helm.run(&["upgrade", "--install", "weave-net", &chart, "--set", settings]);
        upgrade("ipallocRange=10.96.0.0/12")?;
        upgrade("ipallocRange=10.42.0.0/16").context("an unused range cannot be corrected")?;

        let split = json!({"range": "10.42.0.0/16", "founders": ["02:00:00:00:00:01"], "nonce": 1});
        let filled = json!({"data": {"universe": split.to_string()}, "immutable": true}).to_string();
        kubectl.run(&["-n", "kube-system", "patch", "configmap/weave-net-universe", "-p", &filled])?;
        check_refused(upgrade("ipallocRange=10.32.0.0/12"), REFUSAL)?;
        upgrade("multicast=true")?;
        let agents = kubectl.get(&["-n", "kube-system", "daemonset/weave-net"])?["spec"].to_string();
        ensure!(!agents.contains("IPALLOC_RANGE"), "{agents}");
        check_refused(upgrade("ipallocRange=10.42.0.0/16,env.IPALLOC_RANGE=10.32.0.0/12"), REFUSAL)?;
        upgrade("env.EXTRA_ARGS=--ipalloc-range 10.42.0.0/16")?;

        kubectl.run(&["-n", "kube-system", "delete", "configmap/weave-net-universe"])?;
        let working = r#"--patch={"status": {"updatedNumberScheduled": 2}}"#;
        kubectl.run(&[
            "-n",
            "kube-system",
            "patch",
            "daemonset/weave-net",
            "--subresource=status",
            working,
        ])?;
        check_refused(upgrade("ipallocRange=10.32.0.0/12"), REFUSAL)?;
        upgrade("ipallocRange=10.42.0.0/16")?;

        // The agents have found the range themselves, so only the ConfigMap could name it.
        upgrade("multicast=true")?;
        kubectl.run(&["-n", "kube-system", "delete", "configmap/weave-net-universe"])?;
        let ready = r#"--patch={"status": {"numberReady": 2}}"#;
        kubectl.run(&["-n", "kube-system", "patch", "daemonset/weave-net", "--subresource=status", ready])?;
        check_refused(upgrade("ipallocRange=10.32.0.0/12"), "cannot check the pod CIDR")?;
        upgrade("multicast=true")?;

        // The refusal's advice also works for a release whose own values have the range.
        const ADVICE: &str = "-n kube-system create configmap weave-net-universe";
        upgrade("ipallocRange=10.42.0.0/16")?;
        kubectl.run(&["-n", "kube-system", "delete", "configmap/weave-net-universe"])?;
        let degraded = r#"--patch={"status": {"numberReady": 2, "numberUnavailable": 1}}"#;
        kubectl.run(&[
            "-n",
            "kube-system",
            "patch",
            "daemonset/weave-net",
            "--subresource=status",
            degraded,
        ])?;
        check_refused(upgrade("ipallocRange=10.42.0.0/16"), ADVICE)?;
        kubectl.run(&Vec::from_iter(ADVICE.split(' ')))?;
        upgrade("ipallocRange=10.42.0.0/16").map(drop)
    });
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn service_monitor_follows_the_names_and_ports_of_the_agents() -> Result<()> {
    for (settings, name, address, port) in [
        ("secondNames=false", "weave-net", ":6782", 6782),
        ("migrateFrom=weave-net,ipallocRange=10.48.0.0/12", "weave-net2", ":6788", 6788),
        ("secondNames=true,env.WEAVE_METRICS_ADDR=0.0.0.0:6782", "weave-net2", "0.0.0.0:6782", 6788),
        ("env.WEAVE_METRICS_ADDR=:9000", "weave-net", ":9000", 9000),
    ] {
        let rendered = render(&format!("metrics.enabled=true,serviceMonitor.enabled=true,{settings}"))?;
        for text in [
            "WEAVE_METRICS_ADDR",
            &format!("value: \"{address}\""),
            &format!("selector:\n    name: {name}\n"),
            &format!("name: metrics\n      port: {port}\n"),
            &format!("matchLabels:\n      name: {name}\n      app.kubernetes.io/component: metrics"),
            "targetLabel: job, replacement: weave}",
        ] {
            ensure!(rendered.matches(text).count() == 1, "{settings} must give {text} once: {rendered}");
        }
        ensure!(!rendered.contains("containerPort"), "a declared port keeps a second pod off the Node");
    }
    check_refused(render("serviceMonitor.enabled=true"), "set metrics.enabled=true")?;
    check_refused(render("metrics.enabled=true,env.WEAVE_METRICS_ADDR=127.0.0.1:6782"), "closes them")
}

#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn chart_contains_the_alerts_and_the_dashboard_unchanged() -> Result<()> {
    for (value, file, line_break) in [
        ("prometheusRule", "deploy/prometheus-alerts.yaml", "\n  "),
        ("dashboard", "deploy/grafana-dashboard.json", "\n    "),
    ] {
        let text = std::fs::read_to_string(in_repository(file))?;
        check_rendered(&format!("{value}.enabled=true"), &text.trim().replace('\n', line_break))?;
        let placed = format!("{value}.enabled=true,{value}.namespace=watch,{value}.labels.app=stack");
        check_rendered(&placed, "namespace: \"watch\"\n  labels:\n    app: stack")?;
    }
    Ok(())
}

/// `helm upgrade --reuse-values` renders the chart with the values of an older one.
#[test]
#[ignore = "needs Kubernetes: make k8s-test"]
fn values_that_older_charts_lack_may_be_missing() -> Result<()> {
    let missing = "image.digest=null,nodeSelector=null,priorityClassName=null,podLabels=null,podAnnotations=null,\
                   extraVolumes=null,extraVolumeMounts=null,gateways=null,updateStrategy=null,\
                   metrics=null,serviceMonitor=null,prometheusRule=null,dashboard=null";
    check_rendered(missing, &render("metrics.enabled=false")?)
}
