//! Compares the kernel with [`Ruleset::allows`], and differences with whole tables, for random rulesets.

use super::*;

const ROUNDS: u32 = 60;
const PORTS: std::ops::Range<u16> = 5000..5004;
/// The last bytes of the addresses that the client and the server have.
const HOSTS: std::ops::Range<u8> = 2..5;

/// Random numbers that repeat in each run (a linear congruential generator).
struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        usize::try_from(self.0 >> 33).unwrap() % limit
    }

    fn one_of<T: Clone>(&mut self, list: &[T]) -> T {
        list[self.below(list.len())].clone()
    }

    fn some_of<T: Clone + Ord>(&mut self, list: &[T]) -> BTreeSet<T> {
        list.iter().filter(|_| self.below(3) == 0).cloned().collect()
    }

    fn port_range(&mut self) -> PortRange {
        let first = 4999 + u16::try_from(self.below(5)).unwrap();
        let last = first + u16::try_from(self.below(3)).unwrap();
        PortRange { protocol: self.one_of(&[Protocol::Udp, Protocol::Udp, Protocol::Tcp]), first, last }
    }

    fn elements(&mut self, set: usize) -> Elements {
        let hosts = hosts();
        match set {
            0 | 1 => Elements::Addresses(Arc::new(self.some_of(&hosts))),
            2 | 3 => Elements::Ports(Arc::new([self.port_range()].into())),
            4 | 5 => {
                let all: Vec<_> = hosts
                    .iter()
                    .flat_map(|&host| {
                        PORTS.map(move |port| PodPort { address: host, protocol: Protocol::Udp, port })
                    })
                    .collect();
                Elements::PodPorts(Arc::new(self.some_of(&all)))
            }
            _ => {
                let mut block = |net| {
                    let first = HOSTS.start + u8::try_from(self.below(3)).unwrap();
                    let last = first + u8::try_from(self.below(3)).unwrap();
                    ([10, net, 0, first].into(), [10, net, 0, last].into())
                };
                Elements::Blocks(Arc::new([block(1), block(2)].into()))
            }
        }
    }

    fn chain(&mut self, direction: Direction) -> Arc<Chain> {
        let rules: Vec<ChainRule> = (0..self.below(4))
            .map(|_| {
                let conditions: Vec<Condition> = (0..self.below(3))
                    .map(|_| match self.below(9) {
                        8 => Condition::Itself,
                        0 => Condition::Peer("set0".to_owned()),
                        1 => Condition::OtherPeer("set1".to_owned()),
                        set @ (2 | 3) => Condition::Port(format!("set{set}")),
                        set => Condition::PeerAndPort(format!("set{set}")),
                    })
                    .collect();
                let next = if direction == Direction::Egress { "last_egress" } else { "last_ingress" };
                let goto = ChainVerdict::Goto(next.to_owned());
                rule(conditions, self.one_of(&[ChainVerdict::Allow, ChainVerdict::Deny, goto]))
            })
            .collect();
        chain(direction, rules)
    }

    /// Changes a ruleset as updates of policies do: sets keep their names, chains get new ones.
    fn change(&mut self, ruleset: &Ruleset, round: u32) -> Ruleset {
        let mut changed = ruleset.clone();
        for set in 0..8 {
            if round == 0 || self.below(4) == 0 {
                changed.sets.insert(format!("set{set}"), self.elements(set));
            }
        }
        changed.sets.insert(format!("round{round}"), addresses([CLIENT]));
        changed.sets.remove(&format!("round{}", round.wrapping_sub(2)));
        let last = rule([Condition::Port("set3".to_owned())], ChainVerdict::Deny);
        changed.chains.insert("last_egress".to_owned(), chain(Direction::Egress, [last.clone()]));
        changed.chains.insert("last_ingress".to_owned(), chain(Direction::Ingress, [last]));
        for (direction, net) in [(Direction::Egress, 1), (Direction::Ingress, 2)] {
            for host in HOSTS {
                let name = format!("{direction:?}{host}_{round}");
                let pods =
                    if direction == Direction::Egress { &mut changed.egress } else { &mut changed.ingress };
                let pod = Ipv4Addr::new(10, net, 0, host);
                match self.below(4) {
                    0 => drop(pods.remove(&pod)),
                    1 => {
                        pods.insert(pod, name.clone());
                        changed.chains.insert(name, self.chain(direction));
                    }
                    _ => {}
                }
            }
        }
        let used: BTreeSet<String> =
            changed.egress.values().chain(changed.ingress.values()).cloned().collect();
        changed.chains.retain(|name, _| name.starts_with("last") || used.contains(name));
        changed
    }
}

fn hosts() -> Vec<Ipv4Addr> {
    [1, 2].into_iter().flat_map(|net| HOSTS.map(move |host| Ipv4Addr::new(10, net, 0, host))).collect()
}

