//! Selects the UDP port on which the method `sleeve` sends to a peer (docs/adr/0007).
//!
//! The control plane probes `sleeve` as one path. After a request without a reply, the next one is sent on both
//! ports. A reply returns on the port of its request, so it proves both directions. The caller reports only
//! the smallest probes, because large ones may exceed the MTU.

use std::ops::{Index, IndexMut};

/// While the link's port is selected, one in so many requests also tries sleeve's own port.
const RETRY_EVERY: u8 = 16;

/// After so many requests in a row on the other port, the peer has selected that one. Two would not prove
/// that: a peer can send two in a row on the port that it is about to give up.
const REQUESTS_TO_FOLLOW: u8 = 3;

/// A local UDP port for records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Port {
    /// Sleeve's own port, 6785. It is preferred.
    #[default]
    Sleeve,
    /// The port of the links, which records share with QUIC.
    Link,
}

impl Port {
    /// Both ports, the preferred one first.
    pub const ALL: [Self; 2] = [Self::Sleeve, Self::Link];
}

/// One value per port, in the order of [`Port::ALL`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PerPort<T>(pub [T; 2]);

impl<T> Index<Port> for PerPort<T> {
    type Output = T;

    fn index(&self, port: Port) -> &T {
        &self.0[port as usize]
    }
}

impl<T> IndexMut<Port> for PerPort<T> {
    fn index_mut(&mut self, port: Port) -> &mut T {
        &mut self.0[port as usize]
    }
}

/// The port for the records of one session.
#[derive(Debug, Clone, Copy, Default)]
pub struct PortChoice {
    selected: Port,
    /// Whether the selected port has had a reply since the last request.
    has_reply: bool,
    /// Wraps around, because only its remainder by [`RETRY_EVERY`] matters.
    sent_requests: u8,
    /// How many requests of the peer have arrived in a row on the port that is not selected.
    requests_on_other_port: u8,
}

impl PortChoice {
    /// Creates a choice that uses `selected` until a reply arrives.
    pub fn new(selected: Port) -> Self {
        Self { selected, ..Self::default() }
    }

    /// Returns the port for packets.
    pub const fn selected(&self) -> Port {
        self.selected
    }

    /// Notes that a request is due, and returns the ports to send it on.
    pub fn start_request(&mut self) -> &'static [Port] {
        self.sent_requests = self.sent_requests.wrapping_add(1);
        let had_reply = std::mem::take(&mut self.has_reply);
        match self.selected {
            Port::Sleeve if had_reply => &[Port::Sleeve],
            Port::Link if had_reply && !self.sent_requests.is_multiple_of(RETRY_EVERY) => &[Port::Link],
            Port::Sleeve | Port::Link => &Port::ALL,
        }
    }

    /// Selects the port of a reply, unless the preferred one has replied, too.
    pub fn handle_reply(&mut self, port: Port) {
        if port == Port::Sleeve || !self.has_reply {
            self.selected = port;
            self.has_reply = true;
            self.requests_on_other_port = 0;
        }
    }

    /// Follows the peer's choice. On an idle path, only one end may probe, and a NAT stays open only for the
    /// port of its requests.
    pub fn handle_request(&mut self, port: Port) {
        self.requests_on_other_port = if port == self.selected { 0 } else { self.requests_on_other_port + 1 };
        if self.requests_on_other_port == REQUESTS_TO_FOLLOW {
            *self = Self::new(port);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends a request that gets replies on the `open` ports, in their order. Returns the number of sent
    /// datagrams.
    fn probe(choice: &mut PortChoice, open: &[Port]) -> usize {
        let ports = choice.start_request();
        for &port in open.iter().filter(|port| ports.contains(port)) {
            choice.handle_reply(port);
        }
        ports.len()
    }

    #[test]
    fn own_port_wins_in_any_order_and_is_probed_alone() {
        for open in [Port::ALL, [Port::Link, Port::Sleeve]] {
            let mut choice = PortChoice::default();
            assert_eq!(probe(&mut choice, &open), 2);
            // Enough requests for their counter to wrap around.
            for _ in 0..300 {
                assert_eq!(probe(&mut choice, &open), 1);
                assert_eq!(choice.selected(), Port::Sleeve);
            }
        }
    }

    #[test]
    fn blocked_port_costs_one_request_and_is_tried_again() {
        let mut choice = PortChoice::default();
        probe(&mut choice, &Port::ALL);
        assert_eq!([probe(&mut choice, &[Port::Link]), probe(&mut choice, &[Port::Link])], [1, 2]);
        assert_eq!(choice.selected(), Port::Link);
        let sent: usize = (0..RETRY_EVERY).map(|_| probe(&mut choice, &Port::ALL)).sum();
        assert_eq!((sent, choice.selected()), (usize::from(RETRY_EVERY) + 1, Port::Sleeve));
    }

    #[test]
    fn silent_end_follows_only_a_peer_that_has_chosen() {
        let mut choice = PortChoice::default();
        for port in [Port::Link, Port::Link, Port::Sleeve, Port::Link, Port::Link] {
            choice.handle_request(port);
            assert_eq!(choice.selected(), Port::Sleeve);
        }
        choice.handle_request(Port::Link);
        assert_eq!(choice.selected(), Port::Link);
    }
}
