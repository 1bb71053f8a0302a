//! Two nodes as virtual machines with Debian's kernel, on amd64 and on arm64, and with several NICs.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_netns::api_server::ApiServer;
use weave_netns::capture::Capture;
use weave_netns::lab::OUTSIDE;
use weave_netns::pair::BLOCK_TUNNEL_PORTS;
use weave_netns::probe::{PORT, Server};
use weave_netns::vm::{ACCOUNT, Architecture, Nic, Platform, Vm};
use weave_netns::{Lab, eventually, run_in_lab};

mod ipvs;

/// The file that the server sends. Both machines have it.
const FILE: &str = "/usr/bin/socat";
/// iproute2 has named network namespaces, and busybox does not.
const IP: &str = "/usr/sbin/ip";

#[test]
#[ignore = "needs a virtual machine: make test-vm"]
fn vm_pods_communicate_on_amd64() {
    run_in_lab(|lab| check_platform(lab, Architecture::Amd64));
}

#[test]
#[ignore = "needs a virtual machine: make test-vm"]
fn vm_pods_communicate_on_arm64() {
    run_in_lab(|lab| check_platform(lab, Architecture::Arm64));
}

#[test]
#[ignore = "needs a virtual machine: make test-vm"]
fn vm_e1000_and_virtio_on_linux_6_1_carry_data_a_route_and_a_policy() {
    run_in_lab(|lab| {
        check_nodes(lab, [amd64("trixie", Nic::E1000), amd64("bookworm", Nic::Virtio)], |nodes, server| {
            ensure!(nodes.two.run("uname -r")?.starts_with("6.1."));
            nodes.check_nics(server, [false, false])?;
            nodes.check_routes()?;
            nodes.check_policy(server)
        })
    });
}

#[test]
#[ignore = "needs a virtual machine: make test-vm"]
fn vm_faulty_igb_and_vmxnet3_carry_data() {
    run_in_lab(|lab| {
        check_nodes(lab, [amd64("trixie", Nic::Igb), amd64("trixie", Nic::Vmxnet3)], |nodes, server| {
            nodes.check_nics(server, [true, false])
        })
    });
}

const fn amd64(suite: &'static str, nic: Nic) -> Platform {
    Platform { architecture: Architecture::Amd64, suite, nic }
}

fn check_platform(lab: &Lab, architecture: Architecture) -> Result<()> {
    check_nodes(lab, [Platform { architecture, suite: "trixie", nic: Nic::Virtio }; 2], |nodes, server| {
        nodes.check_offloads(server)?;
        nodes.check_stacked_uplinks(server)?;
        nodes.check_ipsec(server)?;
        nodes.check_methods(server)?;
        nodes.check_runtime("crun", server).context("a pod of crun")?;
        nodes.check_routes()?;
        nodes.check_policy(server)
    })
}

/// Starts two nodes with a pod each. `check` gets the address of the server.
fn check_nodes(
    lab: &Lab,
    platforms: [Platform; 2],
    check: impl FnOnce(&Nodes<'_>, &str) -> Result<()>,
) -> Result<()> {
    let one = Vm::start(lab, platforms[0], 1)?;
    let two = Vm::start(lab, platforms[1], 2)?;
    let nodes = Nodes { lab, api: ApiServer::start(lab)?, one, two };
    let checked = nodes.start_pods().and_then(|server| check(&nodes, &server));
    checked.with_context(|| format!("{}\n{}", nodes.one.console(), nodes.two.console()))
}

/// Clients run on the first node, and the server on the second.
struct Nodes<'a> {
    lab: &'a Lab,
    api: ApiServer,
    one: Vm<'a>,
    two: Vm<'a>,
}

