// Converts the agent's `FlowReport` to flows between workloads, with all texts that the page shows about them.
//
// Here a *workload* is any end of a flow: the pods of a Deployment, a container, a node, or an address. Equal workloads and groups
// of one report are the same object. *Routine* flows are the allowed DNS queries and probes, which nearly every workload has.

import { compare, join } from "./shared.js";

/** Returns a group for each role in a flow. As one card, such an end would close a cycle with most applications. */
const surroundings = (name, noun) => ({
  client: { id: `(${name}, from)`, name: `From ${name}`, noun, isSurroundings: true },
  server: { id: `(${name}, to)`, name: `To ${name}`, noun, isSurroundings: true },
});
const [NODES, OUTSIDE, UNKNOWN] = [surroundings("nodes", "node"), surroundings("outside", "host"), surroundings("unknown", "end")];
const CONTAINERS = { id: "(containers)", name: "Containers", noun: "container" };
/** The groups of workloads that have no namespace, by the type of their `End` and their role. */
const GROUPS = { container: { client: CONTAINERS, server: CONTAINERS }, node: NODES, outside: OUTSIDE, hosts: OUTSIDE };

/** The kinds of workloads outside Kubernetes. */
const CONTAINER_KINDS = ["Compose", "Container", "Nomad"];
const DNS_PORTS = ["UDP 53", "TCP 53"];

/** Matches a policy in `denied_by`, such as "NetworkPolicy shop/db" or "ClusterNetworkPolicy no-mail, spec.egress[0]". */
const POLICY = /(?<id>(?<kind>\w*NetworkPolicy) (?:(?<namespace>[^\s,/]+)\/)?(?<name>[^\s,]+))(?:, (?<rule>spec\.[^,]+))?/g;

/** Replaces control characters, which could hide a part of a name or reverse the text around it. */
export const visible = (text) => text.replace(/[\p{Cc}\p{Cf}]/gu, "\uFFFD");

/** Quotes a word for a shell. A member of the mesh can send any name, and the operator copies commands with it. */
const quote = (word) => /^\w[\w.:/-]*$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;

/** Returns the object in `known` that has the ID of `item`. Adds `item` if there is none. */
function intern(known, item) {
  if (!known.has(item.id)) known.set(item.id, item);
  return known.get(item.id);
}

/** Returns the name of an `End`, without its namespace. An address can have several domain names. */
function nameOf(end) {
  const domains = join(end.domains ?? [end.domain, ...end.other_domains ?? []]);
  return visible(end.name || domains || end.address || (end.type === "hosts" ? "(outside hosts)" : "(many)"));
}

/** Returns the workload for an `End`. Its `role` in the flow is "client" or "server". */
function readWorkload(end, role, known) {
  const name = nameOf(end);
  if (end.type !== "workload") {
    const group = (GROUPS[end.type] ?? UNKNOWN)[role];
    const fullName = end.domains?.length ? `${name} (many addresses)` : name;
    const isMany = ["hosts", "many"].includes(end.type);
    return intern(known, { id: `${group.id} ${fullName}`, name, fullName, group, isMany, address: end.address });
  }
  const namespace = visible(end.namespace);
  const group = intern(known, { id: `namespace ${namespace}`, name: namespace, namespace, noun: "workload" });
  const [fullName, kind] = [`${namespace}/${name}`, visible(end.kind)];
  return intern(known, { id: `workload ${fullName} ${kind}`, name, fullName, group, kind });
}

/** Returns false for containers, also for those that `--policy-dir` treats as pods, and for all other ends without a kind. */
export const isOfKubernetes = ({ kind }) => kind !== undefined && !CONTAINER_KINDS.includes(kind);

/**
 * Returns true for a flow from a node to its own pods: the destination's node counts a flow. Outside Kubernetes there is no kubelet,
 * and such a flow comes from a real client, such as a proxy on the node.
 */
const isProbe = ({ source, destination, nodes }) =>
  source.type === "node" && isOfKubernetes(destination) && nodes.every((node) => node === source.name);

/** Returns the policies that `denied_by` names. In Kubernetes, each has a command that prints it. */
function readPolicies(text, isKubernetes) {
  return [...text.matchAll(POLICY)].map(({ groups: { id, kind, namespace, name, rule } }) => {
    const words = ["kubectl", namespace && `-n ${quote(namespace)}`, "get", kind.toLowerCase(), quote(name), "-o yaml"];
    return { id, name: join([namespace, name], "/"), rule, command: isKubernetes ? join(words, " ") : undefined };
  });
}

/** Returns the command that names the rules which decide on a flow today, if there is one for its ends and protocol. */
function whyCommand(from, to, { protocol, port }) {
  const ends = [from, to].map((end) => end.kind ? end.fullName : end.address);
  if (!port || !ends.every(Boolean) || !(from.kind || to.kind)) return undefined;
  return `weave policy why ${ends.map(quote).join(" ")} ${port}${protocol === "TCP" ? "" : `/${protocol}`}`;
}

/** Returns the flows of a report: the denied ones first, then by name. */
export function readFlows(report) {
  const known = new Map();
  const flows = report.flows.map((flow) => {
    const [from, to] = [readWorkload(flow.source, "client", known), readWorkload(flow.destination, "server", known)];
    const port = flow.protocol === "ANY" ? "many ports" : join([flow.protocol, flow.port], " ");
    const deniedBy = visible(flow.denied_by ?? "");
    return {
      id: [from.id, to.id, port, deniedBy].join("\n"),
      from, to, port, deniedBy,
      isDenied: flow.denied_by != null,
      isRoutine: flow.denied_by == null && (DNS_PORTS.includes(port) || isProbe(flow)),
      policies: readPolicies(deniedBy, [from, to].some(isOfKubernetes)),
      command: whyCommand(from, to, flow),
      connections: flow.connections,
      first: flow.first,
      last: flow.last,
      nodes: flow.nodes.map(visible),
    };
  });
  const byName = (a, b) => compare(a.from.fullName, b.from.fullName) || compare(a.to.fullName, b.to.fullName);
  return flows.sort((a, b) => b.isDenied - a.isDenied || byName(a, b) || compare(a.port, b.port));
}
