//! The rpm, with the real rpm and systemd. The node is a Debian, so rpm knows no other packages.

use super::*;

#[test]
#[ignore = "needs systemd: make test-system"]
fn rpm_installs_updates_and_removes_the_agent() {
    run_in_lab(|lab| {
        let host = lab.host("node")?;
        let node = SystemdNode::start(&host, &build_packages(lab, &["0.0.1.rpm", "0.0.2.rpm"])?)?;
        let refused = node.run("! rpm -i /packages/0.0.1.rpm 2>&1")?;
        ensure!(refused.contains("libc.so.6(GLIBC_2."), "the C library is not required: {refused}");

        let output = node.run("rpm -i --nodeps /packages/0.0.1.rpm 2>&1")?;
        ensure!(output.contains("systemctl enable --now weave"), "no next step: {output}");
        node.run("! systemctl is-active weave && test $(stat -c %a /etc/weave/weave.env) = 600")?;
        node.run("systemctl enable --now weave")?;
        eventually("the agent is ready", || node.ensure_ready())?;

        update(&node, "rpm -U --nodeps /packages/0.0.2.rpm", "/opt/cni/bin")?;
        node.run("systemctl is-enabled weave && rpm --verify --nodeps weave-0.0.2")?;

        let output = node.run("rpm -e weave > /run/advice 2>&1 && cat /run/advice")?;
        ensure!(
            node.run("pidof weave || test $? = 1")?.is_empty() && !host.ns()?.has_link("weave")?,
            "the agent remains: {output}"
        );
        node.run("test ! -e /usr/bin/weave && test ! -e /opt/cni/bin/weave-net")?;
        node.run("test -e /var/lib/weave/weave.redb && grep -q edited /etc/weave/weave.env")?;
        node.run("sed -n 's/^  //p' /run/advice | sh -e && test ! -e /var/lib/weave").map(drop)
    });
}
