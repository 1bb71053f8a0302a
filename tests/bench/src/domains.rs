//! Policies with domain names: how much longer a lookup takes than on a node without such a policy, and with
//! 200 names in the policy than with 20.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use weave_netns::api_server::ApiServer;
use weave_netns::dns::{Client, Resolver, confine};
use weave_netns::lab::OUTSIDE;
use weave_netns::settings::Settings;
use weave_netns::wait::pause;
use weave_netns::{AgentOptions, Host, Lab, Pod, eventually};

use crate::rows::{Goal, Row};
use crate::sizes::{Sizes, duration_ms};

/// The lookups of each pod in a round, and the time between two.
const LOOKUPS: usize = 1000;
const INTERVAL: Duration = Duration::from_millis(1);
/// What is reported: the row's name, and the position among the sorted lookups.
const QUANTILES: [(&str, usize); 2] = [("p50", LOOKUPS / 2), ("p99", LOOKUPS * 99 / 100)];
/// The budgets for the added milliseconds at these quantiles, if the address in the answer is new and if it is known.
const NEW_BUDGETS: [f64; 2] = [0.22, 1.15];
const KNOWN_BUDGETS: [f64; 2] = [0.15, 0.3];
/// The part of a lookup's time that the policy may cost other pods.
const COST_FOR_OTHERS: f64 = 0.03;
/// The names in the policy. Ten times this fits the limit of 256.
const USUAL_NAMES: usize = 20;

/// A cluster of one node, with a pod that may reach only the names of a policy.
struct Cluster {
    confined: Pod,
    host: Arc<Host>,
    _resolver: Resolver,
    api: ApiServer,
    lab: Lab,
}

impl Cluster {
    fn start(settings: &Settings, names: usize) -> Result<Self> {
        let lab = Lab::new(settings)?;
        let api = ApiServer::start(&lab)?;
        let unused = String::from_iter((1..names).map(|number| format!("*.site{number}.test:443,")));
        confine(&api, &format!("{unused}*.example.test:443"));
        let resolver = Resolver::start(lab.underlay(), OUTSIDE.parse()?)?;
        let host = launch(&lab, &api, "with")?;
        let confined = api.start_pod(&host, "confined")?;
        eventually("the agent reads the answers", || {
            Client::new(confined.ns(), OUTSIDE.parse()?)?.resolve("0.example.test")?;
            ensure!(host.ns()?.run("nft list table inet weave_policy")?.contains("198.18.0.0"));
            Ok(())
        })?;
        Ok(Self { confined, host, _resolver: resolver, api, lab })
    }

    /// Returns the milliseconds of a lookup whose address the agent knows.
    fn time_lookup(&self) -> Result<f64> {
        let mut client = Client::new(self.confined.ns(), OUTSIDE.parse()?)?;
        duration_ms(|| client.resolve("0.example.test").map(drop))
    }
}

pub(crate) fn measure(settings: &Settings, rounds: usize) -> Result<Vec<Row>> {
    let clusters = Sizes::new(USUAL_NAMES, rounds, |names| Cluster::start(settings, names))?;
    let Cluster { confined, host, api, lab, .. } = &clusters.usual;
    let without = launch(lab, api, "without")?;
    let (other, reference) = (api.start_pod(host, "other")?, api.start_pod(&without, "reference")?);
    let (mut of_new, mut of_known, mut of_other, mut of_reference) =
        (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for round in 0..rounds {
        // Each answer of the first series has a new address, as those of an object store. The second series repeats them.
        let first_number = 1 + round * LOOKUPS;
        of_new.push(time_lookups(confined, first_number)?);
        of_known.push(time_lookups(confined, first_number)?);
        of_other.push(time_lookups(&other, first_number)?);
        of_reference.push(time_lookups(&reference, first_number)?);
    }
    let quantile = |series: &[Vec<f64>], position: usize| {
        series.iter().map(|sorted| sorted[position]).collect::<Vec<_>>()
    };
    let mut rows = Vec::new();
    for (kind, series, budgets) in [("new", &of_new, NEW_BUDGETS), ("known", &of_known, KNOWN_BUDGETS)] {
        for ((name, position), budget) in QUANTILES.into_iter().zip(budgets) {
            let pairs = quantile(series, position).into_iter().zip(quantile(&of_reference, position));
            let added: Vec<_> = pairs.map(|(ours, reference)| ours - reference).collect();
            rows.push(Row::budget(&format!("lookup_{kind}_added_{name}_ms"), "ms", &added, budget));
        }
    }
    let [ours, reference] = [&of_other, &of_reference].map(|series| quantile(series, LOOKUPS / 2));
    rows.push(Row::paired(
        "lookup_other_pod_p50_ms",
        "ms",
        Goal::AtMost(1.0 + COST_FOR_OTHERS),
        &ours,
        &reference,
    ));
    rows.push(clusters.compare("lookup_200_names", 1.1, Cluster::time_lookup)?);
    Ok(rows)
}

fn launch(lab: &Lab, api: &ApiServer, name: &str) -> Result<Arc<Host>> {
    let host = lab.host(name)?;
    let options = AgentOptions { flags: api.add_node(&host)?, ..AgentOptions::default() };
    host.launch(
        &options.secret("Vn3pQe8sXk1dWz6tRb9mYf2hLc7gJa4u").flag(&format!("--policy-resolvers={OUTSIDE}")),
    )?;
    host.wait_ready().map(|()| host)
}

/// Returns the sorted durations of lookups of successive names, in milliseconds.
fn time_lookups(pod: &Pod, first_number: usize) -> Result<Vec<f64>> {
    let mut client = Client::new(pod.ns(), OUTSIDE.parse()?)?;
    let (mut durations, mut due) = (Vec::new(), Instant::now());
    for number in first_number..first_number + LOOKUPS {
        due += INTERVAL;
        pause(due.saturating_duration_since(Instant::now()));
        let (name, start) = (format!("{number}.example.test"), Instant::now());
        client.resolve(&name)?;
        durations.push(start.elapsed().as_secs_f64() * 1e3);
    }
    durations.sort_by(f64::total_cmp);
    Ok(durations)
}
