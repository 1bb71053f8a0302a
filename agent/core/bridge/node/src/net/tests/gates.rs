//! The gates open only after the table of the policies is back.

use crate::net::lab::*;
use crate::spec::NodeSpec;

#[test]
#[ignore = "needs root: make test"]
fn gates_stay_closed_until_the_policies_are_back_or_not_needed() {
    let _lab = lab();
    let host = Host::new();
    let node = host.node();
    let ports = [port("vethweone", "10.33.0.2"), port("vethwetwo", "10.33.0.3")];
    node.policy_need().set(true);
    apply(&node, NodeSpec { pods: ports.to_vec(), ..spec(1) });
    let [one, _two] = ports.each_ref().map(|port| pod(&host, &node, port));
    assert!(one.ping("10.33.0.3"), "new gates must be open");

    for has_table in [true, false] {
        host.run("nft flush ruleset");
        until("the status says that the gates are closed", || node.health().gates, Option::is_some);
        assert!(host.succeeds("nft list table bridge weave"));
        assert_eq!(one.try_ping("10.33.0.3"), Ping::Silence);

        if has_table {
            host.run("nft add table inet weave_policy");
        }
        node.policy_need().set(has_table);
        until("the gates are open", || node.health().gates, Option::is_none);
        assert!(one.ping("10.33.0.3"));
    }
}
