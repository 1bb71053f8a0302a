//! Commands and changes that involve every member of a locked mesh: 20 nodes against 2. Each node has one container.

use std::cell::Cell;
use std::sync::Arc;

use anyhow::{Result, ensure};
use weave_netns::lab::others;
use weave_netns::measure::Path;
use weave_netns::ns::Netns;
use weave_netns::settings::Settings;
use weave_netns::{AgentOptions, Host, Lab, Pod, eventually, probe};

use crate::rows::Row;
use crate::sizes::{Sizes, duration_ms, ensure_prints};

/// All nodes share the processors, so a larger mesh would mostly measure their competition.
const USUAL_NODES: usize = 2;

struct Mesh {
    /// The first one is the admin node.
    hosts: Vec<Arc<Host>>,
    containers: Vec<Pod>,
    /// A host without weave, which routes the pod CIDR through the admin node.
    neighbour: Arc<Netns>,
    /// The node that joins and is revoked.
    spare: Arc<Host>,
    /// The number of changes so far, which makes each differ from the last.
    changes: Cell<usize>,
}

impl Mesh {
    fn start(lab: &Lab, nodes: usize) -> Result<Self> {
        let hosts: Vec<_> =
            (0..nodes).map(|number| lab.host(&format!("of{nodes}-{number}"))).collect::<Result<_>>()?;
        hosts[0].found_locked(&[])?;
        hosts[1..].iter().try_for_each(|host| host.launch(&AgentOptions::joining(&hosts[0].invite(&[])?)))?;
        hosts.iter().try_for_each(|host| host.wait_ready())?;
        let containers = hosts.iter().map(|host| host.pod("web")).collect::<Result<_>>()?;
        hosts[0].wait_connected(&others(&hosts, &hosts[0]))?;
        let neighbour = lab.host(&format!("next-to{nodes}"))?.ns()?;
        neighbour.ip(&format!("route add 10.32.0.0/12 via {}", hosts[0].address()))?;
        Ok(Self {
            hosts,
            containers,
            neighbour,
            spare: lab.host(&format!("spare{nodes}"))?,
            changes: Cell::new(0),
        })
    }

    /// Tests only the paths from and to the admin node. All paths at once would overload the processors that the nodes share.
    fn check_paths(&self) -> Result<()> {
        let (admin, paths) = (&self.hosts[0], 2 * (self.hosts.len() - 1));
        ensure_prints(admin, &format!("check {}", admin.name()), &format!("{paths} paths"), 1)
    }

    fn apply_policy(&self) -> Result<()> {
        let (admin, port) = (&self.hosts[0], 1000 + self.changes.replace(self.changes.get() + 1));
        let file = admin.create_policy_dir()?.join("policy.yaml");
        let policy = format!(
            "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: web, namespace: lab}}\n\
             spec: {{podSelector: {{}}, ingress: [{{ports: [{{port: {port}}}]}}]}}\n"
        );
        std::fs::write(&file, policy)?;
        let applied = format!("All {} nodes have applied", self.hosts.len());
        ensure_prints(admin, &format!("policy apply {} --yes", file.display()), &applied, 1)
    }

    /// Changes a setting for which every agent restarts.
    fn set_domain(&self) -> Result<()> {
        let line = format!("set dns-domain=change{}.internal", self.changes.replace(self.changes.get() + 1));
        ensure_prints(&self.hosts[0], &line, &format!("All {} nodes have applied", self.hosts.len()), 1)
    }

    /// Returns the path to the last node's container.
    fn path_from<'a>(&'a self, client: &'a Netns) -> Path<'a> {
        let server = &self.containers[self.containers.len() - 1];
        Path::new(client, server.ns(), server.address())
    }

    fn open_gateway(&self) -> Result<()> {
        self.hosts[0].weave(&["set", &format!("gateways={}", self.hosts[0].name())])?;
        self.wait_all_reached()
    }

    fn wait_all_reached(&self) -> Result<()> {
        self.containers.iter().try_for_each(|container| {
            eventually("the neighbour reaches a container", || {
                probe::ping(&self.neighbour, container.address())
            })
        })
    }

