// SPDX-License-Identifier: MIT OR GPL-2.0-only
//
// The two gates. ../src/net/gates.rs explains them. After a change, `make bpf` compiles the object that the agent embeds.
// This file has another licence than weave, because the kernel reserves `bpf_fib_lookup` for those that agree with the GPL.

#include <linux/bpf.h>
#include <linux/pkt_cls.h>

#define SECTION(name) __attribute__((section(name), used))
#define INLINE static inline __attribute__((always_inline))
#define BIG_ENDIAN16(value) __builtin_bswap16(value)

// GATE_TAG in packet_path.rs.
#define TAG 0xea7e00a0u
// The route `SWITCH` in ../src/net/gates.rs: 169.254.67.82, and its metric.
#define SWITCH_ADDRESS 0xa9fe4352u
#define SWITCH_METRIC 6784

enum { AF_INET = 2, ETHERNET_LEN = 14, ARP = 0x0806, IPV4 = 0x0800, IPV6 = 0x86dd, TCP = 6, ICMPV6 = 58 };
enum { VERSION4_WITHOUT_OPTIONS = 0x45, FRAGMENT_BITS = 0x3fff, SYN = 0x02, ACK = 0x10 };
enum { LINK_LOCAL_GROUPS = 0xff02, NEIGHBOUR_SOLICITATION = 135 };

static long (*const load)(struct __sk_buff *, __u32 at, void *to, __u32 len) = (void *)BPF_FUNC_skb_load_bytes;
static long (*const find_route)(struct __sk_buff *, struct bpf_fib_lookup *, int len, __u32 flags) = (void *)BPF_FUNC_fib_lookup;
static struct bpf_sock *(*const find_socket)(struct __sk_buff *, void *ends, __u32 len, __u64 netns, __u64 flags) =
    (void *)BPF_FUNC_skc_lookup_tcp;
static long (*const release_socket)(struct bpf_sock *) = (void *)BPF_FUNC_sk_release;

struct tcp {
    __u32 ports, sequence, acknowledgement;
    __u8 offset, flags;
};

// In both families, the addresses and the ports follow each other as in `struct bpf_sock_tuple`.
struct ipv4 {
    __u8 version, tos;
    __u16 len, id, fragment;
    __u8 ttl, protocol;
    __u16 checksum;
    __u32 addresses[2];
    struct tcp tcp;
};

struct ipv6 {
    __u32 version_and_label;
    __u16 len;
    __u8 protocol, ttl;
    __u16 source[8], destination[8];
    union {
        struct tcp tcp;
        __u8 icmp_type;
    };
};

// Runs on each route to pods of any node, between the hooks `forward` and `postrouting`. The node's own packets have no input device.
SECTION("to_pods") int to_pods_gate(struct __sk_buff *skb) {
    if (skb->priority != TAG)
        return skb->ingress_ifindex ? BPF_DROP : BPF_OK;
    skb->priority = 0;
    return BPF_OK;
}

INLINE int is_switched_on(struct __sk_buff *skb) {
    struct bpf_fib_lookup route = {.family = AF_INET, .ifindex = skb->ifindex, .ipv4_dst = __builtin_bswap32(SWITCH_ADDRESS)};
    // The kernel looks no route up while forwarding is off, and sets the metric only if it finds one.
    return find_route(skb, &route, sizeof(route), BPF_FIB_LOOKUP_DIRECT) == BPF_FIB_LKUP_RET_FWD_DISABLED ||
           route.rt_metric == SWITCH_METRIC;
}

// Returns whether a segment belongs to a connection that a program of the node has, or is opening.
INLINE int has_socket(struct __sk_buff *skb, const struct tcp *tcp, void *ends, __u32 len) {
    if ((tcp->flags & (SYN | ACK)) == SYN)
        return 0;
    struct bpf_sock *socket = find_socket(skb, ends, len, BPF_F_CURRENT_NETNS, 0);
    if (!socket)
        return 0;
    const int is_connection = socket->state != BPF_TCP_LISTEN;
    release_socket(socket);
    return is_connection;
}

// Returns whether a pod needs this packet to answer its node, for example a probe of the kubelet.
INLINE int answers_node(struct __sk_buff *skb) {
    if (skb->protocol == BIG_ENDIAN16(IPV4)) {
        struct ipv4 ip;
        if (load(skb, ETHERNET_LEN, &ip, sizeof(ip)) || ip.version != VERSION4_WITHOUT_OPTIONS)
            return 0;
        return ip.protocol == TCP && !(ip.fragment & BIG_ENDIAN16(FRAGMENT_BITS)) &&
               has_socket(skb, &ip.tcp, ip.addresses, sizeof(ip.addresses) + sizeof(ip.tcp.ports));
    }
    if (skb->protocol == BIG_ENDIAN16(IPV6)) {
        struct ipv6 ip;
        if (load(skb, ETHERNET_LEN, &ip, sizeof(ip)))
            return 0;
        if (ip.protocol == ICMPV6)
            return ip.icmp_type == NEIGHBOUR_SOLICITATION && ip.destination[0] == BIG_ENDIAN16(LINK_LOCAL_GROUPS);
        return ip.protocol == TCP && has_socket(skb, &ip.tcp, ip.source, 2 * sizeof(ip.source) + sizeof(ip.tcp.ports));
    }
    return skb->protocol == BIG_ENDIAN16(ARP);
}

// Runs at the ingress of the bridge's own device, which all packets of pods pass on their way to the node and its routes.
SECTION("from_pods") int from_pods_gate(struct __sk_buff *skb) {
    if (skb->priority != TAG)
        return is_switched_on(skb) && !answers_node(skb) ? TC_ACT_SHOT : TC_ACT_UNSPEC;
    skb->priority = 0;
    return TC_ACT_UNSPEC;
}
