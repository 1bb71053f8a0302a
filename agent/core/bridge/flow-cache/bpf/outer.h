// Reads, checks, adds and removes the outer headers of VXLAN, as the kernel's IP, UDP and VXLAN layers do.

#pragma once
#include "packet.h"

enum { OUTER_LEN = sizeof(struct outer), OUTER_UDP = offsetof(struct outer, source_port) };
enum { ECN_BITS = 3, ECT0 = 2, CE = 3 };
// Flags of `adjust_room` that older headers of the kernel lack.
enum { DECAP_L3_IPV6 = 1 << 8, DECAP_L4_UDP = 1 << 10 };

static long (*const adjust_room)(struct __sk_buff *, __s32 len, __u32 mode, __u64 flags) = (void *)BPF_FUNC_skb_adjust_room;
static long (*const checksum_level)(struct __sk_buff *, __u64 operation) = (void *)BPF_FUNC_csum_level;
static __s64 (*const add_to_card_sum)(struct __sk_buff *, __u32 sum) = (void *)BPF_FUNC_csum_update;

_Static_assert(offsetof(struct packet, macs) - offsetof(struct packet, outer) == OUTER_LEN, "no gap in the headers");

// clang unrolls a loop before it inlines the function, and so needs a constant bound. A loop would use variable offsets.
enum { MAX_WORDS = 10 };
typedef __u16 __attribute__((may_alias)) word;
// Otherwise clang loads all words first, and keeps them on the stack.
#define COMPUTE_HERE(value) asm volatile("" : "+r"(value) : : "memory")

INLINE __u32 sum_words(const void *start, int words) {
    __u32 sum = 0;
#pragma unroll
    for (int at = 0; at < MAX_WORDS; at++) {
        if (at < words)
            sum += ((const word *)start)[at];
        COMPUTE_HERE(sum);
    }
    return sum;
}

INLINE __u32 differing_bits(const void *one, const void *other, int words) {
    __u32 bits = 0;
#pragma unroll
    for (int at = 0; at < MAX_WORDS; at++) {
        if (at < words)
            bits |= ((const word *)one)[at] ^ ((const word *)other)[at];
        COMPUTE_HERE(bits);
    }
    return bits;
}

// Returns the checksum for a sum of words (RFC 1071). It is 0 if the sum includes the right checksum.
INLINE __u16 checksum_of(__u32 sum) {
    sum = (sum & 0xffff) + (sum >> 16);
    return ~(sum + (sum >> 16));
}

INLINE __u16 ip_checksum(const struct outer *outer) {
    return checksum_of(sum_words(&outer->version, 10));
}

INLINE __u32 pseudo_header_sum(const struct outer *outer) {
    return sum_words(outer->addresses, 4) + BIG_ENDIAN16(UDP) + outer->udp_len;
}

// Returns the outer UDP checksum without reading the data, as the kernel's local checksum offload does. With its final checksum,
// the inner segment sums up to the negative of its pseudo header. That cancels the inner addresses.
INLINE __u16 udp_checksum(const struct packet *packet) {
    const struct outer *outer = &packet->outer;
    __u32 sum = pseudo_header_sum(outer) + sum_words(&outer->source_port, 3) + sum_words(outer->vxlan, 4);
    sum += sum_words(&packet->macs, ETHERNET_LEN / 2) + (__u16)~BIG_ENDIAN16(packet->flow.protocol);
    if (packet->type == BIG_ENDIAN16(IPV4))
        sum += sum_words(&packet->v4, 6) + (__u16)~packet->v4.len + BIG_ENDIAN16(offsetof(struct ipv4, transport));
    else
        sum += sum_words(&packet->v6, 4) + (__u16)~packet->v6.len;
    return checksum_of(sum) ?: 0xffff;
}

// Returns the outer DSCP and ECN that the VXLAN device gives a packet (RFC 3168 section 9.1.1).
INLINE __u8 outer_tos(const struct packet *packet) {
    const __u8 tos = packet->type == BIG_ENDIAN16(IPV4) ? packet->v4.tos : BIG_ENDIAN16(packet->v6.version_and_class) >> 4;
    return (tos & ECN_BITS) == CE ? (tos & ~ECN_BITS) | ECT0 : tos;
}

// Returns whether the pod's packet ends where its IP header says.
INLINE int has_stated_len(struct __sk_buff *skb, const struct packet *packet) {
    const __u32 len = skb->len - packet->link_len;
    if (packet->type == BIG_ENDIAN16(IPV4))
        return len == BIG_ENDIAN16(packet->v4.len);
    return len == BIG_ENDIAN16(packet->v6.len) + offsetof(struct ipv6, transport);
}

// Returns whether the pod's packet has a checksum that covers all its data. In UDP, both are optional.
INLINE int has_whole_checksum(const struct packet *packet) {
    const int is_ipv4 = packet->type == BIG_ENDIAN16(IPV4);
    // UDP has its length and its checksum where TCP has the sequence number.
    const __u32 fields =
        __builtin_bswap32(is_ipv4 ? READ_HERE(packet->v4.transport.sequence) : READ_HERE(packet->v6.transport.sequence));
    const __u32 ip_len = is_ipv4 ? offsetof(struct ipv4, transport) : offsetof(struct ipv6, transport);
    return packet->flow.protocol == TCP || (fields >> 16 == packet->segment - ip_len && fields & 0xffff);
}

// Returns whether a packet is for the VXLAN port. The node's other packets pass only this check.
INLINE int is_vxlan(struct __sk_buff *skb) {
    const struct outer *outer = (void *)(long)skb->data;
    if ((void *)outer->vxlan > (void *)(long)skb->data_end)
        return 0;
    return outer->protocol == UDP && outer->port == weave_node.vxlan_port && outer->type == BIG_ENDIAN16(IPV4);
}

