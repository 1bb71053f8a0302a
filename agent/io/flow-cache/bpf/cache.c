// The programs of the flow cache. ../src/lib.rs explains the design, and ../src/layout.rs reads and writes the maps.
//
// The *ordinary way* is a packet's way through the kernel without the cache. `weave_repeat` reports busy flows, and the agent
// creates an entry for each. `weave_witness` notes in the entry what the ordinary way has done to one packet. For the time of
// a *lease*, `weave_repeat` does the same to the following packets, and sends them directly to their output device.

#include "packet.h"

// How long the cache repeats what happened to a packet, in nanoseconds.
#define LEASE 100000000
// A flow is reported after so many packets within 2^WINDOW_BITS nanoseconds, and again whenever the number has doubled.
#define BUSY_PACKETS 64
#define WINDOW_BITS 31
// A flow is reported again after 2^RENEWAL_BITS bytes. Connection tracking compares sequence numbers of 32 bits.
#define RENEWAL_BITS 30
#define SLOT_BITS 12
// MAX_FLOWS in ../src/admission.rs.
#define MAX_FLOWS 8192

// The verdicts of TCX.
enum { NEXT = -1, DROP = 2 };
enum { PACKET_HOST = 0 };

static long (*const report)(void *ring, const void *data, __u64 len, __u64 flags) = (void *)BPF_FUNC_ringbuf_output;
static long (*const redirect)(__u32 device, __u64 flags) = (void *)BPF_FUNC_redirect;
static long (*const redirect_to_peer)(__u32 device, __u64 flags) = (void *)BPF_FUNC_redirect_peer;
static long (*const set_packet_type)(struct __sk_buff *, __u32 type) = (void *)BPF_FUNC_skb_change_type;
static long (*const prepend)(struct __sk_buff *, __u32 len, __u64 flags) = (void *)BPF_FUNC_skb_change_head;
static __s64 (*const checksum_difference)(const void *from, __u32 from_len, const void *to, __u32 to_len, __u32 seed) =
    (void *)BPF_FUNC_csum_diff;
// What the packets of a TCP flow have shown since its entry was created:
//   NEW     There was no packet yet, or the flow is UDP.
//   OPEN    `next_sequence` is known.
//   STRAY   A FIN or a reset had another sequence number. Its receiver ignores it, so the connection goes on.
//   CLOSED  A packet has closed the connection, or opened another one with these ends.
//   RESET   The connection is closed, and the last packet was a reset.
// The order matters: packets of flows in the states above OPEN take the ordinary way.
enum { NEW = 0, OPEN = 1, STRAY = 2, CLOSED = 3, RESET = 4 };

struct entry {
    __u64 packets, bytes;
    // The agent sets this to what connection tracking makes of the flow's ends.
    struct ends translated;
    // The sequence number that follows all data of a TCP flow.
    __u32 next_sequence;
    // The index of the receiving pod's port, if packets may bypass that device and go directly to its other end in the pod.
    // The agent sets 0 if the port has something that must see them, such as a rate limit.
    __u32 skipped_port;
    // The rest describes a packet that has passed the ordinary way.
    // What the translation of its addresses adds to a checksum.
    __u32 difference;
    __u64 lease_end;
    __u32 device, priority, max_segment;
    struct macs macs;
    __u16 dscp;
    // By how much the TTL falls. A packet that br_netfilter translates and bridges keeps it.
    __u16 hops;
    __u16 is_translated;
    // This describes the flow, not the packet.
    __u16 state;
};

// A processor forwards one packet after the other. So `witness` sees the packet that `repeat` has passed on last.
struct scratch {
    struct packet arrived, later;
    __u32 awaits_witness;
};

struct slot {
    __u32 hash, packets;
};

// The offset and the size of each field that the agent uses. A test in ../src/layout.rs requires these lines.
#define SHARED(type, field, offset, size) \
    _Static_assert(offsetof(struct type, field) == offset && sizeof(((struct type *)0)->field) == size, "see layout.rs")
SHARED(ends, addresses.source, 0, 16);
SHARED(ends, addresses.destination, 16, 16);
SHARED(ends, ports, 32, 4);
SHARED(flow, device, 0, 4);
SHARED(flow, macs, 4, 12);
SHARED(flow, type, 16, 2);
SHARED(flow, protocol, 18, 2);
SHARED(flow, ends, 20, 36);
SHARED(entry, packets, 0, 8);
SHARED(entry, bytes, 8, 8);
SHARED(entry, translated, 16, 36);
SHARED(entry, skipped_port, 56, 4);
SHARED(entry, state, 102, 2);
_Static_assert(sizeof(struct flow) == 56 && sizeof(struct entry) == 104, "see layout.rs");
_Static_assert(offsetof(struct packet, v4) - offsetof(struct packet, macs) == ETHERNET_LEN, "no gap in the headers");

