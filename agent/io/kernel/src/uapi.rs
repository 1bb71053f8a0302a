//! The kernel's constants for rtnetlink, xfrm, connection tracking and packet queues.
//!
//! Each has its name from the kernel's headers, and the type of the field that carries it.
//! [`weave_nftables::uapi`] has the constants for nftables.

#![expect(missing_docs, reason = "the kernel's headers document these names")]

// linux/netlink.h
pub use weave_nftables::uapi::NLM_F_REQUEST;
pub const NLMSGERR_ATTR_MSG: u16 = 1;

// linux/rtnetlink.h
pub const RT_TABLE_MAIN: u8 = libc::RT_TABLE_MAIN;
pub const RT_TABLE_LOCAL: u8 = libc::RT_TABLE_LOCAL;

pub const RTA_DST: u16 = libc::RTA_DST;
pub const RTA_OIF: u16 = libc::RTA_OIF;

pub const RTAX_MTU: u32 = 2;

pub const RTM_NEWLINK: u16 = libc::RTM_NEWLINK;
pub const RTM_DELLINK: u16 = libc::RTM_DELLINK;
pub const RTM_NEWADDR: u16 = libc::RTM_NEWADDR;
pub const RTM_DELADDR: u16 = libc::RTM_DELADDR;
pub const RTM_NEWROUTE: u16 = libc::RTM_NEWROUTE;
pub const RTM_DELROUTE: u16 = libc::RTM_DELROUTE;
pub const RTM_NEWNEIGH: u16 = libc::RTM_NEWNEIGH;
pub const RTM_DELNEIGH: u16 = libc::RTM_DELNEIGH;
pub const RTM_NEWRULE: u16 = libc::RTM_NEWRULE;
pub const RTM_DELRULE: u16 = libc::RTM_DELRULE;
pub const RTM_NEWNETCONF: u16 = libc::RTM_NEWNETCONF;
pub const RTM_GETMDB: u16 = libc::RTM_GETMDB;

pub const RTMGRP_TC: u32 = libc::RTMGRP_TC as u32;

pub const RTNLGRP_LINK: u32 = libc::RTNLGRP_LINK;
pub const RTNLGRP_NEIGH: u32 = libc::RTNLGRP_NEIGH;
pub const RTNLGRP_IPV4_IFADDR: u32 = libc::RTNLGRP_IPV4_IFADDR;
pub const RTNLGRP_IPV4_ROUTE: u32 = libc::RTNLGRP_IPV4_ROUTE;
pub const RTNLGRP_IPV4_RULE: u32 = libc::RTNLGRP_IPV4_RULE;
pub const RTNLGRP_IPV6_IFADDR: u32 = libc::RTNLGRP_IPV6_IFADDR;
pub const RTNLGRP_IPV6_ROUTE: u32 = libc::RTNLGRP_IPV6_ROUTE;
pub const RTNLGRP_IPV6_RULE: u32 = libc::RTNLGRP_IPV6_RULE;
pub const RTNLGRP_IPV4_NETCONF: u32 = libc::RTNLGRP_IPV4_NETCONF;
pub const RTNLGRP_IPV6_NETCONF: u32 = libc::RTNLGRP_IPV6_NETCONF;
pub const RTNLGRP_MDB: u32 = libc::RTNLGRP_MDB;

// linux/if_link.h, linux/if_arp.h and sys/socket.h
pub const AF_BRIDGE: u8 = libc::AF_BRIDGE as u8;
pub const ARPHRD_ETHER: u16 = libc::ARPHRD_ETHER;
pub const IFLA_IFNAME: u16 = 3;
pub const IFLA_MTU: u16 = 4;
pub const IFLA_MASTER: u16 = 10;

// linux/neighbour.h
pub const NDA_DST: u16 = libc::NDA_DST;
pub const NDA_LLADDR: u16 = libc::NDA_LLADDR;
pub const NDA_CACHEINFO: u16 = libc::NDA_CACHEINFO;
pub const NUD_INCOMPLETE: u16 = libc::NUD_INCOMPLETE;

// linux/netconf.h
pub const NETCONFA_IFINDEX: u16 = 1;
pub const NETCONFA_IFINDEX_ALL: u32 = u32::MAX;

// linux/if_bridge.h
pub const MDBA_MDB: u16 = 1;
pub const MDBA_MDB_ENTRY: u16 = 1;
pub const MDBA_MDB_ENTRY_INFO: u16 = 1;

// linux/xfrm.h
pub const XFRM_MSG_GETSPDINFO: u16 = 37;
pub const XFRMA_SPD_INFO: u16 = 1;
pub const XFRMGRP_POLICY: u32 = 8;

