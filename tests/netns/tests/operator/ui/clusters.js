// Runs in the page. Replaces the flows of each report by those of an invented cluster. The node `node1` has counted them all.
{
  const NAMESPACES = ["accounts", "analytics", "billing", "catalog", "checkout", "media", "messaging", "orders", "payments",
    "reviews", "search", "shipping", "storefront", "support"];
  /** The workloads of each namespace, with their ports. Each connects to some of those that follow it. */
  const PARTS = Object.entries({ gateway: 8080, scheduler: 8080, admin: 8443, api: 8080, importer: 9000, worker: 9000, exporter: 9000,
    auth: 8443, indexer: 9000, cache: 6379, queue: 5672, db: 5432, store: 9000, archive: 443 });

  /** Returns a fraction that looks random and is the same in each run. */
  const scatter = (index) => Math.abs(Math.sin(index) * 1e4) % 1;

  const end = (text) => {
    if (text.type) return text;
    if (text.startsWith("node")) return { type: "node", name: text };
    const [namespace, name] = text.split("/");
    return name ? { type: "workload", namespace, name, kind: "Deployment" } : { type: "outside", address: text };
  };

  const shop = [
    ["203.0.113.7", "shop/web", 443], ["shop/web", "shop/cart", 8080], ["shop/web", "shop/catalog", 8080],
    ["shop/web", "shop/checkout", 8080], ["shop/cart", "data/redis", 6379], ["shop/catalog", "data/postgres", 5432],
    ["shop/checkout", "data/postgres", 5432], ["shop/checkout", "198.51.100.20", 443],
    ["monitoring/prometheus", "data/postgres", 9187], ["monitoring/grafana", "monitoring/prometheus", 9090],
    ["shop/web", "data/postgres", 5432, "NetworkPolicy data/postgres"],
    ["monitoring/prometheus", "data/redis", 9121, "NetworkPolicy data/default-deny, NetworkPolicy data/redis"],
  ];

  const large = NAMESPACES.flatMap((namespace, at) => {
    const later = (items, index, seed) => items[index + 1 + Math.floor(scatter(seed) * (items.length - index - 1))];
    const inner = PARTS.flatMap(([name], index) => [1, 2].map((turn) => [name, later(PARTS, index, 100 * at + 2 * index + turn)]));
    const other = (seed) => NAMESPACES[Math.floor(scatter(seed) * NAMESPACES.length)];
    return [
      ...inner.filter(([, to]) => to).map(([from, [to, port]]) => [`${namespace}/${from}`, `${namespace}/${to}`, port]),
      ...PARTS.map(([name]) => [`${namespace}/${name}`, "kube-system/coredns", 53]),
      [at % 3 ? `${other(at + .1)}/worker` : "ingress/nginx", `${namespace}/gateway`, 8080],
      [`${namespace}/api`, `${other(at + .2)}/api`, 8080],
      ["monitoring/prometheus", `${namespace}/exporter`, 9100],
    ];
  }).concat([
    ["203.0.113.7", "ingress/nginx", 443], ["monitoring/grafana", "monitoring/prometheus", 9090],
    ["analytics/importer", "payments/db", 5432, "NetworkPolicy payments/db"],
    ["media/worker", "198.51.100.20", 25, "ClusterNetworkPolicy no-mail, spec.egress[0]"],
  ]);

  const chain = Array.from({ length: 9 }, (_, at) => [`chain/${9 - at}`, `chain/${8 - at}`, 80]);
  const branch = (index) => `tree/${index * 7 % 15}`;
  const tree = Array.from({ length: 14 }, (_, at) => [branch(Math.floor(at / 2)), branch(at + 1), 80]);
  const cycles = [
    ["a/web", "a/api", 80], ["a/api", "a/db", 5432], ["a/db", "a/db", 5432], ["a/db", "a/web", 80, "NetworkPolicy a/db"],
  ];
  const routine = [
    ["node1", "a/web", 8081], ["node2", "a/web", 80], ["a/web", "node2", 6443], ["a/web", "a/db", 5432],
    ["a/web", "kube-system/coredns", 53], ["a/db", "kube-system/coredns", 53, "NetworkPolicy a/db"],
  ];
  const folded = [
    [{ type: "hosts" }, "a/web", 443], ["a/web", "a/api", 80], ["a/api", { type: "many" }, 22],
    ["a/api", { type: "hosts", domains: ["<i>.example"] }, 443],
    ["a/api", { type: "outside", address: "192.0.2.1", domain: "a.example", other_domains: ["b.example"] }, 443],
  ];

  const projects = ["blog", "store", "wiki"].flatMap((project) =>
    [["web", "api", 80], ["api", "db", 5432], ["api", "cache", 6379]].map(([from, to, port]) => [`${project}/${from}`, `${project}/${to}`, port]),
  ).concat([["tools/backup", "store/db", 5432], ["tools/proxy", "store/web", 80], ["node2", "wiki/db", 5432]]);
  const branches = Array.from({ length: 12 }, (_, at) => [`shop${at}/till`, "office/api", 80])
    .concat([["office/api", "office/db", 5432], [{ type: "unnamed", address: "10.36.0.1" }, "office/db", 5432]]);

  const replace = (lines) => (report) => {
    const different = [...new Map(lines.map((line) => [JSON.stringify(line), line])).values()];
    const flows = different.map(([from, to, port, policy], index) => ({
      source: end(from), destination: end(to), protocol: port === 53 ? "UDP" : "TCP", port, denied_by: policy ?? null,
      connections: Math.ceil((policy ? 40 : 9000) * scatter(index + 1)),
      first: report.now - 3500, last: report.now - Math.floor(50 * scatter(index + 2)), nodes: ["node1"],
    }));
    return { ...report, flows, gaps: [], warnings: [], newest_start: report.now - 86400 };
  };
  globalThis.clusters = { from: replace };
  for (const [name, lines] of Object.entries({ shop, large, chain, tree, cycles, routine, folded, projects, branches })) clusters[name] = replace(lines);
}
