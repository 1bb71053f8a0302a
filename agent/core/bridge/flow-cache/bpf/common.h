// What cache.c and steering.c share. After a change of any, `make bpf` compiles the objects that the agent embeds.

#include <linux/bpf.h>
#include <stddef.h>

#define SECTION(name) __attribute__((section(name), used))
#define INLINE static inline __attribute__((always_inline))
#define BIG_ENDIAN16(value) __builtin_bswap16(value)
// A factor that spreads the bits of a hash.
#define GOLDEN_RATIO 0x9e3779b1u

enum { IPV4 = 0x0800, IPV6 = 0x86dd, TCP = 6, UDP = 17 };
enum { VERSION4_WITHOUT_OPTIONS = 0x45, FRAGMENT_BITS = 0x3fff, FIN_SYN_RST = 0x07, SYN = 0x02, RST = 0x04, PSH = 0x08 };

static void *(*const lookup)(void *map, const void *key) = (void *)BPF_FUNC_map_lookup_elem;
static __u64 (*const coarse_time)(void) = (void *)BPF_FUNC_ktime_get_coarse_ns;
static long (*const load)(struct __sk_buff *, __u32 at, void *to, __u32 len) = (void *)BPF_FUNC_skb_load_bytes;

struct map {
    __u32 type, key_size, value_size, max_entries, flags;
};

// An IPv4 address is the first word. The other three are zero.
struct addresses {
    __u32 source[4], destination[4];
};

// The start of a TCP or UDP header.
struct transport {
    __u32 ports, sequence, acknowledgement;
    __u8 offset, flags;
};

struct ipv4 {
    __u8 version, tos;
    __u16 len, id, fragment;
    __u8 ttl, protocol;
    __u16 checksum;
    __u32 source, destination;
    struct transport transport;
};

struct ipv6 {
    __u16 version_and_class, label, len;
    __u8 protocol, ttl;
    struct addresses addresses;
    struct transport transport;
};

// The programs call no helper that is reserved for the GPL.
char SECTION("license") weave_license[] = "Apache-2.0";
