// Reads the headers of a packet, for the programs of the flow cache.
//
// Without CAP_PERFMON, the kernel puts a speculation barrier behind the first write to each slot of the stack. So the
// headers are copied into a map, not onto the stack.

#pragma once
#include "common.h"

// Keeps clang from merging the reads of two branches into one with a variable offset. Older verifiers allow that only with CAP_PERFMON.
#define READ_HERE(field) ({ __u32 value = (field); asm volatile("" : "+r"(value)); value; })

// How long the programs repeat what happened to a packet, in nanoseconds.
#define LEASE 100000000

// The verdicts of TCX.
enum { NEXT = -1, DROP = 2 };
enum { ETHERNET_LEN = 14, UDP_LEN = 8, TCP_LEN = 20, UDP_CHECKSUM = 6, TCP_CHECKSUM = 16 };
enum { MAX_HEADERS_LEN = offsetof(struct ipv6, transport.flags) + 1 };

static long (*const redirect)(__u32 device, __u64 flags) = (void *)BPF_FUNC_redirect;
static long (*const store)(struct __sk_buff *, __u32 at, const void *from, __u32 len, __u64 flags) =
    (void *)BPF_FUNC_skb_store_bytes;
static long (*const update_checksum)(struct __sk_buff *, __u32 at, __u64 from, __u64 to, __u64 flags) =
    (void *)BPF_FUNC_l4_csum_replace;

struct mac {
    __u16 words[3];
};

struct macs {
    struct mac destination, source;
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

// The headers before the frame in a VXLAN packet over IPv4 (RFC 7348). No field is aligned to more than 16 bits.
struct outer {
    struct macs macs;
    __u16 type;
    __u8 version, tos;
    __u16 len, id, fragment;
    __u8 ttl, protocol;
    __u16 checksum, addresses[4];
    __u16 source_port, port, udp_len, udp_checksum;
    __u16 vxlan[4];
};

struct packet {
    struct flow flow;
    // The length of the largest packet that this one becomes on a wire.
    __u32 segment;
    // TCP only: the sequence number, and the length of the data.
    __u32 sequence, data_len;
    __u8 ttl, dscp, flags;
    // The length of all headers before the pod's IP header.
    __u8 link_len;
    struct outer outer;
    // A copy of the headers. A packet of `weave-tun` has no Ethernet header, so its MAC addresses are zero.
    struct macs macs;
    __u16 type;
    union {
        struct ipv4 v4;
        struct ipv6 v6;
    };
};

// What the agent knows about the node.
struct node {
    // The index of `weave-tun`.
    __u32 tun;
    // The index of `weave-vx`. 0 if the operator has switched the shortcut off.
    __u32 vxlan;
    __u16 vxlan_port;
    // 0 ends the shortcut at once.
    __u16 is_open;
    // The key of a map with one entry. On the stack, it would cost a barrier.
    __u32 zero;
};

struct node SECTION(".data.weave") weave_node = {0};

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
    if (weave_node.tun == skb->ifindex) {
        packet->link_len = 0;
        __builtin_memset(&packet->macs, 0, sizeof(packet->macs));
        packet->type = skb->protocol;
        return copy_start(skb, &packet->v6, MAX_HEADERS_LEN);
    }
    packet->link_len = ETHERNET_LEN;
    return copy_start(skb, &packet->macs, ETHERNET_LEN + MAX_HEADERS_LEN);
}

// Returns whether this is TCP or UDP without IP options, extension headers and fragments.
INLINE int parse_headers(struct __sk_buff *skb, struct packet *packet) {
    struct flow *flow = &packet->flow;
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

// Returns whether the cache can carry such a packet.
INLINE int read_packet(struct __sk_buff *skb, struct packet *packet) {
    packet->flow.device = skb->ifindex;
    return !skb->vlan_present && copy_headers(skb, packet) && parse_headers(skb, packet);
}

INLINE __u32 ports_if_flagged(const struct transport *header) {
    return header->flags & FIN_SYN_RST ? READ_HERE(header->ports) : 0;
}

// Returns the ports of the frame at an offset, if it opens or closes a TCP connection, and otherwise 0.
// This copies nothing, and so also returns 0 if the headers are not in the packet's first buffer.
INLINE __u32 opening_or_closing(struct __sk_buff *skb, __u32 offset) {
    const void *ip = (void *)(long)skb->data + offset + ETHERNET_LEN, *end = (void *)(long)skb->data_end;
    const struct ipv4 *v4 = ip;
    const struct ipv6 *v6 = ip;
    if (ip + sizeof(*v4) > end)
        return 0;
    if (v4->version == VERSION4_WITHOUT_OPTIONS)
        return v4->protocol == TCP ? ports_if_flagged(&v4->transport) : 0;
    if (ip + sizeof(*v6) > end)
        return 0;
    return v6->protocol == TCP ? ports_if_flagged(&v6->transport) : 0;
}
