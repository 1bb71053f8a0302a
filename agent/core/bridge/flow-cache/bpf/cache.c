// The programs of the flow cache. ../src/lib.rs explains the design, and ../src/layout.rs reads and writes the maps.
//
// The *ordinary way* is a packet's way through the kernel without the cache. `weave_repeat` reports busy flows, and the agent
// creates an entry for each. `weave_witness` notes in the entry what the ordinary way has done to one packet. For the time of
// a *lease*, `weave_repeat` does the same to the following packets, and sends them directly to their output device.
//
// The *shortcut* does the same for the outer headers of VXLAN, whether or not the inner flow has a lease (shortcut.h).

#include "busy.h"
#include "shortcut.h"

// A flow is reported again after 2^RENEWAL_BITS bytes. Connection tracking compares sequence numbers of 32 bits.
#define RENEWAL_BITS 30
// MAX_FLOWS in ../src/admission.rs.
#define MAX_FLOWS 8192
// PORT_GROUPS in ../src/layout.rs.
#define PORT_GROUPS 16384

enum { PACKET_HOST = 0 };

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
SHARED(peer, uplink, 0, 4);
SHARED(peer, sending_misses, 4, 4);
SHARED(peer, receiving_misses, 8, 4);
SHARED(peer, sending, 16, 6144);
SHARED(peer, receiving, 6160, 5632);
SHARED(sending, packets, 0, 8);
SHARED(receiving, packets, 0, 8);
SHARED(node, tun, 0, 4);
SHARED(node, vxlan, 4, 4);
SHARED(node, vxlan_port, 8, 2);
SHARED(node, is_open, 10, 2);
_Static_assert(sizeof(struct flow) == 56 && sizeof(struct entry) == 104 && sizeof(struct peer) == 11792, "see layout.rs");
_Static_assert(offsetof(struct packet, v4) - offsetof(struct packet, macs) == ETHERNET_LEN, "no gap in the headers");

struct map SECTION("maps") weave_flows = {
    BPF_MAP_TYPE_HASH, sizeof(struct flow), sizeof(struct entry), MAX_FLOWS, BPF_F_NO_PREALLOC};
// The agent counts the entries of `weave_flows` here, by their ports.
struct map SECTION("maps") weave_ports = {BPF_MAP_TYPE_ARRAY, sizeof(__u32), sizeof(__u32), PORT_GROUPS, 0};

