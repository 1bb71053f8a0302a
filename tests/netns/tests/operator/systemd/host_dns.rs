//! `--host-dns` in the sandbox of the package's unit, with systemd-resolved and without.

use super::*;

/// Starts a DNS server for `public.example` on another host, which is a network namespace inside the node.
const START_UPSTREAM: &str = "set -e
ip netns add lan
ip link add lan up type veth peer name eth0 netns lan
ip address add 198.51.100.1/24 dev lan
ip -n lan address add 198.51.100.2/24 dev eth0
ip -n lan link set eth0 up
ip -n lan link set lo up
ip netns exec lan dnsmasq -C /dev/null --no-resolv --no-hosts --pid-file= --local=/#/ --host-record=public.example,db,203.0.113.1";

/// Replaces the file as a DHCP client does.
const RENEW_LEASE: &str = "echo nameserver 198.51.100.2 > /etc/lease && mv /etc/lease /etc/resolv.conf";
const FILE_IS_ORIGINAL: &str = "echo nameserver 198.51.100.2 | diff - /etc/resolv.conf";

/// Installs D-Bus and systemd-resolved from the programs of `fetch-system.sh`.
const INSTALL_RESOLVED: &str = r#"set -e
libraries=$(echo /system/lib/*-linux-gnu)
printf '#!/bin/sh\nexec %s --library-path %s /system/bin/resolvectl "$@"\n' $libraries/ld-linux* $libraries:$libraries/systemd > /usr/bin/resolvectl
chmod +x /usr/bin/resolvectl
systemd-sysusers --inline 'u messagebus' 'u systemd-resolve'
systemd-id128 new > /etc/bus-id
unit() {
    printf '%s\n' [Install] WantedBy=multi-user.target [Service] Type=notify 'BindReadOnlyPaths=/system:/usr /etc/bus-id:/etc/machine-id' "${@:2}" > /etc/systemd/system/$1.service
}
unit dbus RuntimeDirectory=dbus 'ExecStart=/usr/bin/dbus-daemon --system --nofork --nopidfile'
unit systemd-resolved ExecStart=/usr/lib/systemd/systemd-resolved [Unit] After=dbus.service
printf '%s\n' [Resolve] DNS=198.51.100.2 FallbackDNS= LLMNR=no MulticastDNS=no Cache=no > /etc/systemd/resolved.conf
ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf
systemctl enable dbus systemd-resolved
systemctl restart dbus systemd-resolved"#;

/// Starts a node with the name `db`, after the script `prepare`. Returns it with the folder of the package.
fn start(lab: &Lab, host: &Host, prepare: &str) -> Result<(SystemdNode, PathBuf)> {
    let packages = build_packages(lab, &["0.0.1.deb"])?;
    let node = SystemdNode::start(host, &packages)?;
    for script in [
        START_UPSTREAM,
        prepare,
        "echo hosts: files dns > /etc/nsswitch.conf && dpkg -i /packages/0.0.1.deb",
        "echo WEAVE_HOST_DNS=true >> /etc/weave/weave.env && systemctl enable --now weave",
        "weave prime && weave dns-add 192.0.2.7 -h db",
    ] {
        node.run(script)?;
    }
    wait_for_names(&node, "the first start")?;
    Ok((node, packages))
}

/// Checks a known and an unknown name. A query that gets no answer would exceed the time limit.
fn ensure_outside_names(node: &SystemdNode) -> Result<()> {
    node.run("timeout 4 getent hosts public.example | grep 203.0.113.1")?;
    node.run("timeout 4 getent hosts unknown.example; test $? = 2").map(drop)
}

fn wait_for_names(node: &SystemdNode, event: &str) -> Result<()> {
    eventually(&format!("the node finds the mesh's names after {event}"), || {
        node.run("weave status --strict && timeout 4 getent hosts db.weave.local | grep 192.0.2.7")
    })?;
    ensure_outside_names(node)
}

fn wait_for_warning(node: &SystemdNode, text: &str) -> Result<()> {
    eventually(text, || {
        let status = node.run("weave status")?;
        ensure!(status.contains(text), "{status}");
        Ok(())
    })
}

fn reboot(node: SystemdNode, host: &Host, packages: &Path) -> Result<SystemdNode> {
    let node = node.reboot(host, packages)?;
    node.run(START_UPSTREAM)?;
    wait_for_names(&node, "a reboot")?;
    Ok(node)
}

#[test]
#[ignore = "needs systemd: make test-system"]
fn timed_node_finds_names_through_resolv_conf() {
    run_in_lab(|lab| {
        let host = lab.host("node")?;
        let (node, packages) = start(lab, &host, RENEW_LEASE)?;
        node.run("getent hosts db | grep 203.0.113.1").context("a name of the mesh replaces a host")?;
        node.run(
            "dig +tcp +short DB.weave.local | grep 192.0.2.7 && dig +short public.example | grep 203.0.113.1",
        )?;
        node.run("timeout 4 ip netns exec lan getent hosts public.example")
            .context("the file does not work in another network namespace")?;
        node.run(RENEW_LEASE)?;
        wait_for_names(&node, "a new lease")?;

        node.run("echo nameserver 127.0.0.1 > /etc/resolv.conf")?;
        wait_for_warning(&node, "`server=/weave.local/127.0.67.83`")?;
        // As by default, dnsmasq binds port 53 of all addresses.
        node.run("dnsmasq -C /dev/null -R --server=198.51.100.2 --server=/weave.local/127.0.67.83")?;
        wait_for_names(&node, "the advice for dnsmasq")?;

        node.run(RENEW_LEASE)?;
        let node = reboot(node, &host, &packages)?;
        node.run(&format!("systemctl stop weave && {FILE_IS_ORIGINAL}"))?;

        // Without the unit, a crash leaves the entry.
        node.run("weave launch --host-dns &> /dev/null & echo $! > /run/agent")?;
        eventually("the agent answers", || node.run("getent hosts db.weave.local"))?;
        node.run("kill -9 $(cat /run/agent) && grep 127.0.67.83 /etc/resolv.conf")?;
        eventually("the agent has ended", || node.run("test ! -e /proc/$(cat /run/agent)"))?;
        ensure_outside_names(&node)?;
        node.run(&format!("weave reset && {FILE_IS_ORIGINAL}")).map(drop)
    });
}

#[test]
#[ignore = "needs systemd: make test-system"]
fn timed_node_finds_names_through_systemd_resolved() {
    const IS_UNDONE: &str = "resolvectl status > /run/shown && ! grep -e weave.local -e 10.32.0.1 /run/shown";
    run_in_lab(|lab| {
        let host = lab.host("node")?;
        let (node, packages) = start(lab, &host, INSTALL_RESOLVED)?;
        node.run(
            "! grep -e 127.0.67.83 -e 10.32.0.1 -e weave /run/systemd/resolve/resolv.conf /etc/resolv.conf",
        )
        .context("the files that containers copy have changed")?;
        node.run(
            "resolvectl dns weave-vx | grep -w 10.32.0.1 && ip address show weave-vx | grep -w 10.32.0.1",
        )
        .context("systemd 249 reaches a server of this node only at an address of the device")?;
        node.run("ip rule add pref 1 lookup local && ip rule del pref 0 && ip rule add pref 0 dport 53 to 10.32.0.1 prohibit")?;
        node.run("resolvectl revert weave-vx")?;
        wait_for_warning(&node, "gets no answer from the agent")?;
        node.run("ip rule del pref 0 && ip rule add pref 0 lookup local && ip rule del pref 1")?;
        for event in
            ["systemctl restart systemd-resolved", "resolvectl revert weave-vx", "ip link delete weave-vx"]
        {
            node.run(event)?;
            wait_for_names(&node, event)?;
        }
        node.run("systemctl stop weave")?;
        ensure_outside_names(&node)?;
        let node = reboot(node, &host, &packages)?;

        node.run("sed -i s/HOST_DNS=true/HOST_DNS=false/ /etc/weave/weave.env && systemctl restart weave")?;
        eventually("the routing domain is removed", || node.run(IS_UNDONE))?;
        node.run("weave prime && ip netns add blue && weave attach blue && resolvectl dns weave 10.32.0.1")?;
        wait_for_warning(&node, "`resolvectl revert weave`")?;
        node.run("resolvectl revert weave && echo WEAVE_HOST_DNS=true >> /etc/weave/weave.env && systemctl restart weave")?;
        wait_for_names(&node, "the advice for the loop")?;

        node.run("systemctl stop weave && weave reset")?;
        eventually("the reset removes the routing domain", || node.run(IS_UNDONE))?;
        ensure_outside_names(&node)
    });
}
