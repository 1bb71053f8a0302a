// The programs of the flow cache. ../src/lib.rs explains the design, and ../src/layout.rs reads and writes the maps.
//
// The *ordinary way* is a packet's way through the kernel without the cache. `weave_repeat` reports busy flows, and the agent
// creates an entry for each. `weave_witness` notes in the entry what the ordinary way has done to one packet. For the time of
// a *lease*, `weave_repeat` does the same to the following packets, and sends them directly to their output device.
//
// The *shortcut* extends a lease to the outer headers of VXLAN (../src/shortcut.rs). `weave_wrapped` notes those of a packet
// that leaves, and `weave_repeat` adds them. `weave_unwrap` notes those of a packet that arrives, and removes them.
// A *ticket* proves that the packet on the uplink and the one on `weave-vx` are the same. It is a random number in `tc_index`,
// a field that is not on the wire, and that no firewall reads.

#include "outer.h"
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
// PORT_GROUPS in ../src/layout.rs.
#define PORT_GROUPS 16384
// Keeps clang from moving reads and writes across this place.
#define KEEP_ORDER() asm volatile("" : : : "memory")
// Each ticket has this bit, because 0 means none.
#define TICKET_BIT 0x8000

// The verdicts of TCX.
enum { NEXT = -1, DROP = 2 };
enum { PACKET_HOST = 0 };

static long (*const report)(void *ring, const void *data, __u64 len, __u64 flags) = (void *)BPF_FUNC_ringbuf_output;
static long (*const redirect)(__u32 device, __u64 flags) = (void *)BPF_FUNC_redirect;
static long (*const redirect_to_peer)(__u32 device, __u64 flags) = (void *)BPF_FUNC_redirect_peer;
static long (*const set_packet_type)(struct __sk_buff *, __u32 type) = (void *)BPF_FUNC_skb_change_type;
static long (*const prepend)(struct __sk_buff *, __u32 len, __u64 flags) = (void *)BPF_FUNC_skb_change_head;
static __u32 (*const random_number)(void) = (void *)BPF_FUNC_get_prandom_u32;
static __u32 (*const flow_hash)(struct __sk_buff *) = (void *)BPF_FUNC_get_hash_recalc;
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

// The outer headers of a flow between a pod and `weave-vx`.
struct shortcut {
    __u64 packets;
    // The agent sets this to the index of the device that leads to the peer. 0 if the flow has no shortcut.
    __u32 uplink;
    // The number of leases in a row that did not cover the outer headers.
    __u32 misses;
    // Receiving: when other headers may replace `outer`.
    __u64 kept_until;
    // Sending: the hash from which the VXLAN device has derived the source port, and the outer packet's priority.
    __u32 hash, priority;
    struct outer outer;
    // The ticket of the packets with these headers, and that of the packet that has begun the lease.
    volatile __u16 ticket, witnessed_ticket;
    // Sending: the identification of the next IP header.
    __u16 next_id;
    // Receiving: whether a packet waits in the queue of `weave-vx`. Later ones must not overtake it.
    __u64 is_queued;
};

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
    struct shortcut shortcut;
};

