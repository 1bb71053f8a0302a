//! The configuration of a locked mesh: 60 routes against 6, and then also 300 policies against 30.
//!
//! Each mesh has an admin node with containers, and an exit node with a LAN. It uses VXLAN, so that encryption hides no other cost.

use std::cell::Cell;
use std::fs;
use std::sync::Arc;
use std::time::Instant;

use anyhow::{Result, ensure};
use weave_netns::exits::{LAN, Lan, PLAINTEXT, PRINTER, ensure_source, wait_source};
use weave_netns::measure::Path;
use weave_netns::settings::Settings;
use weave_netns::{Host, Lab, Pod};

use crate::rows::Row;
use crate::sizes::{Sizes, duration_ms, ensure_prints};

/// Ten times this, and one more, fit the limit of 64 routes.
const USUAL_ROUTES: usize = 6;
const POLICIES_PER_ROUTE: usize = 5;
const CONTAINERS: usize = 20;
const APPLIED: &str = "All 2 nodes have applied";
/// The exit code of a dry run that has found a difference.
const WOULD_CHANGE: i32 = 7;

struct Mesh {
    admin: Arc<Host>,
    exit: Arc<Host>,
    lan: Lan,
    containers: Vec<Pod>,
    routes: usize,
    /// The port that the policies allow. Each version of the files has another.
    port: Cell<u16>,
}

impl Mesh {
    fn start(lab: &Lab, routes: usize) -> Result<Self> {
        let [admin, exit] =
            lab.locked_mesh([&format!("a{routes}"), &format!("exit{routes}")], &[PLAINTEXT])?;
        let lan = Lan::behind(&exit)?;
        let containers =
            (0..CONTAINERS).map(|number| admin.pod(&format!("c{number}"))).collect::<Result<_>>()?;
        let mesh = Self { admin, exit, lan, containers, routes, port: Cell::new(1000) };
        let destinations = (1..routes).map(|number| format!("198.18.{number}.0/24")).chain([LAN.to_owned()]);
        let entries = String::from_iter(
            destinations.map(|to| format!("- {{to: {to}, via: [{}]}}\n", mesh.exit.name())),
        );
        fs::create_dir_all(format!("{}/policies", mesh.directory()))?;
        fs::write(format!("{}/mesh.yaml", mesh.directory()), format!("encrypt: false\nroutes:\n{entries}"))?;
        mesh.apply()?;
        wait_source(mesh.containers[0].ns(), PRINTER, Lan::NODE)?;
        Ok(mesh)
    }

    fn apply(&self) -> Result<()> {
        ensure_prints(&self.admin, &format!("apply {} --yes --allow-empty", self.directory()), APPLIED, 1)
    }

