//! Finds out whether the node uses IPsec, by the netlink protocol of xfrm.

use std::io;

use netlink_sys::protocols::NETLINK_XFRM;
use weave_kernel::uapi::{NLM_F_REQUEST, XFRM_MSG_GETSPDINFO, XFRMA_SPD_INFO, XFRMGRP_POLICY};
use weave_kernel::{Netlink, attribute};

use crate::notifications::Notifications;

/// The length of a netlink header and one word of flags.
const REQUEST_LEN: usize = 20;
/// `struct xfrmu_spdinfo` begins with six numbers: the policies of the node and those of sockets, in three
/// directions.
const COUNTS_LEN: usize = 24;

pub(crate) struct Ipsec {
    requests: Netlink,
    /// The changes of the policies.
    pub(crate) changes: Notifications,
}

impl Ipsec {
    pub(crate) fn open() -> io::Result<Self> {
        let changes = Notifications::subscribe(NETLINK_XFRM, XFRMGRP_POLICY)?;
        Ok(Self { requests: Netlink::open(NETLINK_XFRM)?, changes })
    }

    /// Returns whether the node or one of its sockets has a policy.
    pub(crate) fn has_policies(&self) -> io::Result<bool> {
        let mut request = (REQUEST_LEN as u32).to_ne_bytes().to_vec();
        request.extend(XFRM_MSG_GETSPDINFO.to_ne_bytes());
        request.extend(NLM_F_REQUEST.to_ne_bytes());
        // The sequence number, the port ID and the word of flags are 0.
        request.resize(REQUEST_LEN, 0);
        let reply = self.requests.get(&request)?;

        let info = attribute(reply.attributes(), XFRMA_SPD_INFO).ok_or(io::ErrorKind::InvalidData)?;
        let counts = info.get(..COUNTS_LEN).ok_or(io::ErrorKind::InvalidData)?;
        Ok(counts.iter().any(|&byte| byte != 0))
    }
}