struct map SECTION("maps") weave_flows = {
    BPF_MAP_TYPE_HASH, sizeof(struct flow), sizeof(struct entry), MAX_FLOWS, BPF_F_NO_PREALLOC};
struct map SECTION("maps") weave_slots = {BPF_MAP_TYPE_ARRAY, sizeof(__u32), sizeof(struct slot), 1 << SLOT_BITS, 0};
struct map SECTION("maps") weave_scratch = {BPF_MAP_TYPE_PERCPU_ARRAY, sizeof(__u32), sizeof(struct scratch), 1, 0};
struct map SECTION("maps") weave_reports = {BPF_MAP_TYPE_RINGBUF, 0, 0, 1 << 16, 0};

INLINE struct scratch *own_scratch(void) {
    __u32 first = 0;
    return lookup(&weave_scratch, &first);
}

// Reports a busy flow to the agent. Flows that share a slot reset each other's count, but only for one window.
INLINE void count(const struct flow *flow) {
    const struct addresses *addresses = &flow->ends.addresses;
    __u32 hash = ((__u32)(coarse_time() >> WINDOW_BITS) * GOLDEN_RATIO ^ flow->ends.ports) * GOLDEN_RATIO;
    hash = (__builtin_bswap32(hash) ^ addresses->source[0] ^ addresses->source[3]) * GOLDEN_RATIO;
    hash = (__builtin_bswap32(hash) ^ addresses->destination[0] ^ addresses->destination[3]) * GOLDEN_RATIO;
    hash = (hash ^ flow->device) * GOLDEN_RATIO;
    __u32 index = hash >> (32 - SLOT_BITS);
    struct slot *slot = lookup(&weave_slots, &index);
    if (!slot)
        return;
    const __u32 packets = slot->hash == hash ? slot->packets + 1 : 1;
    *slot = (struct slot){hash, packets};
    if (packets >= BUSY_PACKETS && !(packets & (packets - 1)))
        report(&weave_reports, flow, sizeof(*flow), 0);
}

// Follows the sequence numbers of a TCP flow. Connection tracking has lost them, and believes each FIN and reset.
INLINE void follow(struct entry *entry, const struct packet *packet) {
    const __u32 state = entry->state, end = packet->sequence + packet->data_len;
    const int is_open = state == OPEN || state == STRAY;
    if (packet->flags & FIN_SYN_RST) {
        if (is_open && !(packet->flags & SYN) && packet->sequence != entry->next_sequence)
            entry->state = STRAY;
        else
            entry->state = packet->flags & RST ? RESET : CLOSED;
    } else if (is_open) {
        if ((__s32)(end - entry->next_sequence) > 0)
            entry->next_sequence = end;
    } else if (state == NEW) {
        entry->next_sequence = end;
        entry->state = OPEN;
    } else {
        entry->state = CLOSED;
    }
}

// Changes the ports, and the checksum of TCP or UDP.
INLINE long translate(struct __sk_buff *skb, const struct flow *flow, const struct entry *entry) {
    const struct ends *to = &entry->translated;
    const int is_ipv4 = flow->type == BIG_ENDIAN16(IPV4), is_udp = flow->protocol == UDP;
    const __u32 start = ETHERNET_LEN + (is_ipv4 ? offsetof(struct ipv4, transport) : offsetof(struct ipv6, transport));
    const __u32 checksum = start + (is_udp ? UDP_CHECKSUM : TCP_CHECKSUM);
    const __u64 flags = is_udp ? BPF_F_MARK_MANGLED_0 : 0;
    return update_checksum(skb, checksum, 0, entry->difference, flags | BPF_F_PSEUDO_HDR) ||
           update_checksum(skb, checksum, flow->ends.ports, to->ports, flags | sizeof(to->ports)) ||
           store(skb, start, &to->ports, sizeof(to->ports), 0);
}

// Changes a packet as the ordinary way does. Fails only if the kernel has no memory.
INLINE long rewrite(struct __sk_buff *skb, struct packet *packet, const struct entry *entry) {
    const struct addresses *to = &entry->translated.addresses;
    // A packet from `weave-tun` needs an Ethernet header. From a packet to `weave-tun`, the kernel removes it by itself.
    if (!packet->link_len && prepend(skb, ETHERNET_LEN, 0))
        return 1;
    if (entry->is_translated && translate(skb, &packet->flow, entry))
        return 1;
    packet->macs = entry->macs;
    if (packet->type == BIG_ENDIAN16(IPV6)) {
        packet->v6.ttl -= entry->hops;
        packet->v6.addresses = *to;
        // A network card may have summed up the whole packet. In IPv4, the header's checksum makes up for the changes.
        return store(skb, 0, &packet->macs, ETHERNET_LEN, 0) ||
               store(skb, ETHERNET_LEN, &packet->v6, offsetof(struct ipv6, transport), BPF_F_RECOMPUTE_CSUM);
    }
    struct ipv4 *ip = &packet->v4;
    const __u32 difference = entry->difference;
    // RFC 1624, equation 3.
    __u32 sum = (__u16)~ip->checksum + (__u16)~BIG_ENDIAN16(entry->hops << 8) + (difference & 0xffff) + (difference >> 16);
    sum = (sum & 0xffff) + (sum >> 16);
    ip->checksum = ~(sum + (sum >> 16));
    ip->ttl -= entry->hops;
    ip->source = to->source[0];
    ip->destination = to->destination[0];
    return store(skb, 0, &packet->macs, ETHERNET_LEN + offsetof(struct ipv4, transport), 0);
}

