// Chooses the queue of `weave-tun` for each packet. ../src/steering.rs explains the rules.

#include "common.h"

// A longer packet moves its flow to a bulk queue.
#define MAX_EXPRESS_LEN 1024
// So does a packet beyond this number within 2^WINDOW_BITS nanoseconds: about 120,000 per second.
#define MAX_EXPRESS_PACKETS 2048
#define WINDOW_BITS 24
// A flow returns to the express queue after this pause, in nanoseconds. Its packets have left by then.
#define PAUSE 100000000
#define SLOT_BITS 12

enum { EXPRESS = 0 };

struct express {
    // The agent sets this.
    __u32 bulk_queues;
    __u32 window, packets;
};

// Until when the flows of a slot use their bulk queue.
struct map SECTION("maps") weave_bulk = {BPF_MAP_TYPE_ARRAY, sizeof(__u32), sizeof(__u64), 1 << SLOT_BITS, 0};
struct map SECTION("maps") weave_express = {BPF_MAP_TYPE_ARRAY, sizeof(__u32), sizeof(struct express), 1, 0};

INLINE int is_overloaded(struct express *express, __u64 now) {
    const __u32 window = now >> WINDOW_BITS;
    express->packets = express->window == window ? express->packets + 1 : 1;
    express->window = window;
    return express->packets > MAX_EXPRESS_PACKETS;
}

SECTION("socket") int weave_steer(struct __sk_buff *skb) {
    union {
        struct ipv4 v4;
        struct ipv6 v6;
    } ip = {.v6 = {0}};
    __u32 first = 0;
    struct express *express = lookup(&weave_express, &first);
    __u64 len = skb->len;
    if (len > sizeof(ip))
        len = sizeof(ip);
    if (!express || len < offsetof(struct ipv4, transport) || load(skb, 0, &ip, len))
        return EXPRESS;
    const int is_ipv4 = ip.v4.version >> 4 == 4;
    const int is_whole = ip.v4.version == VERSION4_WITHOUT_OPTIONS && !(ip.v4.fragment & BIG_ENDIAN16(FRAGMENT_BITS));
    const __u32 protocol = is_ipv4 ? (is_whole ? ip.v4.protocol : 0) : ip.v6.protocol;
    const __u32 start = is_ipv4 ? offsetof(struct ipv4, transport) : offsetof(struct ipv6, transport);
    const __u32 source = is_ipv4 ? ip.v4.source : ip.v6.addresses.source[3];
    const __u32 destination = is_ipv4 ? ip.v4.destination : ip.v6.addresses.destination[3];
    const struct transport transport = is_ipv4 ? ip.v4.transport : ip.v6.transport;
    const __u32 ports = protocol == TCP || protocol == UDP ? transport.ports : 0;

    // Both directions have the same hash. So one thread handles a stream and its acknowledgements.
    const __u32 hash = (__builtin_bswap32(source ^ destination) ^ (ports >> 16) ^ (ports & 0xffff)) * GOLDEN_RATIO;
    const __u32 bulk = 1 + (hash >> 16) % express->bulk_queues;
    if (protocol == TCP && skb->len == start + (transport.offset >> 4) * 4 && !(transport.flags & FIN_SYN_RST))
        return bulk;

    __u32 slot = (hash ^ __builtin_bswap32(source)) * GOLDEN_RATIO >> (32 - SLOT_BITS);
    __u64 *bulk_until = lookup(&weave_bulk, &slot), now = coarse_time();
    if (!bulk_until)
        return bulk;
    if (now >= *bulk_until && skb->len <= MAX_EXPRESS_LEN && !is_overloaded(express, now))
        return EXPRESS;
    *bulk_until = now + PAUSE;
    return bulk;
}
