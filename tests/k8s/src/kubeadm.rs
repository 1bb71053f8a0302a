//! A cluster that the real kubeadm makes: the control plane is a Node with static pods, and kube-proxy is a DaemonSet.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Result;
use weave_netns::userland::Userland;
use weave_netns::{Host, Lab, command};

use crate::daemon::Daemon;
use crate::kubectl::Kubectl;
use crate::programs::{PROGRAMS, in_repository, program};
use crate::{image, node};

/// Restarts the kubelet $1 until kubeadm has written its files, as systemd would. $2 is the node's control group.
const KUBELET_UNIT: &str = r#"while sleep 1; do
    [ -e /var/lib/kubelet/config.yaml ] && . /var/lib/kubelet/kubeadm-flags.env || continue
    "$1" $KUBELET_KUBEADM_ARGS --cgroup-root "$2" --config /var/lib/kubelet/config.yaml \
        --kubeconfig /etc/kubernetes/kubelet.conf --bootstrap-kubeconfig /etc/kubernetes/bootstrap-kubelet.conf
done"#;

/// A node. It loses power when it is dropped.
#[derive(Debug)]
pub struct Machine {
    kubelet: Daemon,
    containerd: Daemon,
    pub userland: Userland,
    pub host: Arc<Host>,
}

impl Machine {
    /// Starts a node, and runs kubeadm there. Without `control`, the node becomes the control plane.
    fn start(host: Arc<Host>, images: &[PathBuf], control: Option<&Host>, networking: &str) -> Result<Self> {
        let userland = node::prepare(&host)?;
        let containerd = node::start_containerd(&host, &userland, images)?;
        let unit = ["-c", KUBELET_UNIT, "unit", &format!("{PROGRAMS}/kubelet"), &userland.cgroup()]
            .map(str::to_owned);
        let kubelet = Daemon::start(&userland, host.folder(), "kubelet", "bash", &unit)?;
        let (action, address) = match control {
            Some(control) => ("join", control.address().to_string()),
            None => ("init", host.address().to_string()),
        };
        let configuration = node::kubelet_configuration(&userland).to_string();
        let arguments = [
            "-c",
            include_str!("kubeadm.sh"),
            "kubeadm",
            action,
            host.name(),
            &address,
            &configuration,
            networking,
        ];
        userland.run("bash", &arguments).map_err(|error| error.context(kubelet.tail()))?;
        Ok(Self { kubelet, containerd, userland, host })
    }

    /// Restarts containerd with another CNI directory.
    pub fn move_cni_dir(&mut self, from: &str, to: &str) -> Result<()> {
        let config = self.host.folder().join("containerd.toml");
        fs::write(&config, fs::read_to_string(&config)?.replace(from, to))?;
        self.containerd.stop(&self.userland, "TERM")?;
        let arguments = ["--config".to_owned(), config.display().to_string()];
        self.containerd =
            Daemon::start(&self.userland, self.host.folder(), "containerd", "containerd", &arguments)?;
        Ok(())
    }
}

/// A cluster without a network for pods. Its nodes have the images of today's weave and of a release.
#[derive(Debug)]
pub struct KubeadmCluster {
    /// The node `control`, and then the workers.
    pub machines: Vec<Machine>,
    pub kubectl: Kubectl,
    pub helm: Kubectl,
    pub release_chart: PathBuf,
}

impl KubeadmCluster {
    /// `networking` is that part of kubeadm's configuration, such as `{podSubnet: 10.244.0.0/16}`.
    pub fn start(lab: &Lab, workers: &[&str], release: &str, networking: &str) -> Result<Self> {
        let control = lab.host("control")?;
        let workers = workers.iter().map(|name| lab.host(name)).collect::<Result<_>>()?;
        Self::start_on(lab, &control, workers, release, networking)
    }

    /// Like [`Self::start`], for hosts that the test has placed in its own networks.
    pub fn start_on(
        lab: &Lab,
        control: &Arc<Host>,
        workers: Vec<Arc<Host>>,
        release: &str,
        networking: &str,
    ) -> Result<Self> {
        let folder = lab.scratch().join("kubeadm");
        fs::create_dir_all(&folder)?;
        let mut recipe = command::words(in_repository("tests/k8s/kubeadm-files.sh"), [&folder]);
        recipe.arg(release);
        command::succeed(recipe, "")?;
        let images = [
            folder.join("control.tar"),
            folder.join("proxy.tar"),
            folder.join("release.tar"),
            image::weave(lab)?,
            image::tools(lab)?,
            weave_netns::containerd::image(lab)?,
        ];
        let mut machines = vec![Machine::start(Arc::clone(control), &images, None, networking)?];
        for worker in workers {
            machines.push(Machine::start(worker, &images[1..], Some(control), networking)?);
        }
        let kubeconfig = folder.join("admin.kubeconfig");
        fs::copy(machines[0].userland.machine_path("/etc/kubernetes/admin.conf")?, &kubeconfig)?;
        let kubectl = Kubectl { program: program("kubectl")?, kubeconfig, netns: control.ns()? };
        let helm = Kubectl { program: program("helm")?, ..kubectl.clone() };
        Ok(Self { machines, kubectl, helm, release_chart: folder.join("deploy/chart") })
    }

    /// Returns the state and the logs for the message of a failed test.
    pub fn diagnosis(&self) -> String {
        let mut parts = vec![self.kubectl.diagnosis()];
        parts.extend(self.machines.iter().map(|machine| machine.kubelet.tail()));
        parts.join("\n")
    }
}
