// Reads the headers of a packet, for the programs of the flow cache.
//
// Without CAP_PERFMON, the kernel puts a speculation barrier behind the first write to each slot of the stack. So the
// headers are copied into a map, not onto the stack.

#pragma once
#include "common.h"

enum { ETHERNET_LEN = 14, UDP_LEN = 8, TCP_LEN = 20, UDP_CHECKSUM = 6, TCP_CHECKSUM = 16 };

static long (*const store)(struct __sk_buff *, __u32 at, const void *from, __u32 len, __u64 flags) =
    (void *)BPF_FUNC_skb_store_bytes;
static long (*const update_checksum)(struct __sk_buff *, __u32 at, __u64 from, __u64 to, __u64 flags) =
    (void *)BPF_FUNC_l4_csum_replace;

struct macs {
    __u16 words[6];
};

struct ends {
    struct addresses addresses;
    __u32 ports;
};

// One direction of a connection, as its packets arrive. It has all fields that the guard and the check of sources read.
struct flow {
    __u32 device;
    struct macs macs;
    __u16 type, protocol;
    struct ends ends;
};

struct packet {
    struct flow flow;
    // The key of `weave_tun`. On the stack, it would cost a barrier.
    __u32 zero;
    // The length of the largest packet that this one becomes on a wire.
    __u32 segment;
    // TCP only: the sequence number, and the length of the data.
    __u32 sequence, data_len;
    __u8 ttl, dscp, flags, link_len, padding[2];
    // A copy of the headers. A packet of `weave-tun` has no Ethernet header, so its MAC addresses are zero.
    struct macs macs;
    __u16 type;
    union {
        struct ipv4 v4;
        struct ipv6 v6;
    };
};

// The index of `weave-tun`. The agent sets it.
struct map SECTION("maps") weave_tun = {BPF_MAP_TYPE_ARRAY, sizeof(__u32), sizeof(__u32), 1, 0};

INLINE int are_equal(const struct ends *one, const struct ends *other) {
    __u32 difference = one->ports ^ other->ports;
#pragma unroll
    for (int word = 0; word < 4; word++) {
        difference |= one->addresses.source[word] ^ other->addresses.source[word];
        difference |= one->addresses.destination[word] ^ other->addresses.destination[word];
    }
    return !difference;
}

INLINE int read_transport(struct __sk_buff *skb, struct packet *packet, const struct transport *header, __u32 ip_len) {
    __u32 len = skb->len - packet->link_len, header_len = UDP_LEN;
    packet->flags = 0;
    if (packet->flow.protocol == TCP) {
        header_len = (header->offset >> 4) * 4;
        packet->flags = header->flags;
        packet->sequence = __builtin_bswap32(header->sequence);
        packet->data_len = len - ip_len - header_len;
        if (header_len < TCP_LEN)
            return 0;
    } else if (packet->flow.protocol != UDP) {
        return 0;
    }
    packet->flow.ends.ports = header->ports;
    packet->segment = skb->gso_size ? ip_len + header_len + skb->gso_size : len;
    return len >= ip_len + header_len;
}

INLINE int copy_start(struct __sk_buff *skb, void *to, __u32 max_len) {
    // Otherwise clang merges both calls, and computes `to` from a variable. Older verifiers allow that only with CAP_PERFMON.
    asm volatile("" : "+r"(to));
    __u64 len = skb->len;
    if (len > max_len)
        len = max_len;
    return len >= ETHERNET_LEN && !load(skb, 0, to, len);
}

INLINE int copy_headers(struct __sk_buff *skb, struct packet *packet) {
    const __u32 longest = offsetof(struct ipv6, transport.flags) + 1;
    const __u32 *tun = lookup(&weave_tun, &packet->zero);
    if (tun && *tun == skb->ifindex) {
        packet->link_len = 0;
        packet->macs = (struct macs){0};
        packet->type = skb->protocol;
        return copy_start(skb, &packet->v6, longest);
    }
    packet->link_len = ETHERNET_LEN;
    return copy_start(skb, &packet->macs, ETHERNET_LEN + longest);
}

// Returns whether this is TCP or UDP without a VLAN tag, IP options, extension headers and fragments.
INLINE int read_packet(struct __sk_buff *skb, struct packet *packet) {
    if (skb->vlan_present || !copy_headers(skb, packet))
        return 0;
    struct flow *flow = &packet->flow;
    flow->device = skb->ifindex;
    flow->macs = packet->macs;
    flow->type = packet->type;
    if (packet->type == BIG_ENDIAN16(IPV4)) {
        const struct ipv4 *ip = &packet->v4;
        if (ip->version != VERSION4_WITHOUT_OPTIONS || ip->fragment & BIG_ENDIAN16(FRAGMENT_BITS))
            return 0;
        flow->protocol = ip->protocol;
        __builtin_memset(&flow->ends.addresses, 0, sizeof(struct addresses));
        flow->ends.addresses.source[0] = ip->source;
        flow->ends.addresses.destination[0] = ip->destination;
        packet->ttl = ip->ttl;
        packet->dscp = ip->tos >> 2;
        return read_transport(skb, packet, &ip->transport, offsetof(struct ipv4, transport));
    }
    const struct ipv6 *ip = &packet->v6;
    const __u16 start = BIG_ENDIAN16(ip->version_and_class);
    if (packet->type != BIG_ENDIAN16(IPV6) || start >> 12 != 6)
        return 0;
    flow->protocol = ip->protocol;
    flow->ends.addresses = ip->addresses;
    packet->ttl = ip->ttl;
    packet->dscp = start >> 6 & 0x3f;
    return read_transport(skb, packet, &ip->transport, offsetof(struct ipv6, transport));
}
