//! NetworkPolicy: the cases that the end-to-end tests of Kubernetes cover.

use super::cluster::{destinations, is_allowed, nine_pods, pod_mut, restrict, sources};

const ALL: &str = "x/b x/c y/a y/b y/c z/a z/b z/c";

/// Policies for pods of the namespace `x`, a port, and the pods that may connect to `x/a` by this port.
const INGRESS: &str = "
podSelector: {} => TCP 80: none
podSelector: {} => ICMP: none
podSelector: {}, ingress: [] => TCP 80: none
podSelector: {}, ingress: [{}] => TCP 80: all
podSelector: {}, ingress: [{}] => ICMP: all
podSelector: {}, ingress: [{from: [], ports: []}] => TCP 80: all
podSelector: {matchLabels: {pod: a}}, policyTypes: [Egress] => TCP 80: all
podSelector: {matchLabels: {pod: b}} => TCP 80: all

ingress: [{from: [{podSelector: {}}]}] => TCP 80: x/b x/c
ingress: [{from: [{podSelector: {matchLabels: {pod: b}}}]}] => TCP 80: x/b
ingress: [{from: [{podSelector: {matchExpressions: [{key: pod, operator: In, values: [b, c]}]}}]}] => TCP 80: x/b x/c
ingress: [{from: [{podSelector: {matchExpressions: [{key: pod, operator: Exists}]}}]}] => TCP 80: x/b x/c
ingress: [{from: [{podSelector: {matchExpressions: [{key: no, operator: DoesNotExist}]}}]}] => TCP 80: x/b x/c
ingress: [{from: [{podSelector: {matchExpressions: [{key: no, operator: NotIn, values: [b]}]}}]}] => TCP 80: x/b x/c
ingress: [{from: [{namespaceSelector: {}}]}] => TCP 80: all
ingress: [{from: [{namespaceSelector: {matchLabels: {ns: y}}}]}] => TCP 80: y/a y/b y/c
ingress: [{from: [{namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: z}}}]}] => TCP 80: z/a z/b z/c
ingress: [{from: [{namespaceSelector: {matchLabels: {ns: y}}, podSelector: {matchLabels: {pod: b}}}]}] => TCP 80: y/b
ingress: [{from: [{namespaceSelector: {matchLabels: {ns: y}}}, {podSelector: {}}]}] => TCP 80: x/b x/c y/a y/b y/c
ingress: [{from: [{ipBlock: {cidr: 10.2.0.0/16}}]}] => TCP 80: y/a y/b y/c
ingress: [{from: [{ipBlock: {cidr: 10.2.0.0/16, except: [10.2.0.2/32]}}]}] => TCP 80: y/a y/c
ingress: [{from: [{ipBlock: {cidr: 010.002.0.0/16}}]}] => TCP 80: y/a y/b y/c
ingress: [{from: [{ipBlock: {cidr: '::ffff:10.2.0.0/112', except: [10.2.0.002/32]}}]}] => TCP 80: y/a y/c

ingress: [{ports: [{port: 80}]}] => TCP 80: all
ingress: [{ports: [{port: 80}]}] => TCP 81: none
ingress: [{ports: [{port: 80}]}] => UDP 80: none
ingress: [{ports: [{port: 80, protocol: SCTP}]}] => TCP 80: none
ingress: [{ports: [{protocol: UDP}]}] => UDP 9: all
ingress: [{ports: [{protocol: UDP}]}] => TCP 9: none
ingress: [{ports: [{protocol: UDP}]}] => ICMP: none
ingress: [{ports: [{port: 80, endPort: 82}]}] => TCP 82: all
ingress: [{ports: [{port: 80, endPort: 82}]}] => TCP 83: none
ingress: [{ports: [{port: web}]}] => TCP 80: all
ingress: [{ports: [{port: web, protocol: UDP}]}] => UDP 80: none
ingress: [{from: [{ipBlock: {cidr: 10.2.0.0/16}}], ports: [{port: web}]}] => TCP 80: y/a y/b y/c

