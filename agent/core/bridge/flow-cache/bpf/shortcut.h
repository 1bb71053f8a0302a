// The leases for the outer headers of VXLAN. ../src/shortcut.rs explains the design.
//
// An *outer flow* is the VXLAN packets to or from one peer that have the same UDP source port. A *ticket* proves that a packet on the
// uplink and one on `weave-vx` are the same. It is a number in `tc_index`, a field that is not on the wire, and that no firewall reads.

#pragma once
#include "busy.h"
#include "outer.h"

// VXLAN_SOURCE_PORTS in the crate weave-kernel: the ports among which `weave-vx` chooses.
#define FIRST_SOURCE_PORT 49152
#define LAST_SOURCE_PORT 49184
// The number of leases for each peer and direction. OUTER_FLOWS in ../src/layout.rs.
#define OUTER_FLOWS 64
// MAX_PEERS in ../src/shortcut.rs.
#define MAX_PEERS 1024
// Keeps clang from moving reads and writes across this place.
#define KEEP_ORDER() asm volatile("" : : : "memory")

// The two highest bits of a ticket say which way its packet takes. They are zero in a packet without a ticket.
enum {
    // From `weave-vx` through the outer IP layer to the uplink.
    LEAVING = 1 << 14,
    // From the uplink through the outer IP layer into the queue of `weave-vx`.
    ARRIVING = 2 << 14,
    // From the uplink by the shortcut into the processor's backlog, and then to `weave-vx`.
    UNWRAPPED = 3 << 14,
};

static __u32 (*const random_number)(void) = (void *)BPF_FUNC_get_prandom_u32;
static __u32 (*const flow_hash)(struct __sk_buff *) = (void *)BPF_FUNC_get_hash_recalc;

// An outer flow to a peer.
struct sending {
    __u64 packets, lease_end;
    // This is odd while the other fields change. Processors read it before and after them, and so notice a change.
    __u32 version;
    // The `port_hash` of the witnessed packet, and whether all hashes with the same `sending_index` give its source port.
    __u32 hash, is_shared;
    // The length of the witnessed packet. A longer one may exceed the path's MTU.
    __u32 max_segment;
    // Its priority before and after the outer IP layer.
    __u32 inner_priority, outer_priority;
    struct outer outer;
    // The identification of the next IP header.
    __u16 next_id;
};

// An outer flow from a peer.
struct receiving {
    __u64 packets, lease_end;
    // When other headers may replace `outer`.
    __u64 kept_until;
    // The version of `outer`, and the version for which the lease holds.
    __u32 version, witnessed_version;
    struct outer outer;
    // ARRIVING or UNWRAPPED while a packet waits in the queue of that way, and otherwise 0. Later packets must not overtake it.
    __u16 waiting;
};

// The agent creates this for each busy peer. Its key is the address of the peer's VXLAN device.
struct peer {
    // The agent sets this to the index of the device that leads to the peer.
    __u32 uplink;
    // The numbers of packets in a row that should have begun a lease, and did not.
    __u32 sending_misses, receiving_misses;
    struct sending sending[OUTER_FLOWS];
    struct receiving receiving[OUTER_FLOWS];
};

struct map SECTION("maps") weave_peers = {
    BPF_MAP_TYPE_HASH, sizeof(struct mac), sizeof(struct peer), MAX_PEERS, BPF_F_NO_PREALLOC};

INLINE __u32 read_version(const __u32 *version) {
    KEEP_ORDER();
    const __u32 value = *version;
    KEEP_ORDER();
    return value;
}

INLINE void advance_version(__u32 *version) {
    KEEP_ORDER();
    __sync_fetch_and_add(version, 1);
    KEEP_ORDER();
}

// Sending

// Returns the number that the kernel's `udp_flow_src_port` scales down to the range of source ports.
INLINE __u32 port_hash(struct __sk_buff *skb) {
    const __u32 hash = flow_hash(skb);
    return hash ^ hash << 16;
}

// Kernels differ in whether they use the last port of the range. These two return the port's offset in both kinds.
INLINE __u32 offset_without_last(__u32 hash) {
    return (__u64)hash * (LAST_SOURCE_PORT - FIRST_SOURCE_PORT) >> 32;
}

INLINE __u32 offset_with_last(__u32 hash) {
    return (__u64)hash * (LAST_SOURCE_PORT - FIRST_SOURCE_PORT + 1) >> 32;
}

// Both offsets grow with the hash. So hashes with the same sum have the same source port, in both kinds of kernels.
INLINE __u32 sending_index(__u32 hash) {
    __u32 sum = offset_without_last(hash) + offset_with_last(hash);
    // Otherwise clang drops the remainder, which changes nothing. The verifier needs it as a bound.
    COMPUTE_HERE(sum);
    return sum % OUTER_FLOWS;
}

_Static_assert(2 * (LAST_SOURCE_PORT - FIRST_SOURCE_PORT) <= OUTER_FLOWS, "each sum has its own index");

