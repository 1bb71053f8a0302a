// Finds the flows and the peers with many packets, and reports them to the agent.

#pragma once
#include "scratch.h"

// A report follows after so many packets within 2^WINDOW_BITS nanoseconds, and again whenever the number has doubled.
#define BUSY_PACKETS 64
#define WINDOW_BITS 31
#define SLOT_BITS 12

static long (*const report)(void *ring, const void *data, __u64 len, __u64 flags) = (void *)BPF_FUNC_ringbuf_output;

struct slot {
    __u32 hash, packets;
};

struct map SECTION("maps") weave_slots = {BPF_MAP_TYPE_ARRAY, sizeof(__u32), sizeof(struct slot), 1 << SLOT_BITS, 0};
// Each report is a `struct flow` or a `struct mac`. The agent tells them apart by their length.
struct map SECTION("maps") weave_reports = {BPF_MAP_TYPE_RINGBUF, 0, 0, 1 << 16, 0};

INLINE __u32 mix(__u32 hash, __u32 word) {
    return (__builtin_bswap32(hash) ^ word) * GOLDEN_RATIO;
}

// Counts a packet, and returns whether a report is due. Hashes that share a slot reset each other's count, but only for one window.
INLINE int is_report_due(struct scratch *scratch, __u32 hash) {
    hash = mix(mix(hash, coarse_time() >> WINDOW_BITS), 0);
    scratch->index = hash >> (32 - SLOT_BITS);
    struct slot *slot = lookup(&weave_slots, &scratch->index);
    if (!slot)
        return 0;
    const __u32 packets = slot->hash == hash ? slot->packets + 1 : 1;
    *slot = (struct slot){hash, packets};
    return packets >= BUSY_PACKETS && !(packets & (packets - 1));
}

INLINE void count_flow(struct scratch *scratch, const struct flow *flow) {
    const struct addresses *addresses = &flow->ends.addresses;
    __u32 hash = mix(flow->device, flow->ends.ports);
    hash = mix(hash, addresses->source[0] ^ addresses->source[3]);
    hash = mix(hash, addresses->destination[0] ^ addresses->destination[3]);
    if (is_report_due(scratch, hash))
        report(&weave_reports, flow, sizeof(*flow), 0);
}

// Counts a packet from or to the peer whose VXLAN device has this address.
INLINE void count_peer(struct scratch *scratch, const struct mac *peer) {
    scratch->peer = *peer;
    if (is_report_due(scratch, mix(peer->words[0], (__u32)peer->words[1] << 16 | peer->words[2])))
        report(&weave_reports, &scratch->peer, sizeof(scratch->peer), 0);
}