podSelector: {} + ingress: [{}] => TCP 80: all
ingress: [{from: [{podSelector: {}}]}] + ingress: [{ports: [{port: 81}]}] => TCP 80: x/b x/c
ingress: [{from: [{ipBlock: {cidr: 10.2.0.0/16, except: [10.2.0.2/32]}}]}] + ingress: [{from: [{ipBlock: {cidr: 10.2.0.2/32}}]}] => TCP 80: y/a y/b y/c
";

/// Policies for pods of the namespace `x`, a port, and the pods to which `x/a` may connect by this port.
const EGRESS: &str = "
policyTypes: [Egress] => TCP 80: none
podSelector: {matchLabels: {pod: a}}, egress: [] => TCP 80: all
policyTypes: [Egress], egress: [{}] => TCP 80: all
egress: [{to: [{namespaceSelector: {}}]}] => TCP 80: y/a y/b y/c z/a z/b z/c
policyTypes: [Egress], egress: [{to: [{podSelector: {}}]}] => TCP 80: x/b x/c
policyTypes: [Egress], egress: [{to: [{ipBlock: {cidr: 10.0.0.0/8, except: [10.2.0.0/15]}}]}] => TCP 80: x/b x/c
policyTypes: [Egress], egress: [{ports: [{port: web}]}] => TCP 80: all
policyTypes: [Egress], egress: [{to: [{podSelector: {}}], ports: [{port: dns, protocol: UDP}]}] => UDP 53: x/b x/c
policyTypes: [Egress], egress: [{to: [{ipBlock: {cidr: 10.2.0.0/16}}], ports: [{port: web}]}] => TCP 80: y/a y/b y/c
policyTypes: [Egress], egress: [{to: [{ipBlock: {cidr: 0.0.0.0/0}}], ports: [{port: web}]}] => TCP 81: none
policyTypes: [Egress] + policyTypes: [Ingress], ingress: [{}] => TCP 80: none
";

#[test]
fn policies_allow_exactly_the_expected_pods() {
    for (cases, reached) in [(INGRESS, sources as fn(&_, &_) -> _), (EGRESS, destinations)] {
        for case in cases.lines().filter(|line| !line.is_empty()) {
            let (policies, expected) = case.split_once(" => ").unwrap();
            let (port, pods) = expected.split_once(": ").unwrap();
            let mut cluster = nine_pods();
            for policy in policies.split(" + ") {
                assert_eq!(restrict(&mut cluster, &format!("{{{policy}}}")), []);
            }
            assert_eq!(reached(&cluster, port), pods.replace("none", "").replace("all", ALL), "{case}");
        }
    }
}

#[test]
fn relabelled_pods_and_namespaces_are_judged_by_their_new_labels() {
    let mut cluster = nine_pods();
    restrict(
        &mut cluster,
        "{ingress: [{from: [{namespaceSelector: {matchLabels: {ns: y}}, podSelector: {matchLabels: {pod: b}}}]}]}",
    );
    pod_mut(&mut cluster, "z/c").labels.insert("pod", "b");
    cluster.namespaces.get_mut("z").unwrap().insert("ns", "y");
    assert_eq!(sources(&cluster, "TCP 80"), "y/b z/b z/c");
    cluster.policies.clear();
    assert_eq!(sources(&cluster, "TCP 80"), ALL);
}

#[test]
fn either_address_family_is_judged_by_its_own_blocks() {
    let mut cluster = nine_pods();
    pod_mut(&mut cluster, "y/a").addresses.push("fd00::3".parse().unwrap());
    pod_mut(&mut cluster, "x/a").addresses.push("fd00::1".parse().unwrap());
    restrict(&mut cluster, "{ingress: [{from: [{ipBlock: {cidr: 'fd00::/8'}}]}]}");
    assert!(is_allowed(&cluster, "fd00::3 fd00::1 TCP 80"));
    assert!(!is_allowed(&cluster, "10.2.0.1 10.1.0.1 TCP 80"));
}
