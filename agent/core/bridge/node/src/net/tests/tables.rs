//! Compares the agent's nftables tables with those that `nft` creates from the golden file.

use netlink_sys::protocols::NETLINK_NETFILTER;
use rustix::io::Errno;
use weave_kernel::{Netlink, errno};
use weave_nftables::uapi::{
    NFT_PAYLOAD_CSUM_INET, NFT_PAYLOAD_L4CSUM_PSEUDOHDR, NFTA_PAYLOAD_CSUM_FLAGS, NFTA_PAYLOAD_CSUM_OFFSET,
    NFTA_PAYLOAD_CSUM_TYPE,
};
use weave_nftables::{Batch, Object, TableFamily, attributes, kind};

use crate::firewall::{self, ObservedRuleset, observe};
use crate::net::lab::*;

/// Runs `load` in a new namespace, and returns the tables that it created.
fn loaded(load: impl FnOnce(&Host)) -> ObservedRuleset {
    let host = Host::new();
    load(&host);
    host.inside(|| observe::observe(&Netlink::open(NETLINK_NETFILTER).unwrap()).unwrap())
}

/// Returns an object without handles, use counts and nft's user data.
fn description(object: &Object) -> (String, Vec<(u16, Vec<u8>)>) {
    let describing: &[u16] = match object.kind {
        kind::TABLE => &[1, 2],
        kind::CHAIN => &[1, 3, 4, 5, 7],
        kind::RULE => &[1, 2, 4],
        kind::SET => &[1, 2, 3, 4, 5, 6, 9],
        _ => &[1, 2, 3],
    };
    let mut described = Vec::new();
    for (kind, value) in attributes(&object.attributes) {
        if describing.contains(&kind) {
            described.push((kind, value.to_vec()));
        }
    }
    (object.to_string(), described)
}

/// Returns the object with the checksum update that nft 1.1 and the agent use when they write a UDP port. That of
/// nft 1.0 would damage a datagram without a checksum.
fn with_recent_udp_checksum(object: &Object) -> Object {
    let encode = |values: [u32; 3]| {
        let kinds = [NFTA_PAYLOAD_CSUM_TYPE, NFTA_PAYLOAD_CSUM_OFFSET, NFTA_PAYLOAD_CSUM_FLAGS];
        let mut bytes = Vec::new();
        for (kind, value) in kinds.into_iter().zip(values) {
            bytes.extend([8, kind].map(u16::to_ne_bytes).concat());
            bytes.extend(value.to_be_bytes());
        }
        bytes
    };
    let (old, recent) = (encode([NFT_PAYLOAD_CSUM_INET, 6, 0]), encode([0, 0, NFT_PAYLOAD_L4CSUM_PSEUDOHDR]));
    let mut object = object.clone();
    if let Some(start) = object.attributes.windows(old.len()).position(|bytes| bytes == old) {
        object.attributes[start..start + old.len()].copy_from_slice(&recent);
    }
    object
}

#[test]
#[ignore = "needs root: make test"]
fn tables_are_identical_to_those_of_the_golden_file() {
    let _lab = lab();
    for mesh_range in ["10.32.0.0/12", "10.0.0.0/8"] {
        let mut golden = firewall::render::tests::GOLDEN.replace("10.32.0.0/12", mesh_range);
        if mesh_range == "10.0.0.0/8" {
            // Raw matches hold the mask of a block, and the range, as numbers.
            golden = golden.replace("0xfffff000", "0xffff0000");
            golden = golden.replace("@nh,128,32 & 0xfff00000 == 0x0a200000", "@nh,128,8 0x0a");
        }
        let by_nft = loaded(|host| drop(host.shell(&format!("nft -f - <<'end'\n{golden}\nend"))));
        let spec = crate::spec::NodeSpec { mesh_range: cidr(mesh_range), ..firewall::render::tests::spec() };
        let desired = firewall::desired(&spec);
        let transaction = desired.transaction();
        let by_us = loaded(|host| {
            host.inside(move || Netlink::open(NETLINK_NETFILTER).unwrap().transaction(&transaction).unwrap());
        });
        // The golden file has the prefix lengths and blocks of its own range.
        let is_own = mesh_range == "10.32.0.0/12";
        let [ours, theirs] = [&by_us, &by_nft].map(|tables| {
            let objects = tables.objects.iter().filter(|object| is_own || object.name() != "from_tunnel");
            objects.map(|object| description(&with_recent_udp_checksum(object))).collect::<Vec<_>>()
        });
        for (number, (ours, theirs)) in ours.iter().zip(&theirs).enumerate() {
            assert_eq!(ours, theirs, "object {number}");
        }
        assert_eq!(ours.len(), theirs.len());
        if is_own {
            assert_eq!(by_us.sets, by_nft.sets);
        }
        assert_eq!(firewall::replacement_or_additions(&desired, &by_us), None);
    }
}

#[test]
#[ignore = "needs root: make test"]
fn transaction_with_many_errors_reports_the_first_and_blocks_nothing() {
    let _lab = lab();
    Host::new().inside(|| {
        let netfilter = Netlink::open(NETLINK_NETFILTER).unwrap();
        let mut batch = Batch::new();
        (0..2000).for_each(|_| batch.delete_table(TableFamily::Inet, "missing"));
        let error = netfilter.transaction(&batch.finish()).unwrap_err();
        assert_eq!(errno(&error), Some(Errno::NOENT), "{error}");
        netfilter.transaction(&firewall::desired(&firewall::render::tests::spec()).transaction()).unwrap();
    });
}
