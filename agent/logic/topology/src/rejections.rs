//! The inbound connections that failed or were refused recently, for `weave status connections`.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use weave_proto::{Nickname, PeerName};

use crate::Reason;

/// How long a failed connection is shown. A refused peer dials every 30 s, so it is shown for as long as it
/// dials.
pub(crate) const DISPLAY_TIME: Duration = Duration::from_secs(90);
/// The maximum number of addresses that are shown, so that strangers cannot fill the memory.
const MAX_SHOWN: usize = 64;

/// An inbound connection that did not become a link.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Rejection {
    pub(crate) addr: SocketAddr,
    pub(crate) caller: Option<(PeerName, Nickname)>,
    pub(crate) reason: Reason,
    until: Instant,
}

#[derive(Debug, Default)]
pub(crate) struct Rejections {
    by_ip: BTreeMap<IpAddr, Rejection>,
}

impl Rejections {
    /// Notes a connection. Returns whether its text differs from the last one of this address.
    pub(crate) fn note(
        &mut self,
        addr: SocketAddr,
        caller: Option<(PeerName, Nickname)>,
        reason: Reason,
        now: Instant,
    ) -> bool {
        if self.by_ip.len() >= MAX_SHOWN && !self.by_ip.contains_key(&addr.ip()) {
            return false;
        }

        let is_new = self.by_ip.get(&addr.ip()).is_none_or(|last| last.reason.text != reason.text);
        self.by_ip.insert(addr.ip(), Rejection { addr, caller, reason, until: now + DISPLAY_TIME });
        is_new
    }

    /// Forgets the failures of an address with which there is a link now.
    pub(crate) fn clear(&mut self, addr: SocketAddr) {
        self.by_ip.remove(&addr.ip());
    }

    pub(crate) fn expire(&mut self, now: Instant) {
        self.by_ip.retain(|_, rejection| now < rejection.until);
    }

    pub(crate) fn next_expiry(&self) -> Option<Instant> {
        self.by_ip.values().map(|rejection| rejection.until).min()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Rejection> {
        self.by_ip.values()
    }
}