impl Nodes<'_> {
    fn start_pods(&self) -> Result<String> {
        for vm in [&self.one, &self.two] {
            self.launch(vm, "")?;
        }
        let server = self.attach(&self.two, "server")?;
        for protocol in ["TCP", "SCTP"] {
            let socat = format!("socat -U {protocol}-LISTEN:80,fork,reuseaddr OPEN:{FILE},rdonly");
            self.two.run(&format!("{IP} netns exec server {socat} > /dev/null 2>&1 &"))?;
        }
        self.attach(&self.one, "client")?;
        self.two.run(&format!(
            "{IP} netns exec server socat -b 700 -t 5 TCP-LISTEN:7,fork,nodelay PIPE > /dev/null 2>&1 &"
        ))?;
        eventually("the server answers", || self.echo(&server))?;
        Ok(server)
    }

    /// Compares the bytes of streams in both directions, without and with encryption.
    fn check_nics(&self, server: &str, are_faulty: [bool; 2]) -> Result<()> {
        let check_streams = |method: &str| {
            eventually(&format!("{method} is selected"), || {
                for vm in [&self.one, &self.two] {
                    let path = &status(vm)?["router"]["peers"][1]["method"];
                    ensure!(path["name"] == method && path["round_trip_us"].is_number(), "{path}");
                }
                Ok(())
            })?;
            self.one.run(&format!(
                "{IP} netns exec client socat -b 65536 -t 60 - TCP:{server}:7 < {FILE} | cmp - {FILE}"
            ))?;
            self.fetch("TCP", server)
        };
        check_streams("fastdp")?;
        for vm in [&self.one, &self.two] {
            vm.run("weave stop")?;
            self.launch(vm, "--encrypt")?;
        }
        check_streams("sleeve")?;
        for (vm, is_faulty) in [&self.one, &self.two].into_iter().zip(are_faulty) {
            let warnings = status(vm)?["warnings"].to_string();
            ensure!(warnings.contains("the NIC eth0 damages") == is_faulty, "{}: {warnings}", vm.name());
        }
        Ok(())
    }

    fn launch(&self, vm: &Vm<'_>, options: &str) -> Result<()> {
        vm.wait_booted()?;
        let (name, url) = (vm.name(), ApiServer::url());
        self.api.put_node(name, vm.address().into());
        vm.run(&format!(
            "echo Vn3pQe8sXk1dWz6tRb9mYf2hLc7gJa4u > /secret; chmod 600 /secret
            weave launch --secret-file=/secret --machine-id={name} --nickname={name} --kubernetes --node-name={name} \
                --api-server={url} --service-account={ACCOUNT} {options} > /dev/console 2>&1 &"
        ))?;
        eventually("the agent is ready", || vm.run("weave status").map(drop))
    }

    /// Creates a pod, and returns its address.
    fn attach(&self, vm: &Vm<'_>, name: &str) -> Result<String> {
        let mut object = json!({
            "metadata": { "namespace": "lab", "name": name, "labels": { "app": name } },
            "spec": { "nodeName": vm.name(), "containers": [] },
        });
        self.api.put("pods", object.clone());
        let conf = json!({ "cniVersion": "1.0.0", "name": "weave", "type": "weave-net" });
        let result: Value = serde_json::from_str(&vm.run(&format!(
            "{IP} netns add {name}
            echo '{conf}' | CNI_COMMAND=ADD CNI_CONTAINERID={name} CNI_IFNAME=eth0 CNI_NETNS=/run/netns/{name} CNI_PATH=/usr/bin \
                CNI_ARGS='IgnoreUnknown=1;K8S_POD_NAMESPACE=lab;K8S_POD_NAME={name}' weave-net"
        ))?)?;
        let address =
            result["ips"][0]["address"].as_str().and_then(|it| it.split('/').next()).context("no address")?;
        object["status"] = json!({ "podIPs": [{ "ip": address }] });
        self.api.put("pods", object);
        Ok(address.to_owned())
    }

    /// Fetches the file from the server, and compares it.
    fn fetch(&self, protocol: &str, server: &str) -> Result<()> {
        let socat = format!("socat -u {protocol}:{server}:80 -");
        self.one.run(&format!("{IP} netns exec client {socat} | cmp - {FILE}")).map(drop)
    }

    /// Sends the file to the server in small pieces, and compares what returns.
    fn echo(&self, server: &str) -> Result<()> {
        let socat = format!("socat -b 700 -t 20 - TCP:{server}:7,nodelay");
        self.one.run(&format!("{IP} netns exec client {socat} < {FILE} | cmp - {FILE}")).map(drop)
    }

    fn run_on_both(&self, script: &str) -> Result<()> {
        self.one.run(script)?;
        self.two.run(script).map(drop)
    }

    /// Sends traffic until these counters of the shortcut have risen on both nodes. Each echo must be right.
    fn wait_shortcut(&self, server: &str, counters: &[&str]) -> Result<()> {
        const MIN_PACKETS: u64 = 100;
        let caches = || -> Result<[Value; 2]> { Ok([flow_cache(&self.one)?, flow_cache(&self.two)?]) };
        let before = eventually("all earlier flows are counted", || {
            let shown = caches()?;
            ensure!(shown.iter().all(|cache| cache["flows"] == 0), "{shown:?}");
            Ok(shown)
        })?;
        let has_risen = |old: &Value, new: &Value| {
            counters.iter().all(|&counter| {
                let packets = |cache: &Value| cache["shortcut"][counter].as_u64().unwrap_or_default();
                packets(new) > packets(old) + MIN_PACKETS
            })
        };
        eventually("packets take the shortcut", || {
            // A wrong echo ends the wait.
            if let Err(error) = self.echo(server) {
                return Ok(Err(error));
            }
            let after = caches()?;
            ensure!(
                before.iter().zip(&after).all(|(old, new)| has_risen(old, new)),
                "{before:?}, then {after:?}"
            );
            Ok(Ok(()))
        })?
    }

    fn wait_obstacle(&self, server: &str, reason: &str) -> Result<()> {
        eventually(&format!("a flow is cached, and the status says `{reason}`"), || {
            self.echo(server)?;
            let shown = flow_cache(&self.one)?;
            ensure!(shown["shortcut"]["reason"] == reason, "{shown}");
            Ok(())
        })
    }

    /// Checks the shortcut while the virtio cards lose one offload after the other. They cannot switch off `rx`.
    fn check_offloads(&self, server: &str) -> Result<()> {
        // Checksums are computed and verified only from `tx off` on.
        for change in ["gro on", "tso off", "gso off", "rx-gro-hw off", "sg off", "tx off", "gro off"] {
            self.run_on_both(&format!("ethtool -K eth0 {change}"))?;
            // In the end, only the ordinary way verifies the checksums of arriving packets.
            let counters: &[&str] = if change == "gro off" { &["sent"] } else { &["sent", "received"] };
            self.wait_shortcut(server, counters).context(change)?;
            self.fetch("TCP", server).context(change)?;
        }
        for (vm, pod) in [(&self.one, "client"), (&self.two, "server")] {
            let errors = vm.run(&format!("nstat -as; {IP} netns exec {pod} nstat -as"))?;
            ensure!(!errors.contains("CsumErrors") && !errors.contains("InHdrErrors"), "{errors}");
        }
        self.run_on_both("ethtool -K eth0 tx on sg on tso on gso on gro on rx-gro-hw on")
    }

    /// Checks that a VLAN and a bond carry cached flows without the shortcut.
    fn check_stacked_uplinks(&self, server: &str) -> Result<()> {
        // The bond's port is a second VLAN, because the scripts arrive by the card itself.
        self.run_on_both(&format!(
            "{IP} link add link eth0 name vlan5 up type vlan id 5
            {IP} link add link eth0 name vlan6 type vlan id 6
            {IP} link add bond6 type bond mode active-backup
            {IP} link set vlan6 master bond6
            {IP} link set bond6 up"
        ))?;
        for (uplink, kind) in [("vlan5", "vlan"), ("bond6", "bond")] {
            for (from, to) in [(&self.one, &self.two), (&self.two, &self.one)] {
                from.run(&format!(
                    "{IP} route replace {} dev {uplink} src {}",
                    to.address(),
                    from.address()
                ))?;
            }
            self.wait_obstacle(server, &format!("the uplink {uplink} is a device of type {kind}"))?;
        }
        self.run_on_both(&format!("for name in bond6 vlan6 vlan5; do {IP} link delete $name; done"))?;
        eventually("the card carries the packets again", || self.echo(server))
    }

    /// Checks that IPsec ends the shortcut.
    fn check_ipsec(&self, server: &str) -> Result<()> {
        const KEY: &str = "0x0123456789abcdef0123456789abcdef01234567";
        self.wait_shortcut(server, &["sent", "received"])?;
        for vm in [&self.one, &self.two] {
            for (from, to) in [(&self.one, &self.two), (&self.two, &self.one)] {
                let ends = format!("src {} dst {}", from.address(), to.address());
                let direction = if from.name() == vm.name() { "out" } else { "in" };
                vm.run(&format!(
                    "{IP} xfrm state add {ends} proto esp spi 256 aead 'rfc4106(gcm(aes))' {KEY} 128
                    {IP} xfrm policy add {ends} proto 17 dport 6784 dir {direction} tmpl proto esp"
                ))?;
            }
        }
        let plain = Capture::start(self.lab.underlay(), self.one.name(), "udp port 6784")?;
        self.wait_obstacle(server, "the node has IPsec policies")?;
        let plain = plain.finish()?;
        ensure!(plain.is_empty(), "{plain:?}");
        self.run_on_both(&format!("{IP} xfrm policy flush"))
    }

    fn check_methods(&self, server: &str) -> Result<()> {
        for (method, block) in
            [("fastdp", ""), ("sleeve", "udp dport 6784 drop"), ("quic", BLOCK_TUNNEL_PORTS)]
        {
            self.lab.add_rules("ports", block)?;
            let cached_before = self.cached_packets()?;
            eventually(&format!("{method} carries TCP and SCTP, and the flow cache works"), || {
                self.fetch("TCP", server)?;
                self.fetch("SCTP", server)?;
                let peers = status(&self.one)?["router"]["peers"].clone();
                ensure!(peers[1]["method"]["name"] == method, "{peers}");
                // A fetch can have so few, large packets that its flow never counts as busy.
                self.echo(server)?;
                ensure!(
                    self.cached_packets()? > cached_before,
                    "{}",
                    status(&self.two)?["node"]["flow_cache"]
                );
                Ok(())
            })?;
        }
        self.lab.remove_rules("ports")
    }

    fn cached_packets(&self) -> Result<u64> {
        let packets = |vm| Ok(status(vm)?["node"]["flow_cache"]["packets"].as_u64().unwrap_or_default());
        [&self.one, &self.two].into_iter().map(packets).sum()
    }

    /// Runs a container of an OCI runtime in a new pod. It fetches the file from the server.
    fn check_runtime(&self, runtime: &str, server: &str) -> Result<()> {
        self.attach(&self.one, runtime)?;
        let fetch = format!("/busybox nc {server} 80 | /busybox cmp - /file");
        let config = json!({
            "ociVersion": "1.0.0",
            "root": { "path": "root" },
            "process": { "cwd": "/", "args": ["/busybox", "sh", "-c", fetch], "user": { "uid": 0, "gid": 0 } },
            "mounts": [
                { "destination": "/proc", "type": "proc", "source": "proc" },
                { "destination": "/dev", "type": "tmpfs", "source": "tmpfs" },
            ],
            "linux": { "namespaces": [
                { "type": "mount" }, { "type": "pid" }, { "type": "network", "path": format!("/run/netns/{runtime}") },
            ] },
        });
        self.one
            .run(&format!(
                "mkdir -p /{runtime}/root; cd /{runtime}; cp /bin/busybox root; cp {FILE} root/file
            echo '{config}' > config.json
            {runtime} run client"
            ))
            .map(drop)
    }

    /// Sends the outbound traffic of both pods through one node, and then through the other.
    fn check_routes(&self) -> Result<()> {
        let _partner = Server::start(self.lab.underlay(), "partner", PORT)?;
        for exit in [&self.one, &self.two] {
            let data = json!({ "routes.yaml": format!("- {{to: default, via: [{}]}}", exit.name()) });
            self.api.put("configmaps", json!({ "metadata": { "name": "weave-net-routes" }, "data": data }));
            for (vm, pod) in [(&self.one, "client"), (&self.two, "server")] {
                eventually(&format!("the partner sees {pod} as {}", exit.name()), || {
                    let socat = format!("socat -t 20 - TCP:{OUTSIDE}:{PORT},connect-timeout=5 < /dev/null");
                    let greeting = vm.run(&format!("{IP} netns exec {pod} {socat}"))?;
                    ensure!(greeting.contains(&format!(" {}:", exit.address())), "{greeting}");
                    Ok(())
                })?;
            }
        }
        self.api.delete("configmaps", "weave-net-routes");
        Ok(())
    }

    fn check_policy(&self, server: &str) -> Result<()> {
        let rule = json!({ "ports": [{ "protocol": "SCTP", "port": 80 }] });
        self.api.put("networkpolicies", json!({
            "metadata": { "namespace": "lab", "name": "only-sctp" },
            "spec": { "podSelector": { "matchLabels": { "app": "server" } }, "policyTypes": ["Ingress"], "ingress": [rule] },
        }));
        eventually("the policy denies TCP and allows SCTP", || {
            self.fetch("SCTP", server)?;
            let socat = format!("socat -T 5 -u TCP:{server}:80,connect-timeout=5 - 2>&1 > /dev/null");
            let printed = self.one.run(&format!("{IP} netns exec client {socat} || true"))?;
            ensure!(printed.contains("timed out"), "TCP is not dropped: {printed:?}");
            self.fetch("SCTP", server)
        })
    }
}

fn flow_cache(vm: &Vm<'_>) -> Result<Value> {
    Ok(status(vm)?["node"]["flow_cache"].clone())
}

fn status(vm: &Vm<'_>) -> Result<Value> {
    Ok(serde_json::from_str(&vm.run("weave status --json")?)?)
}