// linux/netfilter/nfnetlink_conntrack.h
pub const CTA_TUPLE_ORIG: u16 = 1;
pub const CTA_TUPLE_REPLY: u16 = 2;
pub const CTA_STATUS: u16 = 3;
pub const CTA_PROTOINFO: u16 = 4;
pub const CTA_HELP: u16 = 5;
pub const CTA_TIMEOUT: u16 = 7;
pub const CTA_MARK: u16 = 8;
pub const CTA_ID: u16 = 12;
pub const CTA_SEQ_ADJ_ORIG: u16 = 15;
pub const CTA_SEQ_ADJ_REPLY: u16 = 16;
pub const CTA_ZONE: u16 = 18;
pub const CTA_LABELS: u16 = 22;
pub const CTA_LABELS_MASK: u16 = 23;
pub const CTA_FILTER: u16 = 25;

pub const CTA_FILTER_ORIG_FLAGS: u16 = 1;
pub const CTA_FILTER_REPLY_FLAGS: u16 = 2;

pub const CTA_IP_V4_SRC: u16 = 1;
pub const CTA_IP_V4_DST: u16 = 2;
pub const CTA_IP_V6_SRC: u16 = 3;
pub const CTA_IP_V6_DST: u16 = 4;

pub const CTA_PROTOINFO_TCP: u16 = 1;
pub const CTA_PROTOINFO_TCP_STATE: u16 = 1;
pub const CTA_PROTOINFO_TCP_FLAGS_ORIGINAL: u16 = 4;
pub const CTA_PROTOINFO_TCP_FLAGS_REPLY: u16 = 5;

pub const CTA_PROTO_NUM: u16 = 1;
pub const CTA_PROTO_SRC_PORT: u16 = 2;
pub const CTA_PROTO_DST_PORT: u16 = 3;

pub const CTA_TUPLE_IP: u16 = 1;
pub const CTA_TUPLE_PROTO: u16 = 2;

pub const IPCTNL_MSG_CT_NEW: u16 = 0;
pub const IPCTNL_MSG_CT_GET: u16 = 1;
pub const IPCTNL_MSG_CT_DELETE: u16 = 2;
pub const IPCTNL_MSG_CT_GET_STATS: u16 = 5;

// linux/netfilter/nf_conntrack_common.h and nf_conntrack_tcp.h
pub const IP_CT_TCP_FLAG_WINDOW_SCALE: u8 = 0x1;
pub const IP_CT_TCP_FLAG_BE_LIBERAL: u8 = 0x8;
pub const IP_CT_TCP_FLAG_DATA_UNACKNOWLEDGED: u8 = 0x10;
pub const IP_CT_TCP_FLAG_MAXACK_SET: u8 = 0x20;
pub const IPS_SEEN_REPLY: u32 = 0x2;
pub const IPS_ASSURED: u32 = 0x4;
pub const IPS_SRC_NAT: u32 = 0x10;
pub const TCP_CONNTRACK_ESTABLISHED: u8 = 3;
pub const TCP_CONNTRACK_FIN_WAIT: u8 = 4;
pub const TCP_CONNTRACK_CLOSE_WAIT: u8 = 5;
pub const TCP_CONNTRACK_CLOSE: u8 = 8;

// linux/netfilter/nfnetlink_queue.h
pub const NFQA_PACKET_HDR: u16 = libc::NFQA_PACKET_HDR as u16;
pub const NFQA_VERDICT_HDR: u16 = libc::NFQA_VERDICT_HDR as u16;
pub const NFQA_PAYLOAD: u16 = libc::NFQA_PAYLOAD as u16;
pub const NFQA_CFG_CMD: u16 = libc::NFQA_CFG_CMD as u16;
pub const NFQA_CFG_F_FAIL_OPEN: u32 = libc::NFQA_CFG_F_FAIL_OPEN as u32;
pub const NFQA_CFG_PARAMS: u16 = libc::NFQA_CFG_PARAMS as u16;
pub const NFQA_CFG_QUEUE_MAXLEN: u16 = libc::NFQA_CFG_QUEUE_MAXLEN as u16;
pub const NFQA_CFG_MASK: u16 = libc::NFQA_CFG_MASK as u16;
pub const NFQA_CFG_FLAGS: u16 = libc::NFQA_CFG_FLAGS as u16;
pub const NFQNL_CFG_CMD_BIND: u8 = libc::NFQNL_CFG_CMD_BIND as u8;
pub const NFQNL_COPY_PACKET: u8 = libc::NFQNL_COPY_PACKET as u8;
pub const NFQNL_MSG_PACKET: u16 = libc::NFQNL_MSG_PACKET as u16;
pub const NFQNL_MSG_VERDICT: u16 = libc::NFQNL_MSG_VERDICT as u16;
pub const NFQNL_MSG_CONFIG: u16 = libc::NFQNL_MSG_CONFIG as u16;
pub const NFQNL_MSG_VERDICT_BATCH: u16 = libc::NFQNL_MSG_VERDICT_BATCH as u16;