// Returns whether a packet opens or closes a connection that certainly has no entry. That is much cheaper than a search.
INLINE int is_of_short_connection(struct __sk_buff *skb, struct scratch *scratch) {
    const __u32 ports = skb->ifindex == weave_node.tun ? 0 : opening_or_closing(skb, 0);
    if (!ports)
        return 0;
    scratch->index = BIG_ENDIAN16(ports ^ ports >> 16) % PORT_GROUPS;
    const __u32 *entries = lookup(&weave_ports, &scratch->index);
    return entries && !*entries;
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

// Sends a packet for `weave-vx` directly to the uplink. Returns NEXT if its outer flow has no lease.
INLINE int forward_wrapped(struct __sk_buff *skb, struct packet *packet, const struct entry *entry, __u64 now) {
    if (entry->device != weave_node.vxlan || !can_wrap(skb, packet))
        return NEXT;
    struct peer *peer = lookup(&weave_peers, &packet->macs.destination);
    if (!peer)
        return NEXT;
    skb->priority = entry->priority;
    return wrap(skb, packet, peer, now);
}

// Runs where packets arrive from a pod or a peer.
SECTION("classifier") int weave_repeat(struct __sk_buff *skb) {
    struct scratch *scratch = own_scratch();
    if (!scratch)
        return NEXT;
    struct packet *packet = &scratch->arrived;
    scratch->awaits_witness = 0;
    if (skb->ifindex == weave_node.vxlan)
        arrive_by_vxlan(skb, scratch);
    if (is_of_short_connection(skb, scratch) || !read_packet(skb, packet))
        return NEXT;
    struct entry *entry = lookup(&weave_flows, &packet->flow);
    if (entry && packet->flow.protocol == TCP)
        follow(entry, packet);
    if (packet->flags & FIN_SYN_RST)
        return NEXT;
    // The entry of an ended connection is not used, because the next one with these ends has its own verdict and translation.
    if (!entry || entry->state > OPEN) {
        count_flow(scratch, &packet->flow);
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
    const int verdict = forward_wrapped(skb, packet, entry, now);
    return verdict == NEXT ? forward(skb, entry, now) : verdict;
}

// Returns the entry whose lease covers an unwrapped packet, or NULL.
INLINE struct entry *covering_entry(const struct packet *packet, __u64 now) {
    if (packet->flags & FIN_SYN_RST || packet->ttl <= 1)
        return NULL;
    struct entry *entry = lookup(&weave_flows, &packet->flow);
    return entry && entry->state <= OPEN && is_covered(entry, packet, now) ? entry : NULL;
}

// Runs where packets arrive by an uplink. It changes an inner flow's state only for a packet that both leases cover.
SECTION("classifier") int weave_unwrap(struct __sk_buff *skb) {
    if (!is_vxlan(skb) || !weave_node.is_open)
        return NEXT;
    struct scratch *scratch = own_scratch();
    if (!scratch)
        return NEXT;
    struct packet *packet = &scratch->later;
    // A search for each further segment would cost such a stream a tenth of its speed.
    if ((scratch->merging && scratch->merging == port_and_len(skb)) || !read_vxlan(skb, packet))
        return NEXT;
    const __u64 now = coarse_time();
    struct receiving *outer_flow = unwrap(skb, scratch, packet, now);
    if (!outer_flow)
        return NEXT;
    struct entry *entry = outer_flow->waiting ? NULL : covering_entry(packet, now);
    if (!entry)
        return deliver_to_vxlan(skb, packet, outer_flow);
    skb->tc_index = 0;
    scratch->awaits_witness = 0;
    if (packet->flow.protocol == TCP)
        follow(entry, packet);
    if (rewrite(skb, packet, entry))
        return DROP;
    account(skb, packet, entry);
    return forward(skb, entry, now);
}

// Grants a lease if nothing but the expected has happened to the packet since `weave_repeat` has seen it.
INLINE void witness(struct __sk_buff *skb, struct scratch *scratch) {
    const struct packet *arrived = &scratch->arrived;
    struct packet *left = &scratch->later;
    struct entry *entry = lookup(&weave_flows, &arrived->flow);
    scratch->awaits_witness = 0;
    if (!entry || !read_packet(skb, left) || !are_equal(&left->flow.ends, &entry->translated))
        return;
    const __u32 hops = arrived->ttl - left->ttl;
    if (left->flow.protocol != arrived->flow.protocol || left->segment != arrived->segment || hops > 1 ||
        left->dscp != arrived->dscp || skb->mark)
        return;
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
}

// Runs where packets leave to a pod or a peer.
SECTION("classifier") int weave_witness(struct __sk_buff *skb) {
    struct scratch *scratch = own_scratch();
    if (!scratch)
        return NEXT;
    if (scratch->awaits_witness)
        witness(skb, scratch);
    return skb->ifindex == weave_node.vxlan ? leave_by_vxlan(skb, scratch) : NEXT;
}

// Runs where packets leave by an uplink.
SECTION("classifier") int weave_wrapped(struct __sk_buff *skb) {
    if (!skb->tc_index)
        return NEXT;
    struct scratch *scratch = own_scratch();
    if (!scratch || skb->tc_index != scratch->leaving_ticket)
        return NEXT;
    scratch->leaving_ticket = 0;
    skb->tc_index = 0;
    witness_sent(skb, scratch);
    return NEXT;
}

// Runs on the bridge, and finds the pods whose ports need `repeat`.
SECTION("classifier") int weave_notice(struct __sk_buff *skb) {
    if (opening_or_closing(skb, 0))
        return NEXT;
    struct scratch *scratch = own_scratch();
    if (scratch && read_packet(skb, &scratch->later) && !(scratch->later.flags & FIN_SYN_RST))
        count_flow(scratch, &scratch->later.flow);
    return NEXT;
}