/// Sends a packet from each address of the client to each address and port of the server. Returns those that arrive.
fn arriving(senders: &[UdpSocket], receivers: &[UdpSocket], router: &UdpSocket) -> BTreeSet<(u8, u8, u16)> {
    let mut arrived = BTreeSet::new();
    for sender in senders {
        for receiver in receivers {
            sender.send_to(b"?", receiver.local_addr().unwrap()).unwrap();
        }
    }
    let last_byte = |address: std::net::SocketAddr| match address.ip() {
        IpAddr::V4(address) => address.octets()[3],
        IpAddr::V6(_) => 0,
    };
    for receiver in receivers {
        // Packets of the node always arrive. This one is the last, because a veth pair keeps the order.
        let here = receiver.local_addr().unwrap();
        router.send_to(b".", here).unwrap();
        let mut byte = [0];
        while let (_, sender) = receiver.recv_from(&mut byte).unwrap()
            && byte != *b"."
        {
            arrived.insert((last_byte(sender), last_byte(here), here.port()));
        }
    }
    arrived
}

/// Returns the table as nft lists it, without handles, and sorted except for the rules of a chain.
fn normalized(host: &Host) -> Vec<serde_json::Value> {
    let mut listed = host.json("nft -j list table inet weave_policy");
    let mut objects: Vec<serde_json::Value> = listed["nftables"].as_array_mut().unwrap().split_off(1);
    for object in &mut objects {
        for (_, fields) in object.as_object_mut().unwrap() {
            fields.as_object_mut().unwrap().remove("handle");
            if fields["name"]
                .as_str()
                .is_some_and(|name| name.starts_with("denied") || name.starts_with("flow_"))
            {
                fields.as_object_mut().unwrap().remove("elem");
            }
            if let Some(elements) = fields.get_mut("elem").and_then(serde_json::Value::as_array_mut) {
                elements.sort_by_key(ToString::to_string);
            }
        }
    }
    objects.sort_by_key(|object| {
        let (kind, fields) = object.as_object().unwrap().iter().next().unwrap();
        (kind.clone(), fields["name"].to_string(), fields["chain"].to_string())
    });
    objects
}

#[test]
#[ignore = "needs root: make test"]
fn random_changes_have_the_same_result_as_a_new_table() {
    let _lab = lab();
    let network = network();
    for host in HOSTS.skip(1) {
        network.client.run(&format!("ip address add 10.1.0.{host}/24 dev eth0"));
        network.server.run(&format!("ip address add 10.2.0.{host}/24 dev eth0"));
    }
    let bind = |host: &Host, address: Ipv4Addr, port| {
        let socket = host.inside(move || UdpSocket::bind((address, port))).unwrap();
        socket.set_read_timeout(Some(deadline())).unwrap();
        socket
    };
    let senders: Vec<_> = HOSTS.map(|host| bind(&network.client, [10, 1, 0, host].into(), 4000)).collect();
    let server = |host: u8| PORTS.map(move |port| (Ipv4Addr::new(10, 2, 0, host), port));
    let receivers: Vec<_> =
        HOSTS.flat_map(server).map(|(address, port)| bind(&network.server, address, port)).collect();
    let router = bind(&network.router, Ipv4Addr::UNSPECIFIED, 4000);

    let mut table = network.table();
    let (mut ruleset, mut random, mut allowed_packets) = (Ruleset::default(), Random(7), 0);
    for round in 0..ROUNDS {
        ruleset = random.change(&ruleset, round);
        table.apply(&ruleset).unwrap();
        assert!(table.is_in_kernel(&ruleset).unwrap(), "round {round}");
        let is_allowed = |&(from, to, port): &(u8, u8, u16)| {
            ruleset.allows(&Packet {
                source: [10, 1, 0, from].into(),
                destination: [10, 2, 0, to].into(),
                protocol: Protocol::Udp,
                port,
            })
        };
        let all = HOSTS.flat_map(|from| HOSTS.flat_map(move |to| PORTS.map(move |port| (from, to, port))));
        let allowed: BTreeSet<_> = all.filter(is_allowed).collect();
        assert_eq!(arriving(&senders, &receivers, &router), allowed, "round {round}: {ruleset:#?}");
        allowed_packets += allowed.len();
    }
    let all_packets = usize::try_from(ROUNDS).unwrap() * senders.len() * receivers.len();
    assert!(
        allowed_packets > all_packets / 10 && allowed_packets < all_packets * 9 / 10,
        "{allowed_packets}"
    );

    let by_changes = normalized(&network.router);
    table.replace(&ruleset).unwrap();
    assert_eq!(by_changes, normalized(&network.router));
}
