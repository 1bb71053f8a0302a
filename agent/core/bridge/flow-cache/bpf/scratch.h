// The working memory of the programs. A processor forwards one packet after the other, so a program also finds here what an earlier
// one has noted about the same packet.

#pragma once
#include "packet.h"

struct scratch {
    // The packet as `weave_repeat` has seen it, and as a later program sees it.
    struct packet arrived, later;
    __u32 awaits_witness;
    // The packet that `weave-vx` is about to wrap: its headers, its ticket, its `port_hash` and its priority.
    struct packet leaving;
    __u32 leaving_ticket, leaving_hash, leaving_priority;
    // The `port_and_len` of a segment that waits in the queue of `weave-vx`, to be merged with the following ones.
    __u32 merging;
    // The key of an array.
    __u32 index;
    // The report of a busy peer.
    struct mac peer;
};

struct map SECTION("maps") weave_scratch = {BPF_MAP_TYPE_PERCPU_ARRAY, sizeof(__u32), sizeof(struct scratch), 1, 0};

INLINE struct scratch *own_scratch(void) {
    return lookup(&weave_scratch, &weave_node.zero);
}
