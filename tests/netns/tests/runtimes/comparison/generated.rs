//! Generates Compose projects from a seed, runs them on the bridges of one host without weave and again across two nodes, and compares
//! who reaches whom, what each name resolves to, and which client address a server sees.
//!
//! `WEAVE_TEST_SEED=7` runs only that seed.

mod application;
mod differences;
mod engine;
mod observation;

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::thread;

use anyhow::{Context as _, Result, anyhow};
use weave_netns::lab::OUTSIDE;
use weave_netns::probe::{PORT, Server};
use weave_netns::program::Version;
use weave_netns::{Lab, eventually, run_in_lab};

use self::application::{Application, FEATURES};
use self::engine::{Engine, EngineKind};
use self::observation::Deployment;
use super::Scene;

const SHORT_SEEDS: RangeInclusive<u64> = 23..=24;
const LONG_SEEDS: RangeInclusive<u64> = 1..=22;

/// Calls `work` for all items at the same time.
fn in_parallel<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> Result<R> + Sync) -> Result<Vec<R>> {
    thread::scope(|scope| {
        let threads = Vec::from_iter(items.iter().map(|item| scope.spawn(|| work(item))));
        threads.into_iter().map(|thread| thread.join().map_err(|_| anyhow!("a thread panicked"))?).collect()
    })
}

/// Runs an application in both layouts, and removes it. `engines` are those of the two nodes and of the single host.
fn compare(lab: &Lab, kind: EngineKind, engines: &[Engine], application: &Application) -> Result<()> {
    in_parallel(engines, |engine| engine.up(application))?;
    let (nodes, single) = engines.split_at(2);
    let mut layouts = [Deployment::new(lab, application, single)?, Deployment::new(lab, application, nodes)?];
    // A deployment remembers the answers of all rounds. So a late reply counts, and so does a gap that closes later.
    eventually("the manual has all differences", || {
        layouts.iter_mut().try_for_each(Deployment::observe)?;
        let [one_host, two_nodes] = layouts.each_ref().map(Deployment::observation);
        differences::check(kind, application, &one_host, &two_nodes)
    })?;
    drop(layouts);
    in_parallel(engines, |engine| engine.down(application)).map(drop)
}

/// All seeds use the same nodes, so later containers get the addresses and ports of earlier ones.
fn compare_seeds(kind: EngineKind, seeds: RangeInclusive<u64>, second_node: Version) {
    run_in_lab(|lab| {
        let scene = Scene::with_member(lab, second_node)?;
        let [admin, member] = scene.hosts.each_ref().map(Arc::clone);
        let hosts = [(admin, Some(0)), (member, Some(1)), (lab.host("single")?, None)];
        let engines: Vec<_> = hosts
            .into_iter()
            .map(|(host, node)| Engine::start(lab, kind, host, node))
            .collect::<Result<_>>()?;
        let _outside = Server::start_at(lab.underlay(), "outside", format!("{OUTSIDE}:{PORT}").parse()?)?;
        for seed in lab.settings().seed.map_or(seeds, |seed| seed..=seed) {
            let application = Application::generate(seed);
            compare(lab, kind, &engines, &application)
                .with_context(|| format!("WEAVE_TEST_SEED={seed} with {kind:?}:\n{application}"))?;
        }
        Ok(())
    });
}

#[test]
fn seeds_of_the_short_stage_have_all_features() {
    let applications = Vec::from_iter(SHORT_SEEDS.map(Application::generate));
    for (feature, has_feature) in FEATURES {
        assert!(applications.iter().flat_map(|it| &it.services).any(has_feature), "no service has {feature}");
    }
}

#[test]
#[ignore = "needs Docker: make test-system"]
fn projects_of_docker_26_behave_as_on_one_host() {
    compare_seeds(EngineKind::Docker26, SHORT_SEEDS, Version::Today);
}

#[test]
#[ignore = "needs Docker: make test-system"]
fn projects_of_docker_28_behave_as_on_one_host() {
    compare_seeds(EngineKind::Docker28, SHORT_SEEDS, Version::Today);
}

#[test]
#[ignore = "needs podman: make test-system"]
fn projects_of_podman_behave_as_on_one_host() {
    compare_seeds(EngineKind::Podman, SHORT_SEEDS, Version::Today);
}

#[test]
#[ignore = "needs Docker: make test-system STAGE=long"]
fn long_projects_of_docker_26_behave_as_on_one_host() {
    compare_seeds(EngineKind::Docker26, LONG_SEEDS, Version::Today);
}

#[test]
#[ignore = "needs Docker: make test-system STAGE=long"]
fn long_projects_of_docker_28_behave_as_on_one_host() {
    compare_seeds(EngineKind::Docker28, LONG_SEEDS, Version::Today);
}

#[test]
#[ignore = "needs podman: make test-system STAGE=long"]
fn long_projects_of_podman_behave_as_on_one_host() {
    compare_seeds(EngineKind::Podman, LONG_SEEDS, Version::Today);
}

#[test]
#[ignore = "needs Docker and the last release: make test-system STAGE=long"]
fn long_projects_of_docker_26_span_a_node_of_the_last_release() {
    compare_seeds(EngineKind::Docker26, SHORT_SEEDS, Version::Released);
}

#[test]
#[ignore = "needs Docker and the last release: make test-system STAGE=long"]
fn long_projects_of_docker_28_span_a_node_of_the_last_release() {
    compare_seeds(EngineKind::Docker28, SHORT_SEEDS, Version::Released);
}

#[test]
#[ignore = "needs podman and the last release: make test-system STAGE=long"]
fn long_projects_of_podman_span_a_node_of_the_last_release() {
    compare_seeds(EngineKind::Podman, SHORT_SEEDS, Version::Released);
}