    fn path(&self) -> Path<'_> {
        Path::new(self.containers[0].ns(), &self.lan.printer, PRINTER.ip())
    }

    /// Attaches a container, checks that it takes the route, and detaches it. Returns the milliseconds of the ADD.
    fn time_attach(&self) -> Result<f64> {
        let (namespace, start) = (self.admin.bare_pod("new")?, Instant::now());
        let container = Pod::attach(&self.admin, namespace, "new")?;
        let duration = start.elapsed().as_secs_f64() * 1e3;
        wait_source(container.ns(), PRINTER, Lan::NODE)?;
        container.detach(&self.admin).map(|()| duration)
    }

    fn time_route_add(&self) -> Result<f64> {
        let line = format!("route add 198.19.0.0/24 --via {}", self.exit.name());
        let duration = duration_ms(|| ensure_prints(&self.admin, &line, APPLIED, 1))?;
        self.admin.route("remove 198.19.0.0/24").map(|_| duration)
    }

    fn directory(&self) -> String {
        format!("{}/mesh", self.admin.folder().display())
    }

    /// Writes policies that all differ from the applied ones. Each selects the containers.
    fn edit_policies(&self) -> Result<()> {
        let port = self.port.replace(self.port.get() + 1);
        let policy = |number| {
            format!(
                "apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: p{number}, namespace: lab}}\n\
                 spec: {{podSelector: {{}}, ingress: [{{from: [{{podSelector: {{matchLabels: {{app: a{number}}}}}}}], ports: [{{port: {port}}}]}}]}}\n"
            )
        };
        let policies = Vec::from_iter((0..self.routes * POLICIES_PER_ROUTE).map(policy));
        Ok(fs::write(format!("{}/policies/all.yaml", self.directory()), policies.join("---\n"))?)
    }

    fn time_dry_run(&self) -> Result<f64> {
        self.edit_policies()?;
        duration_ms(|| {
            let finished = self.admin.try_weave(&["apply", &self.directory(), "--dry-run"])?;
            ensure!(finished.code == Some(WOULD_CHANGE), "{finished:?}");
            Ok(())
        })
    }

    fn time_apply(&self) -> Result<f64> {
        self.edit_policies()?;
        duration_ms(|| self.apply())
    }

    /// Returns the milliseconds in which `weave policy check` lists the connections of a file. Each of its pods has a
    /// policy that admits the next pod.
    fn time_check(&self) -> Result<f64> {
        let (count, file) = (self.routes * POLICIES_PER_ROUTE, self.admin.folder().join("pods.yaml"));
        let app = |number: usize| format!("{{app: a{}}}", number % count);
        let objects = |number| {
            let (own, next) = (app(number), app(number + 1));
            format!(
                "apiVersion: v1\nkind: Pod\nmetadata: {{name: a{number}, labels: {own}}}\n---\n\
                 apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {{name: p{number}}}\n\
                 spec: {{podSelector: {{matchLabels: {own}}}, ingress: [{{from: [{{podSelector: {{matchLabels: {next}}}}}], ports: [{{port: 80}}]}}]}}\n"
            )
        };
        fs::write(&file, Vec::from_iter((0..count).map(objects)).join("---\n"))?;
        duration_ms(|| {
            ensure_prints(&self.admin, &format!("policy check {}", file.display()), "TCP 80", count)
        })
    }

    fn export(&self) -> Result<()> {
        self.admin.weave(&["export", "--force", &self.directory()])?;
        let exported = fs::read_to_string(format!("{}/mesh.yaml", self.directory()))?;
        ensure!(exported.matches(" via:").count() == self.routes, "routes are missing: {exported}");
        Ok(())
    }
}

pub(crate) fn measure(settings: &Settings, rounds: usize) -> Result<Vec<Row>> {
    let lab = Lab::new(settings)?;
    let meshes = Sizes::new(USUAL_ROUTES, rounds, |routes| Mesh::start(&lab, routes))?;
    let server = meshes.usual.exit.pod("server")?;
    let reference = Path::new(meshes.usual.containers[0].ns(), server.ns(), server.address());
    let goals = [("route_connect_rate", 0.78), ("route_connect_rate_60", 0.8)];
    let mut rows = Vec::from(meshes.connection_rows(goals, reference, Mesh::path)?);
    server.detach(&meshes.usual.exit)?;
    rows.push(meshes.compare("route_attach_60", 1.7, Mesh::time_attach)?);
    let meshes = meshes.paced();
    rows.push(meshes.compare("route_add_60", 2.0, Mesh::time_route_add)?);
    for mesh in [&meshes.usual, &meshes.tenfold] {
        mesh.time_apply()?;
        ensure_source(mesh.containers[0].ns(), PRINTER, Lan::NODE)?;
    }
    rows.push(meshes.compare("apply_dry_run_300", 8.7, Mesh::time_dry_run)?);
    rows.push(meshes.compare("apply_300", 3.5, Mesh::time_apply)?);
    rows.push(meshes.compare("policy_check_files_300", 9.0, Mesh::time_check)?);
    rows.push(meshes.time("export_300", 1.45, Mesh::export)?);
    Ok(rows)
}