// Runs where packets arrive from a pod or a peer.
SECTION("classifier") int weave_repeat(struct __sk_buff *skb) {
    struct scratch *scratch = own_scratch();
    if (!scratch)
        return NEXT;
    struct packet *packet = &scratch->arrived;
    scratch->awaits_witness = 0;
    if (!read_packet(skb, packet))
        return NEXT;
    struct entry *entry = lookup(&weave_flows, &packet->flow);
    if (entry && packet->flow.protocol == TCP)
        follow(entry, packet);
    if (packet->flags & FIN_SYN_RST)
        return NEXT;
    // The entry of an ended connection is not used, because the next one with these ends has its own verdict and translation.
    if (!entry || entry->state > OPEN) {
        count(&packet->flow);
        return NEXT;
    }
    if (packet->ttl <= 1 || skb->mark)
        return NEXT;
    const __u64 now = coarse_time();
    if (now >= entry->lease_end || packet->segment > entry->max_segment || packet->dscp != entry->dscp) {
        scratch->awaits_witness = 1;
        return NEXT;
    }
    if (rewrite(skb, packet, entry))
        return DROP;
    const __u64 bytes = entry->bytes, len = skb->len - ETHERNET_LEN;
    __sync_fetch_and_add(&entry->packets, 1);
    __sync_fetch_and_add(&entry->bytes, len);
    if ((bytes ^ (bytes + len)) >> RENEWAL_BITS)
        report(&weave_reports, &packet->flow, sizeof(packet->flow), 0);
    // A packet that bypasses the port could overtake the witnessed one, which may still wait in the processor's backlog. So the
    // bypass begins only when the coarse clock has advanced beyond the lease's start, which is `lease_end - LEASE`.
    if (entry->device == entry->skipped_port && now + LEASE > entry->lease_end) {
        // Before Linux 6.15, the packet keeps the type that it had at the sender's port.
        if (skb->pkt_type != PACKET_HOST)
            set_packet_type(skb, PACKET_HOST);
        return redirect_to_peer(entry->device, 0);
    }
    skb->priority = entry->priority;
    return redirect(entry->device, 0);
}

// Runs where packets leave to a pod or a peer. It grants a lease if nothing but the expected has happened to the packet.
SECTION("classifier") int weave_witness(struct __sk_buff *skb) {
    struct scratch *scratch = own_scratch();
    if (!scratch || !scratch->awaits_witness)
        return NEXT;
    const struct packet *arrived = &scratch->arrived;
    struct packet *left = &scratch->later;
    struct entry *entry = lookup(&weave_flows, &arrived->flow);
    scratch->awaits_witness = 0;
    if (!entry || !read_packet(skb, left) || !are_equal(&left->flow.ends, &entry->translated))
        return NEXT;
    const __u32 hops = arrived->ttl - left->ttl;
    if (left->flow.protocol != arrived->flow.protocol || left->segment != arrived->segment || hops > 1 ||
        left->dscp != arrived->dscp || skb->mark)
        return NEXT;
    const struct addresses *from = &arrived->flow.ends.addresses, *to = &left->flow.ends.addresses;
    entry->difference = checksum_difference(from, sizeof(*from), to, sizeof(*to), 0);
    entry->is_translated = !are_equal(&arrived->flow.ends, &left->flow.ends);
    entry->hops = hops;
    entry->device = skb->ifindex;
    entry->macs = left->macs;
    entry->priority = skb->priority;
    entry->dscp = left->dscp;
    entry->max_segment = left->segment;
    entry->lease_end = coarse_time() + LEASE;
    return NEXT;
}

// Runs on the bridge, and finds the pods whose ports need `repeat`.
SECTION("classifier") int weave_notice(struct __sk_buff *skb) {
    struct scratch *scratch = own_scratch();
    if (scratch && read_packet(skb, &scratch->later) && !(scratch->later.flags & FIN_SYN_RST))
        count(&scratch->later.flow);
    return NEXT;
}