// A packet that is still to be segmented needs the VXLAN device, because BPF cannot ask for an outer checksum in each segment.
INLINE int can_wrap(struct __sk_buff *skb, const struct packet *packet) {
    return weave_node.is_open && !skb->gso_size && has_stated_len(skb, packet) && has_whole_checksum(packet);
}

// Copies the outer headers into `packet`, and returns whether their lease covers it.
INLINE int copy_outer(struct __sk_buff *skb, struct packet *packet, const struct sending *flow, __u32 hash, __u64 now) {
    const __u32 version = read_version(&flow->version);
    if (version % 2 || now >= flow->lease_end || (!flow->is_shared && hash != flow->hash))
        return 0;
    if (packet->segment > flow->max_segment || skb->priority != flow->inner_priority || packet->dscp != flow->outer.tos >> 2)
        return 0;
    packet->outer = flow->outer;
    return version == read_version(&flow->version);
}

// Adds the outer headers to a packet for which `can_wrap` holds, and sends it to the uplink. Returns NEXT if no lease covers it.
INLINE int wrap(struct __sk_buff *skb, struct packet *packet, struct peer *peer, __u64 now) {
    const __u32 hash = port_hash(skb);
    struct sending *flow = &peer->sending[sending_index(hash)];
    if (!copy_outer(skb, packet, flow, hash, now) || make_room(skb))
        return NEXT;
    if (write_outer(skb, packet, flow->next_id++))
        return DROP;
    __sync_fetch_and_add(&flow->packets, 1);
    skb->priority = flow->outer_priority;
    return redirect(peer->uplink, 0);
}

// Handles a packet that reaches the egress of `weave-vx`. Without a lease, the packet gets a ticket for `witness_sent`.
INLINE int leave_by_vxlan(struct __sk_buff *skb, struct scratch *scratch) {
    struct packet *packet = &scratch->leaving;
    scratch->leaving_ticket = 0;
    // Rules can tell the outer packets of the node's own sockets from others, and a mark can select another route.
    if (!skb->ingress_ifindex || skb->mark || !read_packet(skb, packet))
        return NEXT;
    struct peer *peer = lookup(&weave_peers, &packet->macs.destination);
    if (!peer) {
        count_peer(scratch, &packet->macs.destination);
        return NEXT;
    }
    if (!can_wrap(skb, packet))
        return NEXT;
    const int verdict = wrap(skb, packet, peer, coarse_time());
    if (verdict != NEXT)
        return verdict;
    peer->sending_misses++;
    scratch->leaving_hash = port_hash(skb);
    scratch->leaving_priority = skb->priority;
    scratch->leaving_ticket = LEAVING | (random_number() & (LEAVING - 1));
    skb->tc_index = scratch->leaving_ticket;
    return NEXT;
}

// Returns whether `wrap` would have made this outer packet from the inner one.
INLINE int is_wrapped_plainly(const struct packet *wrapped, const struct packet *inner) {
    if (!are_equal(&wrapped->flow.ends, &inner->flow.ends) || differing_bits(&wrapped->macs, &inner->macs, 6))
        return 0;
    // If `weave-vx` has no checksum offload, the checksum is still the sum of the pseudo header. The offload is switched off for
    // cards that get it wrong. So that sum proves nothing, even if it equals the complete checksum.
    const __u16 unfinished = ~checksum_of(pseudo_header_sum(&wrapped->outer));
    return wrapped->segment == inner->segment && wrapped->outer.tos == outer_tos(wrapped) &&
           wrapped->outer.udp_checksum != unfinished && wrapped->outer.udp_checksum == udp_checksum(wrapped);
}

// Grants a lease for the outer headers of a packet that has brought its ticket to the uplink.
INLINE void witness_sent(struct __sk_buff *skb, struct scratch *scratch) {
    struct packet *packet = &scratch->later;
    if (!is_vxlan(skb) || !read_vxlan(skb, packet) || !is_wrapped_plainly(packet, &scratch->leaving))
        return;
    struct peer *peer = lookup(&weave_peers, &packet->macs.destination);
    if (!peer || peer->uplink != skb->ifindex)
        return;
    const __u32 hash = scratch->leaving_hash;
    const __u32 offset = BIG_ENDIAN16(packet->outer.source_port) - FIRST_SOURCE_PORT;
    struct sending *flow = &peer->sending[sending_index(hash)];
    advance_version(&flow->version);
    flow->hash = hash;
    // If the port does not follow from the hash, as in a device with another range, the lease holds only for one inner flow.
    flow->is_shared = offset == offset_without_last(hash) || offset == offset_with_last(hash);
    flow->max_segment = packet->segment;
    flow->inner_priority = scratch->leaving_priority;
    flow->outer_priority = skb->priority;
    flow->outer = packet->outer;
    // Routers may fragment the packets. With the kernel's number, all flows to a peer would count from the same start.
    flow->next_id = random_number();
    flow->lease_end = coarse_time() + LEASE;
    advance_version(&flow->version);
    peer->sending_misses = 0;
}