    /// Takes the manual's three steps. Each ends when all agents have logged it.
    fn rotate_secret(&self) -> Result<()> {
        let file = |host: &Host| host.data_dir().join("cluster-secret");
        let logged_changes = |host: &Host| host.log().matches("mesh secret changed").count();
        let old = std::fs::read_to_string(file(&self.hosts[0]))?.trim().to_owned();
        let new = format!("Hq5wTz2vNc8xKe1rBy7pMd4sGf9jLa3o{}", self.changes.replace(self.changes.get() + 1));
        for secrets in [format!("{old}\n{new}\n"), format!("{new}\n{old}\n"), format!("{new}\n")] {
            let before = Vec::from_iter(self.hosts.iter().map(|host| logged_changes(host)));
            self.hosts.iter().try_for_each(|host| std::fs::write(file(host), &secrets))?;
            for (host, before) in self.hosts.iter().zip(before) {
                eventually("the agent has read its secrets", || {
                    ensure!(logged_changes(host) > before, "{} has not logged it", host.name());
                    Ok(())
                })?;
            }
        }
        self.wait_all_reached()
    }

    /// Unlocks the mesh, and returns the milliseconds of `weave lock`.
    fn time_lock(&self) -> Result<f64> {
        let admin = &self.hosts[0];
        admin.weave(&["unlock", "--yes"])?;
        duration_ms(|| ensure_prints(admin, "lock --yes", &format!("{} members", self.hosts.len()), 1))
    }

    /// Adds the spare node and revokes it.
    fn join_and_revoke(&self) -> Result<Turnover> {
        let join_ms = duration_ms(|| self.spare.join(&self.hosts[0].invite(&[])?, &[]))?;
        self.spare.stop_agent()?;
        let revoke_ms =
            duration_ms(|| self.hosts[0].weave(&["revoke", self.spare.name(), "--yes"]).map(drop))?;
        self.spare.power_off()?;
        self.spare.wipe()?;
        self.spare.power_on()?;
        Ok(Turnover { join_ms, revoke_ms })
    }
}

struct Turnover {
    /// From the invitation until the node is ready.
    join_ms: f64,
    revoke_ms: f64,
}

pub(crate) fn measure(settings: &Settings, rounds: usize) -> Result<Vec<Row>> {
    let lab = Lab::new(settings)?;
    let meshes = Sizes::new(USUAL_NODES, rounds, |nodes| Mesh::start(&lab, nodes))?.paced();
    [&meshes.usual, &meshes.tenfold].into_iter().try_for_each(Mesh::open_gateway)?;
    let mut rows = Vec::from(meshes.connection_rows(
        [("gateway_connect_rate", 0.9), ("gateway_connect_rate_20", 0.7)],
        meshes.usual.path_from(meshes.usual.containers[0].ns()),
        |mesh| mesh.path_from(&mesh.neighbour),
    )?);
    rows.extend([
        meshes.time("rotate_secret_20", 2.8, Mesh::rotate_secret)?,
        meshes.time("nodes_20", 5.5, |mesh| {
            ensure_prints(&mesh.hosts[0], "nodes", "online", mesh.hosts.len() - 1)
        })?,
        meshes.time("ps_all_20", 13.0, |mesh| {
            ensure_prints(&mesh.hosts[0], "ps --all", "web", mesh.hosts.len())
        })?,
        meshes.time("check_20", 1.5, Mesh::check_paths)?,
        meshes.time("policy_apply_20", 5.0, Mesh::apply_policy)?,
        meshes.compare("join_20", 4.2, |mesh| Ok(mesh.join_and_revoke()?.join_ms))?,
        meshes.compare("revoke_20", 1.15, |mesh| Ok(mesh.join_and_revoke()?.revoke_ms))?,
        meshes.time("set_20", 13.0, Mesh::set_domain)?,
        meshes.compare("lock_20", 2.0, Mesh::time_lock)?,
    ]);
    Ok(rows)
}