// A processor forwards one packet after the other. So `witness` sees the packet that `repeat` has passed on last.
struct scratch {
    struct packet arrived, later;
    __u32 awaits_witness;
    // The key of an array.
    __u32 index;
    // The tickets with which the packet has arrived by `weave-vx`, or has left by it.
    __u16 arrived_ticket, left_ticket;
    // The `port_and_len` of a segment that waits in the queue of `weave-vx`, to be merged with the following ones.
    __u32 merging;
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
SHARED(entry, shortcut.packets, 104, 8);
SHARED(entry, shortcut.uplink, 112, 4);
SHARED(entry, shortcut.misses, 116, 4);
SHARED(node, tun, 0, 4);
SHARED(node, vxlan, 4, 4);
SHARED(node, vxlan_port, 8, 2);
_Static_assert(sizeof(struct flow) == 56 && sizeof(struct entry) == 200, "see layout.rs");
_Static_assert(offsetof(struct packet, v4) - offsetof(struct packet, macs) == ETHERNET_LEN, "no gap in the headers");

struct map SECTION("maps") weave_flows = {
    BPF_MAP_TYPE_HASH, sizeof(struct flow), sizeof(struct entry), MAX_FLOWS, BPF_F_NO_PREALLOC};
struct map SECTION("maps") weave_slots = {BPF_MAP_TYPE_ARRAY, sizeof(__u32), sizeof(struct slot), 1 << SLOT_BITS, 0};
struct map SECTION("maps") weave_scratch = {BPF_MAP_TYPE_PERCPU_ARRAY, sizeof(__u32), sizeof(struct scratch), 1, 0};
struct map SECTION("maps") weave_reports = {BPF_MAP_TYPE_RINGBUF, 0, 0, 1 << 16, 0};
// The agent counts the entries of `weave_flows` here, by their ports.
struct map SECTION("maps") weave_ports = {BPF_MAP_TYPE_ARRAY, sizeof(__u32), sizeof(__u32), PORT_GROUPS, 0};

INLINE struct scratch *own_scratch(void) {
    return lookup(&weave_scratch, &weave_node.zero);
}

// Returns whether a packet opens or closes a connection that certainly has no entry. That is much cheaper than a search.
INLINE int is_of_short_connection(struct __sk_buff *skb, struct scratch *scratch) {
    const __u32 ports = skb->ifindex == weave_node.tun ? 0 : opening_or_closing(skb, 0);
    if (!ports)
        return 0;
    scratch->index = BIG_ENDIAN16(ports ^ ports >> 16) % PORT_GROUPS;
    const __u32 *entries = lookup(&weave_ports, &scratch->index);
    return entries && !*entries;
}

// Reports a busy flow to the agent. Flows that share a slot reset each other's count, but only for one window.
INLINE void count(struct scratch *scratch, const struct flow *flow) {
    const struct addresses *addresses = &flow->ends.addresses;
    __u32 hash = ((__u32)(coarse_time() >> WINDOW_BITS) * GOLDEN_RATIO ^ flow->ends.ports) * GOLDEN_RATIO;
    hash = (__builtin_bswap32(hash) ^ addresses->source[0] ^ addresses->source[3]) * GOLDEN_RATIO;
    hash = (__builtin_bswap32(hash) ^ addresses->destination[0] ^ addresses->destination[3]) * GOLDEN_RATIO;
    hash = (hash ^ flow->device) * GOLDEN_RATIO;
    scratch->index = hash >> (32 - SLOT_BITS);
    struct slot *slot = lookup(&weave_slots, &scratch->index);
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
    if (update_checksum(skb, checksum, 0, entry->difference, flags | BPF_F_PSEUDO_HDR))
        return 1;
    if (flow->ends.ports == to->ports)
        return 0;
    return update_checksum(skb, checksum, flow->ends.ports, to->ports, flags | sizeof(to->ports)) ||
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

// Returns whether the flow has a lease, and the packet is like the one that has begun it.
INLINE int is_covered(const struct entry *entry, const struct packet *packet, __u64 now) {
    return now < entry->lease_end && packet->segment <= entry->max_segment && packet->dscp == entry->dscp;
}

// Counts a packet that the cache forwards.
INLINE void account(struct __sk_buff *skb, const struct packet *packet, struct entry *entry) {
    const __u64 bytes = entry->bytes, len = skb->len - ETHERNET_LEN;
    __sync_fetch_and_add(&entry->packets, 1);
    __sync_fetch_and_add(&entry->bytes, len);
    if ((bytes ^ (bytes + len)) >> RENEWAL_BITS)
        report(&weave_reports, &packet->flow, sizeof(packet->flow), 0);
}

// Sends a packet to the device by which the witnessed one has left.
INLINE int forward(struct __sk_buff *skb, const struct entry *entry, __u64 now) {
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

INLINE __u16 new_ticket(void) {
    return random_number() | TICKET_BIT;
}

// Replaces the outer headers. Other processors read the ticket before and after the headers, and so notice a change.
INLINE void set_outer(struct shortcut *shortcut, const struct outer *outer, __u16 ticket) {
    shortcut->ticket = 0;
    KEEP_ORDER();
    shortcut->outer = *outer;
    KEEP_ORDER();
    shortcut->ticket = ticket;
}

// Notes the outer headers of an arriving packet. They may be forged, and count only when their ticket reaches `weave_witness`.
// They change at most once per lease, so a flood cannot try all tickets while a true packet waits in a queue.
INLINE void propose_outer(struct shortcut *shortcut, const struct outer *outer, __u64 now) {
    if (now < shortcut->kept_until || are_alike(outer, &shortcut->outer))
        return;
    shortcut->kept_until = now + LEASE;
    shortcut->witnessed_ticket = 0;
    set_outer(shortcut, outer, shortcut->ticket ? (shortcut->ticket + 1) | TICKET_BIT : new_ticket());
}

// Copies the outer headers into `packet`, and returns whether they apply to it. A packet that is still to be segmented needs the
// VXLAN device, because BPF cannot ask for an outer checksum in each segment.
INLINE int copy_outer(struct __sk_buff *skb, struct packet *packet, const struct shortcut *shortcut) {
    if (!shortcut->witnessed_ticket || skb->gso_size || !has_stated_len(skb, packet) || !has_whole_checksum(packet) ||
        flow_hash(skb) != shortcut->hash)
        return 0;
    const __u16 ticket = shortcut->witnessed_ticket;
    KEEP_ORDER();
    packet->outer = shortcut->outer;
    KEEP_ORDER();
    return ticket && ticket == shortcut->ticket;
}

// Runs where packets arrive from a pod or a peer.
SECTION("classifier") int weave_repeat(struct __sk_buff *skb) {
    struct scratch *scratch = own_scratch();
    if (!scratch)
        return NEXT;
    struct packet *packet = &scratch->arrived;
    scratch->awaits_witness = 0;
    scratch->arrived_ticket = 0;
    scratch->left_ticket = 0;
    scratch->merging = 0;
    if (is_of_short_connection(skb, scratch) || !read_packet(skb, packet))
        return NEXT;
    struct entry *entry = lookup(&weave_flows, &packet->flow);
    if (entry && entry->shortcut.uplink && skb->ifindex == weave_node.vxlan) {
        scratch->arrived_ticket = skb->tc_index;
        skb->tc_index = 0;
        entry->shortcut.is_queued = 0;
    }
    if (entry && packet->flow.protocol == TCP)
        follow(entry, packet);
    if (packet->flags & FIN_SYN_RST)
        return NEXT;
    // The entry of an ended connection is not used, because the next one with these ends has its own verdict and translation.
    if (!entry || entry->state > OPEN) {
        count(scratch, &packet->flow);
        return NEXT;
    }
    if (packet->ttl <= 1 || skb->mark)
        return NEXT;
    const __u64 now = coarse_time();
    if (!is_covered(entry, packet, now)) {
        scratch->awaits_witness = 1;
        return NEXT;
    }
    if (rewrite(skb, packet, entry))
        return DROP;
    account(skb, packet, entry);
    struct shortcut *shortcut = &entry->shortcut;
    if (entry->device != weave_node.vxlan || !copy_outer(skb, packet, shortcut) || make_room(skb))
        return forward(skb, entry, now);
    if (write_outer(skb, packet, shortcut->next_id++))
        return DROP;
    __sync_fetch_and_add(&shortcut->packets, 1);
    skb->priority = shortcut->priority;
    return redirect(shortcut->uplink, 0);
}

// Returns whether more data follows a TCP segment that the uplink has not merged. `weave-vx` merges such segments.
INLINE int awaits_merging(struct __sk_buff *skb, const struct packet *packet) {
    return packet->flow.protocol == TCP && packet->data_len && !(packet->flags & PSH) && !skb->gso_size;
}

// Runs where packets arrive by an uplink. It changes a flow's state only for a packet that the lease covers.
SECTION("classifier") int weave_unwrap(struct __sk_buff *skb) {
    if (!is_vxlan(skb) || opening_or_closing(skb, OUTER_LEN))
        return NEXT;
    struct scratch *scratch = own_scratch();
    if (!scratch)
        return NEXT;
    // A search for each further segment would cost such a stream a tenth of its speed.
    if ((scratch->merging && scratch->merging == port_and_len(skb)) || !read_vxlan(skb, &scratch->later))
        return NEXT;
    struct packet *packet = &scratch->later;
    struct entry *entry = lookup(&weave_flows, &packet->flow);
    if (!entry || entry->shortcut.uplink != skb->ifindex || entry->state > OPEN || packet->flags & FIN_SYN_RST)
        return NEXT;
    struct shortcut *shortcut = &entry->shortcut;
    const __u64 now = coarse_time();
    if (!is_covered(entry, packet, now))
        propose_outer(shortcut, &packet->outer, now);
    const __u16 ticket = shortcut->ticket;
    if (!ticket || !are_alike(&packet->outer, &shortcut->outer) || ticket != shortcut->ticket)
        return NEXT;
    if (ip_checksum(&packet->outer) || !is_udp_checksum_verified(skb, &packet->outer)) {
        shortcut->is_queued = 1;
        return NEXT;
    }
    // Only the ordinary way copies a router's mark of congestion to the inner header.
    if (ticket != shortcut->witnessed_ticket || shortcut->is_queued || !is_covered(entry, packet, now) || packet->ttl <= 1 ||
        (packet->outer.tos ^ outer_tos(packet)) & ECN_BITS || awaits_merging(skb, packet) || remove_outer(skb, packet)) {
        skb->tc_index = ticket;
        shortcut->is_queued = 1;
        scratch->merging = awaits_merging(skb, packet) ? port_and_len(skb) : 0;
        return NEXT;
    }
    scratch->awaits_witness = 0;
    if (packet->flow.protocol == TCP)
        follow(entry, packet);
    if (rewrite(skb, packet, entry))
        return DROP;
    account(skb, packet, entry);
    __sync_fetch_and_add(&shortcut->packets, 1);
    return forward(skb, entry, now);
}

// Lets a new lease cover the outer headers with which its packet has arrived, or asks `weave_wrapped` for those of a leaving one.
INLINE void renew_shortcut(struct __sk_buff *skb, struct scratch *scratch, struct shortcut *shortcut) {
    const int is_received = scratch->arrived.flow.device == weave_node.vxlan, is_sent = skb->ifindex == weave_node.vxlan;
    shortcut->witnessed_ticket = 0;
    if (!shortcut->uplink || is_received == is_sent)
        return;
    shortcut->misses++;
    if (is_sent) {
        scratch->left_ticket = new_ticket();
        skb->tc_index = scratch->left_ticket;
    } else if (scratch->arrived_ticket) {
        shortcut->witnessed_ticket = scratch->arrived_ticket;
        shortcut->misses = 0;
    }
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
    renew_shortcut(skb, scratch, &entry->shortcut);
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

// Runs where packets leave by an uplink. It extends a new lease to the outer headers, if `weave_repeat` would write the same.
SECTION("classifier") int weave_wrapped(struct __sk_buff *skb) {
    if (!skb->tc_index)
        return NEXT;
    struct scratch *scratch = own_scratch();
    if (!scratch || skb->tc_index != scratch->left_ticket)
        return NEXT;
    const __u16 ticket = scratch->left_ticket;
    scratch->left_ticket = 0;
    skb->tc_index = 0;
    struct packet *left = &scratch->later;
    struct entry *entry = lookup(&weave_flows, &scratch->arrived.flow);
    if (!entry || entry->shortcut.uplink != skb->ifindex || !is_vxlan(skb) || !read_vxlan(skb, left))
        return NEXT;
    if (!are_equal(&left->flow.ends, &entry->translated) || differing_bits(&left->macs, &entry->macs, 6) ||
        left->segment != entry->max_segment || left->outer.tos != outer_tos(left))
        return NEXT;
    // The checksum differs if `weave-vx` has no checksum offload. Operators switch that off for cards that get it wrong.
    if (!skb->gso_size && left->outer.udp_checksum != udp_checksum(left))
        return NEXT;
    struct shortcut *shortcut = &entry->shortcut;
    shortcut->hash = skb->hash;
    shortcut->priority = skb->priority;
    // Routers may fragment the packets. With the kernel's number, all flows to a peer would count from the same start.
    shortcut->next_id = random_number();
    shortcut->misses = 0;
    set_outer(shortcut, &left->outer, ticket);
    shortcut->witnessed_ticket = ticket;
    return NEXT;
}

// Runs on the bridge, and finds the pods whose ports need `repeat`.
SECTION("classifier") int weave_notice(struct __sk_buff *skb) {
    if (opening_or_closing(skb, 0))
        return NEXT;
    struct scratch *scratch = own_scratch();
    if (scratch && read_packet(skb, &scratch->later) && !(scratch->later.flags & FIN_SYN_RST))
        count(scratch, &scratch->later.flow);
    return NEXT;
}
