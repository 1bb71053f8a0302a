//! New nodes that cannot reach each other name the cause.

use anyhow::ensure;
use weave_netns::{AgentOptions, eventually, run_in_lab};

#[test]
#[ignore = "needs root: make test"]
fn first_problem_of_new_nodes_names_the_blocked_port() {
    run_in_lab(|lab| {
        let (one, other) = (lab.host("one")?, lab.host("other")?);
        lab.add_rules("blocked", "udp dport 6783 drop")?;
        one.launch(&AgentOptions::founder(2, &[&other]))?;
        other.launch(&AgentOptions::founder(2, &[&one]))?;
        let cause = format!("no answer on UDP 6783 from {};", other.address());
        eventually("the first problem names the peer, the port and the remedy", || {
            let status = one.status(&[])?;
            let first = &status["problems"][0];
            let starts =
                |field: &str, text: &str| first[field].as_str().is_some_and(|it| it.starts_with(text));
            ensure!(starts("detail", &cause) && starts("remedy", "open UDP 6783"), "{}", status["problems"]);
            Ok(())
        })
    });
}
