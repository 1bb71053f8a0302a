// Converts the agent's `FlowReport` to flows between workloads, with all texts that the page shows about them.
//
// Here a *workload* is any end of a flow: the pods of a Deployment, a container, a node, or an address. Equal workloads and groups
// of one report are the same object.

import { compare, join } from "./shared.js";

/** The groups of workloads that have no namespace, by the type of their `End`. Outside hosts are grouped by their role. */
const GROUPS = {
  container: { id: "(containers)", name: "Containers", noun: "container" },
  node: { id: "(nodes)", name: "Nodes", noun: "node", isSurroundings: true },
  client: { id: "(outside, from)", name: "From outside", noun: "host", isSurroundings: true },
  server: { id: "(outside, to)", name: "To outside", noun: "host", isSurroundings: true },
  unnamed: { id: "(unknown)", name: "Unknown", noun: "end", isSurroundings: true },
};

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

/** Returns the workload for an `End`. Its `role` in the flow is "client" or "server". */
function readWorkload(end, role, known) {
  const name = visible(end.name ?? end.domain ?? end.address ?? "(many)");
  if (end.type !== "workload") {
    const group = GROUPS[end.type === "outside" ? role : end.type] ?? GROUPS.unnamed;
    return intern(known, { id: `${group.id} ${name}`, name, fullName: name, group, address: end.address });
  }
  const namespace = visible(end.namespace);
  const group = intern(known, { id: `namespace ${namespace}`, name: namespace, namespace, noun: "workload" });
  const [fullName, kind] = [`${namespace}/${name}`, visible(end.kind)];
  return intern(known, { id: `workload ${fullName} ${kind}`, name, fullName, group, kind });
}

/** Returns false for containers, also for those that `--policy-dir` treats as pods, and for all other ends without a kind. */
const isOfKubernetes = ({ kind }) => ![undefined, "Compose", "Container"].includes(kind);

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
