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
    /// `None` if the connection failed before the other peer had named itself.
    pub(crate) caller: Option<(PeerName, Nickname)>,
    pub(crate) reason: Reason,
    until: Instant,
}

/// What [`Rejections::note`] has done with a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Noted {
    /// It is the first of its IP address, or its reason has another text than the last one.
    New,
    /// It has replaced one with the same text.
    Repeated,
    /// It was dropped, because [`MAX_SHOWN`] other addresses are shown.
    NoRoom,
}

/// The last rejection of each IP address. The port is ignored, because it may differ with each attempt.
#[derive(Debug, Default)]
pub(crate) struct Rejections {
    by_ip: BTreeMap<IpAddr, Rejection>,
}

impl Rejections {
    /// Shows a connection for [`DISPLAY_TIME`], in place of the last one from its IP address.
    pub(crate) fn note(
        &mut self,
        addr: SocketAddr,
        caller: Option<(PeerName, Nickname)>,
        reason: Reason,
        now: Instant,
    ) -> Noted {
        if self.by_ip.len() >= MAX_SHOWN && !self.by_ip.contains_key(&addr.ip()) {
            return Noted::NoRoom;
        }

        let is_new = self.by_ip.get(&addr.ip()).is_none_or(|last| last.reason.text != reason.text);
        self.by_ip.insert(addr.ip(), Rejection { addr, caller, reason, until: now + DISPLAY_TIME });
        if is_new { Noted::New } else { Noted::Repeated }
    }

    /// Forgets the failures of an address with which there is a link now.
    pub(crate) fn forget(&mut self, addr: SocketAddr) {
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