// Returns the outer UDP source port and length, which the full segments of one flow share. This copies nothing.
INLINE __u32 port_and_len(struct __sk_buff *skb) {
    const struct outer *outer = (void *)(long)skb->data;
    if ((void *)outer->vxlan > (void *)(long)skb->data_end)
        return 0;
    return (__u32)outer->source_port << 16 | outer->udp_len;
}

// Reads a packet for which `is_vxlan` holds. Returns whether it is whole, has no mark, and the cache can carry its content.
INLINE int read_vxlan(struct __sk_buff *skb, struct packet *packet) {
    const struct outer *outer = &packet->outer;
    packet->link_len = OUTER_LEN + ETHERNET_LEN;
    packet->flow.device = weave_node.vxlan;
    if (skb->vlan_present || skb->mark || skb->len < OUTER_LEN + ETHERNET_LEN)
        return 0;
    if (!copy_start(skb, &packet->outer, OUTER_LEN + ETHERNET_LEN + MAX_HEADERS_LEN) || !parse_headers(skb, packet))
        return 0;
    return outer->version == VERSION4_WITHOUT_OPTIONS && !(outer->fragment & BIG_ENDIAN16(FRAGMENT_BITS)) &&
           BIG_ENDIAN16(outer->len) == skb->len - ETHERNET_LEN && BIG_ENDIAN16(outer->udp_len) == skb->len - OUTER_UDP &&
           has_stated_len(skb, packet);
}

// Compares all fields that are the same in each packet of a flow.
INLINE int are_alike(const struct outer *one, const struct outer *other) {
    return !differing_bits(&one->macs, &other->macs, 6) && !((one->tos ^ other->tos) & ~ECN_BITS) &&
           one->fragment == other->fragment && one->ttl == other->ttl && !differing_bits(one->addresses, other->addresses, 4) &&
           one->source_port == other->source_port && !differing_bits(one->vxlan, other->vxlan, 4);
}

// Returns whether the kernel would accept the outer UDP checksum without reading the data.
INLINE int is_udp_checksum_verified(struct __sk_buff *skb, const struct outer *outer) {
    // CHECKSUM_UNNECESSARY: the card or GRO has verified it.
    if (checksum_level(skb, BPF_CSUM_LEVEL_QUERY) >= 0)
        return 1;
    // CHECKSUM_COMPLETE: the card has summed up the packet. A right IP header adds nothing to that sum.
    const __s64 sum = add_to_card_sum(skb, 0);
    if (sum >= 0)
        return !checksum_of((sum & 0xffff) + (sum >> 16) + pseudo_header_sum(outer));
    // CHECKSUM_PARTIAL: the packet is merged from verified ones, or has never been on a wire. No helper reports that state, but
    // only in that state does `update_checksum` ignore a change of the data.
    const __u32 at = offsetof(struct outer, udp_checksum);
    if (update_checksum(skb, at, 0, 1, sizeof(__u16)))
        return 0;
    const struct outer *updated = (void *)(long)skb->data;
    if ((void *)updated->vxlan <= (void *)(long)skb->data_end && updated->udp_checksum == outer->udp_checksum)
        return 1;
    store(skb, at, &outer->udp_checksum, sizeof(__u16), 0);
    return 0;
}

// Removes all outer headers but that of Ethernet, which takes the place of the inner one. A failure leaves the packet as it was.
INLINE long remove_outer(struct __sk_buff *skb, const struct packet *packet) {
    const __u64 family = packet->type == BIG_ENDIAN16(IPV6) ? DECAP_L3_IPV6 : 0;
    const __u64 flags = BPF_F_ADJ_ROOM_FIXED_GSO | BPF_F_ADJ_ROOM_NO_CSUM_RESET | family;
    // A kernel without DECAP_L4_UDP would still take a merged packet for a tunnel's. A pod could not forward it.
    if (adjust_room(skb, -OUTER_LEN, BPF_ADJ_ROOM_MAC, flags | DECAP_L4_UDP) &&
        (skb->gso_size || adjust_room(skb, -OUTER_LEN, BPF_ADJ_ROOM_MAC, flags)))
        return 1;
    // The pod must verify the inner checksum, unless the card has verified both.
    checksum_level(skb, BPF_CSUM_LEVEL_DEC);
    return 0;
}

// Makes room for the outer headers. A failure leaves the packet as it was.
INLINE long make_room(struct __sk_buff *skb) {
    const __u64 frame = BPF_F_ADJ_ROOM_ENCAP_L2_ETH | BPF_F_ADJ_ROOM_ENCAP_L2(ETHERNET_LEN);
    return adjust_room(skb, OUTER_LEN, BPF_ADJ_ROOM_MAC, BPF_F_ADJ_ROOM_ENCAP_L3_IPV4 | BPF_F_ADJ_ROOM_ENCAP_L4_UDP | frame);
}

// Completes the outer headers in `packet`, and writes them into that room.
INLINE long write_outer(struct __sk_buff *skb, struct packet *packet, __u16 id) {
    struct outer *outer = &packet->outer;
    outer->id = BIG_ENDIAN16(id);
    outer->tos = outer_tos(packet);
    outer->len = BIG_ENDIAN16(skb->len - ETHERNET_LEN);
    outer->udp_len = BIG_ENDIAN16(skb->len - OUTER_UDP);
    outer->checksum = 0;
    outer->checksum = ip_checksum(outer);
    outer->udp_checksum = udp_checksum(packet);
    return store(skb, 0, outer, OUTER_LEN + ETHERNET_LEN, 0);
}
