//! Creates two or three network namespaces in a row, connected by veth pairs. They are removed when dropped.

use std::net::Ipv4Addr;

use weave_lab::TempNetns;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Side {
    A,
    B,
    /// Connected to B only.
    C,
}

impl Side {
    pub(super) fn other(self) -> Self {
        if self == Self::A { Self::B } else { Self::A }
    }

    pub(super) fn digit(self) -> u8 {
        match self {
            Self::A => 1,
            Self::B => 2,
            Self::C => 3,
        }
    }
}

pub(super) struct Lab(Vec<TempNetns>);

impl Lab {
    /// Creates A and B.
    pub(super) fn new() -> Self {
        let lab = Self(vec![TempNetns::new(), TempNetns::new()]);
        lab.join((Side::A, "veth0"), (Side::B, "veth0"));
        lab
    }

    /// Creates A, B and C in a row. A and C can reach only B.
    pub(super) fn row() -> Self {
        let lab = Self(vec![TempNetns::new(), TempNetns::new(), TempNetns::new()]);
        lab.join((Side::A, "veth0"), (Side::B, "veth0"));
        lab.join((Side::C, "veth0"), (Side::B, "veth1"));
        lab
    }

    /// Connects two sides, with addresses from the first one's network.
    fn join(&self, (one, link): (Side, &str), (other, other_link): (Side, &str)) {
        let name = self.namespace(other).name();
        self.run(one, &format!("ip link add {link} type veth peer name {other_link} netns {name}"));
        for (side, link) in [(one, link), (other, other_link)] {
            self.run(side, &format!("ip addr add {}/24 dev {link}", self.outer_towards(side, one)));
            self.run(side, &format!("ip link set {link} up"));
        }
        self.namespace(one).wait_for_links();
    }

    fn namespace(&self, side: Side) -> &TempNetns {
        &self.0[side as usize]
    }

    pub(super) fn outer(&self, side: Side) -> Ipv4Addr {
        self.outer_towards(side, side)
    }

    /// Returns the address of `side` in the network that it shares with `other`.
    pub(super) fn outer_towards(&self, side: Side, other: Side) -> Ipv4Addr {
        let net = if side == Side::C || other == Side::C { 78 } else { 77 };
        Ipv4Addr::new(192, 168, net, side.digit())
    }

    pub(super) fn run(&self, side: Side, command: &str) {
        self.namespace(side).run(command);
    }

    /// Calls `act` in the namespace. Sockets and devices that it creates stay there.
    pub(super) fn inside<T: Send>(&self, side: Side, act: impl FnOnce() -> T + Send) -> T {
        self.namespace(side).inside(act)
    }
}