// Receiving

// Returns a ticket with the index of an outer flow, and as many bits of its version as fit.
INLINE __u32 ticket_for(__u32 way, __u32 index, __u32 version) {
    return way | ((version * OUTER_FLOWS + index) & (LEAVING - 1));
}

// Notes the outer headers of an arriving packet. They may be forged, and count only when their ticket reaches `weave-vx`.
// They change at most once per lease, so a flood cannot bring a version back while a true packet waits in a queue.
INLINE void propose_outer(struct receiving *flow, const struct outer *outer, __u64 now) {
    if (now < flow->lease_end || now < flow->kept_until || are_alike(outer, &flow->outer))
        return;
    flow->kept_until = now + LEASE;
    advance_version(&flow->version);
    flow->outer = *outer;
    advance_version(&flow->version);
}

// Returns whether more data follows a TCP segment that the uplink has not merged. `weave-vx` merges such segments.
INLINE int awaits_merging(struct __sk_buff *skb, const struct packet *packet) {
    return packet->flow.protocol == TCP && packet->data_len && !(packet->flags & PSH) && !skb->gso_size;
}

// Returns whether a packet with a lease must still pass the VXLAN device.
INLINE int needs_device(struct __sk_buff *skb, const struct packet *packet, const struct receiving *flow) {
    // Only the device copies a router's mark of congestion to the inner header.
    if ((packet->outer.tos ^ outer_tos(packet)) & ECN_BITS)
        return 1;
    return flow->waiting ? flow->waiting == ARRIVING : awaits_merging(skb, packet);
}

// Removes the outer headers of an arriving packet that a lease covers, and returns its outer flow. Any other packet keeps them, and
// the result is NULL. In both cases, the packet gets a ticket if its outer flow is known.
INLINE struct receiving *unwrap(struct __sk_buff *skb, struct scratch *scratch, struct packet *packet, __u64 now) {
    struct peer *peer = lookup(&weave_peers, &packet->macs.source);
    if (!peer || peer->uplink != skb->ifindex)
        return NULL;
    const __u32 index = BIG_ENDIAN16(packet->outer.source_port) % OUTER_FLOWS;
    struct receiving *flow = &peer->receiving[index];
    propose_outer(flow, &packet->outer, now);
    const __u32 version = read_version(&flow->version);
    if (!are_alike(&packet->outer, &flow->outer) || version != read_version(&flow->version))
        return NULL;
    if (ip_checksum(&packet->outer) || !is_udp_checksum_verified(skb, &packet->outer)) {
        peer->receiving_misses++;
        return NULL;
    }
    if (version != flow->witnessed_version || now >= flow->lease_end) {
        peer->receiving_misses++;
    } else if (!needs_device(skb, packet, flow) && !remove_outer(skb, packet)) {
        __sync_fetch_and_add(&flow->packets, 1);
        skb->tc_index = ticket_for(UNWRAPPED, index, version);
        return flow;
    }
    skb->tc_index = ticket_for(ARRIVING, index, version);
    flow->waiting = ARRIVING;
    scratch->merging = awaits_merging(skb, packet) ? port_and_len(skb) : 0;
    return NULL;
}

// Sends an unwrapped packet on, as if `weave-vx` had received it.
INLINE int deliver_to_vxlan(struct __sk_buff *skb, const struct packet *packet, struct receiving *flow) {
    if (store(skb, 0, &packet->macs, ETHERNET_LEN, 0))
        return DROP;
    flow->waiting = UNWRAPPED;
    return redirect(weave_node.vxlan, BPF_F_INGRESS);
}

// Handles a packet that reaches the ingress of `weave-vx`. If it has passed the outer IP layer, its outer headers get a lease.
INLINE void arrive_by_vxlan(struct __sk_buff *skb, struct scratch *scratch) {
    const __u32 ticket = skb->tc_index;
    const struct macs *macs = (void *)(long)skb->data;
    skb->tc_index = 0;
    scratch->merging = 0;
    if ((void *)(macs + 1) > (void *)(long)skb->data_end)
        return;
    if (ticket < ARRIVING) {
        count_peer(scratch, &macs->source);
        return;
    }
    struct peer *peer = lookup(&weave_peers, &macs->source);
    if (!peer)
        return;
    const __u32 index = ticket % OUTER_FLOWS;
    struct receiving *flow = &peer->receiving[index];
    const __u32 version = read_version(&flow->version);
    flow->waiting = 0;
    if (ticket != ticket_for(ARRIVING, index, version) || skb->mark)
        return;
    flow->witnessed_version = version;
    KEEP_ORDER();
    flow->lease_end = coarse_time() + LEASE;
    peer->receiving_misses = 0;
}
