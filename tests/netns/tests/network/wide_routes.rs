//! Nodes whose route to a private network contains the pod CIDR.

use anyhow::{Result, ensure};
use weave_netns::api_server::ApiServer;
use weave_netns::{AgentOptions, Host, eventually, probe, run_in_lab};

const WIDE_ROUTE: &str = "route add 10.0.0.0/8 via 172.30.0.254";
const DEFAULT_RANGE: &str = "10.32.0.0/12";
const SECRET: &str = "Vn3pQe8sXk1dWz6tRb9mYf2hLc7gJa4u";

fn ensure_start_refused(host: &Host, options: &AgentOptions, advice: &str) -> Result<()> {
    host.launch(options)?;
    let (status, log) = host.wait_ended()?;
    ensure!(!status.success() && log.contains(advice), "{log}");
    Ok(())
}

#[test]
#[ignore = "needs root: make test"]
fn confirmed_range_works_below_a_route_through_a_gateway() {
    run_in_lab(|lab| {
        let (one, two) = (lab.host("one")?, lab.host("two")?);
        one.ns()?.ip(WIDE_ROUTE)?;
        two.ns()?.ip(WIDE_ROUTE)?;
        ensure_start_refused(&one, &AgentOptions::secured(), "--ipalloc-range=10.32.0.0/12")?;
        one.launch(&AgentOptions::secured().range(DEFAULT_RANGE))?;
        one.wait_ready()?;

        // The token's range needs no confirmation.
        two.launch(&AgentOptions::joining(&one.token()?))?;
        two.wait_ready()?;
        two.wait_connected(&[&one])?;
        let (client, server) = (one.pod("client")?, two.pod("server")?);
        eventually("the pods reach each other", || probe::ping(client.ns(), server.address()))?;
        let status = one.status(&[])?.to_string();
        ensure!(!status.contains("10.0.0.0/8"), "{status}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn range_with_the_node_or_its_neighbours_is_refused() {
    run_in_lab(|lab| {
        let options = AgentOptions::default().range(DEFAULT_RANGE);
        let advice = "replace the route with narrower ones";
        let on_link = lab.host("link")?;
        on_link.ns()?.ip("route add 10.0.0.0/8 dev eth0")?;
        ensure_start_refused(&on_link, &options, advice)?;

        let inside = lab.host("inside")?;
        inside.ns()?.ip(WIDE_ROUTE)?;
        inside.ns()?.ip("address add 10.40.0.2/32 dev eth0")?;
        ensure_start_refused(&inside, &options, advice)
    });
}

#[test]
#[ignore = "needs root: make test"]
fn node_below_a_wide_route_joins_its_cluster() {
    run_in_lab(|lab| {
        let api = ApiServer::start(lab)?;
        let (first, second) = (lab.host("first")?, lab.host("second")?);
        let launch = |host: &Host| {
            host.launch(
                &AgentOptions { flags: api.add_node(host)?, ..AgentOptions::default() }.secret(SECRET),
            )?;
            host.wait_ready()
        };
        launch(&first)?;
        second.ns()?.ip(WIDE_ROUTE)?;
        launch(&second)
    });
}
