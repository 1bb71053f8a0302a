// Polls /ui/report and draws it. The table of peers and the details have all facts of the picture as text.

import { compare, emptyRow, find, html, join, label, navigateRows, number, plural, searchWords, shape, show, svg, withCode } from "./shared.js";

/** Delay between two reports. The agent needs about as long to detect a failed path. */
const POLL_MS = 2000;
/** The most peers that are drawn and listed. `Find` reaches the others. */
const MAX_DRAWN = 300;
/** Delay between two reports with more peers. That of 5,000 peers has 2 MB. */
const LARGE_POLL_MS = 10000;
/** Above this number of nodes, a report has the details of the selected peer only (`MAX_ALL_PAIRS`). */
const MAX_DETAILED = 200;
/** How long a report may take. That of a large mesh has several megabytes. */
const TIMEOUT_MS = 15000;
/** The most peers with a row of their own next to a picture. More rows do not fit a laptop's screen. */
const MAX_ROWS = 8;
/** The width from which the picture of paths has space for all labels. */
const WIDE_PX = 600;
/** A peer reports its free addresses again after they have changed by this fraction (`ShareStatus::free`). */
const FREE_TOLERANCE = 1 / 8;
/** The kinds of paths, the worst first. Each is also a CSS class. */
const KINDS = ["down", "relay", "slow", "fast", "off"];
/** The most problems of other nodes that are listed. */
const MAX_PROBLEMS = 16;

/** Causes of drops that also occur in a healthy network, by reason. */
const NORMAL_DROPS = {
  "unknown session": "The peer used keys that this node does not have. Normal while agents start.",
  "no session": "This node had no keys for the destination. Normal while agents start.",
  congestion: "The network signalled congestion for a packet without ECN. Normal under load.",
  multicast: "A pod sent multicast or broadcast, which weave does not carry. Usually harmless.",
  not_unicast: "Multicast or broadcast came from the bridge. Usually harmless.",
  pod_ipv6: "A pod sent IPv6 multicast, or IPv6 without --ipv6-prefix. Normal while pods start.",
  other_protocol: "A pod sent a frame that is neither IP nor ARP. Usually harmless.",
};
/** Causes of drops that the operator should check if they continue, by reason. */
const SUSPECT_DROPS = {
  forged_address: "A pod sent from an address that is not its own.",
  forged_mac: "A pod sent from a MAC address that is not its own.",
  forged_arp: "A pod sent ARP with an address that is not its own.",
  forged_icmp: "A pod sent an ICMP error about a packet that was not sent to it.",
  forged_vxlan: "VXLAN came from a host that is not a peer, or from a peer that must encrypt.",
  forged_source: "The sender used an address of the range that it does not own.",
  to_neighbour: "A pod sent to another MAC address than the bridge's.",
  to_loopback: "A pod or another host sent to this node's loopback addresses.",
  pod_to_agent: "A pod sent to a port of the agents.",
  no_gateway: "Another host tried to reach the pods through this node, which is no gateway.",
  gateway_to_node: "A client of this gateway sent to a node's own port.",
  unpublished_port: "A container sent to an unpublished port on a bridge of Docker or podman.",
  not_exposed: "A container of another node sent to a program of this node, which is not exposed.",
  outside_range: "A peer sent a packet through a tunnel to an address outside the range.",
  to_hidden_node: "A container connected to this node, which is hidden.",
  unknown_port: "A frame came from a bridge port that belongs to no pod.",
  around_overlay: "Another program's route led a packet for a pod out of the overlay.",
  bad_checksum: "A VXLAN packet had a wrong checksum. Check the sender's network card.",
  forged: "An encrypted packet failed authentication. It was damaged or forged.",
  replayed: "An encrypted packet arrived twice or too late.",
  malformed: "A peer sent a packet with invalid content.",
  "foreign source": "A peer sent a packet with another peer's address.",
  "not sendable": "A pod's packet was malformed or too long for the path.",
  "too long": "An encrypted packet exceeded the path MTU.",
  "key used up": "A key reached its limit before it was replaced.",
  "send failed": "The kernel refused to send a packet to a peer.",
  "quic queue full": "Pods sent faster than the QUIC connection.",
  "device refused": "The kernel refused a decrypted packet.",
  "relay refused": "A packet to relay was malformed or came from an unknown sender.",
  "relay without a route": "This node had no path for a packet to relay. A few are normal while agents start.",
  "relay loop": "A packet to relay had no hops left, or its route led back.",
};

let report; // The newest status document.
let health = { nodes: {}, excused: {} }; // What the other nodes report, and why some may be absent.
let nodes = new Map(); // All peers and this node, by peer name.
let selected = location.hash.slice(1); // The peer whose details are open.
let cursor = selected; // The peer whose row the Tab key reaches.
let dropsAtLoad; // The counters of the first report, by reason.

// Texts

const time = (microseconds) => microseconds ? `${Number((microseconds / 1000).toPrecision(2))} ms` : "";
const percent = (share) => share > 0 && share < 0.01 ? "<1 %" : `${Math.round(100 * share)} %`;
const lossText = ({ loss }) => loss ? percent(loss.lost / loss.probes) : "";
const lossNote = (peer) => peer.loss?.lost ? `${lossText(peer)} loss` : "";
const nickname = (name) => nodes.get(name)?.nickname ?? name;
const withNicknames = (text) => text.replace(/\b[0-9a-f]{2}(:[0-9a-f]{2}){5}\b/g, nickname);
const describe = (peer) => join([peer.state, peer.route, peer.encryption, time(peer.roundTrip), lossNote(peer)]);

/** Shortens a host name. It keeps the end of the first label, where the hosts of a cluster usually differ. */
function shorten(name, length) {
  const host = name.length > length ? name.replace(/\.[a-z].*/, "") : name;
  return host.length > length ? `${host.slice(0, 3)}…${host.slice(4 - length)}` : host;
}

// Reading the report

function readPath({ name, reachable, method }) {
  if (name === report.name) return { kind: "own" };
  if (!reachable && name in health.excused) return { kind: "off", state: health.excused[name] };
  if (!reachable) return { kind: "down", state: "unreachable" };
  if (!method || method.name === "none") return { kind: "down", state: "no path" };
  const encryption = method.encrypted ? "encrypted" : "unencrypted";
  const path = { encryption, roundTrip: method.round_trip_us, loss: method.loss };
  if (method.via) return { ...path, kind: "relay", state: "relayed", route: `${method.by} via ${nickname(method.via)}` };
  if (method.blocked.length) return { ...path, kind: "slow", state: "fallback", route: method.name };
  return { ...path, kind: "fast", state: "direct", route: method.name };
}

/** Returns the used fraction of a share, and a text with the lowest and the highest possible use. */
function readUse({ addresses, active, free }) {
  const size = number(addresses);
  if (active != null) return { use: active / addresses, useText: `${number(active)} of ${size}` };
  if (free == null) return { use: 0, useText: `${size} owned, use unknown` };
  const margin = Math.floor(free * FREE_TOLERANCE);
  const [low, used, high] = [-margin, 0, margin].map((offset) => Math.max(0, addresses - free + offset));
  const bounds = low ? `${number(low)}–${number(high)}` : `at most ${Math.ceil(100 * high / addresses)}%`;
  return { use: used / addresses, useText: `${low === high ? number(used) : bounds} of ${size}` };
}

function readNodes() {
  nodes = new Map(report.router.peers.map((peer) => [peer.name, peer]));
  for (const share of report.ipam?.shares ?? []) {
    // The control plane lists an unreachable peer for a minute only, but the peer keeps its share.
    const peer = nodes.get(share.peer) ?? { name: share.peer, nickname: share.nickname ?? share.peer, links: [] };
    nodes.set(peer.name, { ...peer, addresses: share.addresses, ...readUse(share) });
  }
  for (const member of report.membership?.locked ? report.membership.members : []) {
    const peer = nodes.get(member.name) ?? { name: member.name, nickname: member.nickname, links: [] };
    nodes.set(peer.name, { ...peer, member });
  }
  for (const node of nodes.values()) Object.assign(node, readPath(node));
}

const worstFirst = (peers) => peers.toSorted((a, b) => KINDS.indexOf(a.kind) - KINDS.indexOf(b.kind));
const query = () => searchWords(find("#find").value).join(" ");
const matches = (peer) => searchWords(join([peer.nickname, peer.name, peer.overlay, peer.member?.invitation, describe(peer)])).join(" ").includes(query());

/** Returns the peers to draw, in their order: all, or the matching ones that matter most. */
function drawn(peers) {
  if (peers.length <= MAX_DRAWN) return peers;
  const linked = new Set(report.router.connections.map((connection) => connection.peer));
  const rank = (peer) => peer.name === selected ? -1 : 2 * KINDS.indexOf(peer.kind) + !linked.has(peer.name);
  const first = new Set(peers.filter(matches).sort((a, b) => rank(a) - rank(b)).slice(0, MAX_DRAWN));
  return peers.filter((peer) => first.has(peer));
}

// Pictures

/** Returns the point at a fraction of a full turn, clockwise from the top. */
const polar = (radius, turn) => [radius * Math.sin(2 * Math.PI * turn), -radius * Math.cos(2 * Math.PI * turn)];

/** Returns the attributes of an element that opens a peer's details. */
function selectable(peer, kind = peer.kind) {
  const classes = [kind, selected && peer.name === selected && "selected", peer.name && !matches(peer) && "faded"];
  return { "data-peer": peer.name, class: join(classes, " ") };
}
const peerGroup = (peer, ...parts) =>
  svg("g", selectable(peer), svg("title", {}, `${peer.nickname}: ${describe(peer)}`), ...parts);

/** Draws a few peers: this node on the left, and a row with a labelled path for each peer. */
function drawRows(peers, width) {
  const isWide = width > WIDE_PX;
  const height = Math.max(200, 62 * peers.length);
  const [boxWidth, letters, bend, margin] = isWide ? [140, 13, width / 6, 60] : [76, 7, 24, 16];
  const [left, right, middle] = [boxWidth + 2, width - boxWidth - margin, height / 2];
  const rows = new Map(peers.map((peer, index) => [peer.name, height * (index + .5) / peers.length]));
  const box = (node, x, y) => [
    svg("rect", { x, y: y - 24, width: boxWidth, height: 48, rx: 10, class: "box" }),
    label(x + boxWidth / 2, y + (isWide && node.overlay ? -4 : 5), shorten(node.nickname, letters), "name"),
    isWide && node.overlay && label(x + boxWidth / 2, y + 15, node.overlay, "soft"),
  ];
  const parts = peers.flatMap((peer) => {
    const [x, y] = [(left + bend + right) / 2, rows.get(peer.name)];
    const links = peer.links.filter((link) => peer.reachable && link.established && rows.get(link.peer) > y);
    const arcs = links.map((link) => {
      const distance = rows.get(link.peer) - y;
      const bulge = margin * (.4 + distance / height);
      return shape(`M${right + boxWidth} ${y}c${bulge} 0 ${bulge} ${distance} 0 ${distance}`, "guide");
    });
    const via = isWide && peer.kind === "relay" && `via ${shorten(nickname(peer.method.via), letters)}`;
    const method = peer.route ? peer.method.name : peer.state;
    // A phone has room for only one figure.
    const [figure, tone] = peer.loss?.sustained ? [lossNote(peer), "warning tone"] : [time(peer.roundTrip), "tone"];
    const curve = `M${left} ${middle}c${bend / 2} 0 ${bend / 2} ${y - middle} ${bend} ${y - middle}H${right}`;
    return [...arcs, peerGroup(peer,
      shape(curve, "path"),
      label(x, y - 9, join([method, figure], " · "), isWide ? `${tone} name` : tone),
      peer.encryption && label(x, y + 18, join([peer.encryption, via]), "soft"),
      box(peer, right, y))];
  });
  show("#map-help", peers.length > 1 && "Grey: connections between other peers");
  show("#map", parts, box(nodes.get(report.name) ?? report, 2, middle));
  find("#map").setAttribute("viewBox", `0 0 ${width} ${height}`);
}

/** Draws many peers around this node. The distance is the logarithm of the round trip time. */
function drawRadar(peers, width) {
  const outer = Math.min(215, width / 2 - (width > WIDE_PX ? 145 : 20));
  const powers = peers.filter((peer) => peer.roundTrip).map((peer) => Math.log10(peer.roundTrip));
  const [low, high] = [Math.floor(Math.min(3, ...powers)), Math.max(4, ...powers)];
  const radius = (power) => outer * (.3 + .7 * (power - low) / (high - low));
  const places = new Map(peers.map((peer, index) => {
    const distance = peer.roundTrip ? radius(Math.log10(peer.roundTrip)) : outer + 12;
    return [peer.name, polar(distance, .03 + .94 * (index + .5) / peers.length)];
  }));
  const scale = [];
  for (let power = low; power <= high; power++) {
    scale.push(svg("circle", { r: radius(power), class: "guide" }));
    scale.push(label(0, 4 - radius(power), time(10 ** power), "soft halo"));
  }
  const names = width > WIDE_PX ? drawNames(peers, places, outer + 24) : new Map();
  const dots = worstFirst(peers).reverse().map((peer) => {
    const [cx, cy] = places.get(peer.name);
    return peerGroup(peer,
      peer.route && shape(`M0 0L${places.get(peer.method.via) ?? ""} ${cx} ${cy}`, "path thin"),
      svg("circle", { cx, cy, r: peer.kind === "fast" ? 3.5 : 6, class: peer.route ? "tone" : "box" }),
      names.get(peer));
  });
  show("#map-help", "Clockwise by name. Distance: round trip, if known");
  // The lines of healthy paths must not hide the others.
  find("#map").style.setProperty("--faint", Math.min(.5, 25 / peers.length));
  show("#map", dots, scale, svg("circle", { r: 9, class: "tone" }), label(0, -15, shorten(report.nickname, 12), "halo"));
  find("#map").setAttribute("viewBox", `${-width / 2} ${-outer - 22} ${width} ${2 * outer + 44}`);
}

/** Returns labels by peer, in a column on each side of the radar. If not all fit, only peers in trouble get one. */
function drawNames(peers, places, start) {
  const names = new Map();
  const found = worstFirst(peers.filter(matches));
  const wanted = found.filter((peer) => found.length <= 2 * MAX_ROWS || peer.kind !== "fast" || peer.name === selected);
  wanted.sort((a, b) => (b.name === selected) - (a.name === selected));
  const [rowHeight, place] = [38, (peer) => places.get(peer.name)];
  for (const side of [-1, 1]) {
    const column = wanted.filter((peer) => side * place(peer)[0] > 0).slice(0, MAX_ROWS);
    let y = -start - rowHeight / 2;
    column.sort((a, b) => place(a)[1] - place(b)[1]).forEach((peer, index) => {
      y = Math.min(Math.max(y + rowHeight, place(peer)[1]), start - rowHeight * (column.length - index));
      const path = peer.route ? join([peer.method.name, time(peer.roundTrip)], " · ") : peer.state;
      names.set(peer, svg("g", { "text-anchor": side > 0 ? "start" : "end" },
        shape(`M${place(peer)}L${side * (start - 4)} ${y}`, "guide"),
        label(side * start, y, shorten(peer.nickname, 11), "tone name"),
        label(side * start, y + 18, path, "soft")));
    });
  }
  return names;
}

function drawMap(peers, shown) {
  (peers.length > MAX_ROWS ? drawRadar : drawRows)(shown, find("#map").clientWidth);
  if (shown.length < peers.length) find("#map-help").append(`. ${number(shown.length)} of ${number(peers.length)} peers`);
  const summary = (peer) => join([peer.state, peer.route && (peer.method.by ?? peer.route), peer.encryption]);
  const groups = [...Map.groupBy(worstFirst(peers).reverse(), summary)];
  show("#legend", groups.map(([text, members]) => {
    const sample = members[0].route ? shape("M2 6H24", "path") : svg("circle", { cx: 18, cy: 6, r: 5, class: "box" });
    const icon = svg("svg", { width: 26, height: 12, "aria-hidden": true }, sample);
    return html("li", { class: members[0].kind }, icon, `${number(members.length)} ${text}`);
  }));
  find("#map").ariaLabel = `Paths from ${report.nickname} to ${plural(peers.length, "peer")}. See the table Peers.`;
}

// Tables and lists

function drawContainers({ containers, unanswered, has_key }) {
  const maxRows = 200;
  show("#containers", containers.slice(0, maxRows).map(({ namespace, name, node, address, networks, isolated }) => {
    const memberships = networks?.map((network) => network.name + (network.is_internal ? " (internal)" : "")).join(", ") ?? "-";
    const isolation = isolated ? isolated.join(", ") || "no" : "unknown";
    return html("tr", {}, [namespace ?? "-", name, node, address, memberships, isolation].map((text) => html("td", {}, text)));
  }));
  const silent = unanswered.slice(0, 10).map(({ node }) => node).join(", ");
  show("#containers-help", withCode(join([
    !has_key && "This list has only this node. For all nodes, first open the map's address that `weave ui` prints.",
    containers.length > maxRows && `\`weave ps --all\` lists all ${number(containers.length)}.`,
    silent && `No list from ${plural(unanswered.length, "node")}: ${silent}. \`weave ps --all\` says why.`,
  ], " ")));
}

const rowButton = (name) => find(`#peers [data-peer="${CSS.escape(name)}"] button`);

function drawPeers(peers, shown) {
  const found = worstFirst(shown.filter(matches));
  const count = peers.filter(matches).length;
  const hasFocus = find("#peers").contains(document.activeElement);
  const tabStop = found.find((peer) => peer.name === cursor) ?? found[0];
  const rows = found.map((peer) => {
    const button = { tabindex: peer === tabStop ? 0 : -1, "aria-current": peer.name === selected };
    return html("tr", selectable(peer),
      html("th", { scope: "row" }, html("button", button, peer.nickname)),
      html("td", { class: "tone" }, peer.state),
      html("td", {}, join([peer.route && peer.method.name, peer.encryption])),
      html("td", { class: "number" }, time(peer.roundTrip)),
      html("td", { class: peer.loss?.sustained ? "number warning tone" : "number" }, lossText(peer)));
  });
  const command = report.membership?.locked ? "`weave invite`" : "`weave token`";
  const hint = peers.length ? "No peer matches." : `No peers yet. ${command} prints the command that adds one.`;
  show("#peers", rows.length ? rows : emptyRow(5, withCode(hint)));
  show("#found", found.length < count ? `${found.length} of ${number(count)} shown` : query() && `${count} found`);
  // The focus follows its peer to another row.
  if (hasFocus && tabStop) rowButton(tabStop.name).focus({ preventScroll: true });
}

/** Returns what this node has received from a peer, and which packets from and to the peer it has dropped. */
function trafficFacts(peer) {
  const transports = [report.node.vxlan_peers?.[peer], report.tunnels?.peers?.[peer]].filter(Boolean);
  const sum = (counter) => transports.reduce((total, traffic) => total + traffic[counter], 0);
  const drops = transports.flatMap((traffic) => Object.entries(traffic.drops));
  return [
    ["Received", join([plural(sum("received_packets"), "packet"), plural(sum("received_bytes"), "byte")])],
    ["Dropped", join(drops.map(([reason, count]) => `${number(count)} ${reason}`))],
  ];
}

/** Returns when and how a locked mesh has admitted a node. */
function memberFacts({ name, member }) {
  const { locked, admin, revoked } = report.membership ?? {};
  if (!locked) return [];
  if (!member) return [["Member", revoked.some((peer) => peer.name === name) ? "no, revoked" : "no"]];
  return [
    ["Member", name === admin ? "yes, the admin node" : "yes"],
    ["Admitted", new Date(1000 * member.admitted_at).toJSON()?.replace(/T(.{8}).*/, " $1 UTC")],
    ["Invitation", member.invitation ?? "none, it was present when the mesh was locked"],
  ];
}

/** Returns the settings and the open invitations of a locked mesh. */
function meshFacts() {
  const { locked, settings, invitations } = report.membership ?? {};
  return locked ? [
    ["Mesh settings", withNicknames(join(Object.entries(settings).map((pair) => pair.join("="))))],
    ["Open invitations", join(invitations.filter(({ state }) => state === "open").map(({ id }) => id))],
  ] : [];
}

/** Returns the IPv6 address that belongs to an IPv4 address of the overlay, if pods of this node have IPv6. */
function ipv6Twin(ipv4) {
  const range = report.node.ipv6_range;
  if (!range || !/^[\d.]+$/.test(ipv4)) return undefined;
  // The URL parser writes the shortest form.
  return new URL(`http://[${range.replace(/[^:]+:[^:]+$/, ipv4)}]`).hostname.slice(1, -1);
}

/** Shows the selected peer, or this node by default. */
function drawDetail() {
  const node = nodes.get(selected) ?? nodes.get(report.name);
  if (!node) return;
  const { method } = node;
  const isOwn = node.kind === "own";
  const connection = report.router.connections.find((it) => it.peer === node.name);
  const links = node.links.filter((link) => link.established).map((link) => nickname(link.peer)).sort(compare);
  const facts = [
    ["Path", describe(node)],
    ["Reason", method && withNicknames(method.reason)],
    ...(method?.rejected ?? []).map((other, index) => [index ? " " : "Unused paths", withNicknames(`${other.name}: ${other.reason}`)]),
    ["Connection", connection ? join([connection.state, connection.address, connection.info]) : !isOwn && "none"],
    ["Version", health.nodes[node.name]?.version],
    ["Pods", isOwn && number(report.node.pods)],
    ["MTU", isOwn ? report.node.mtu : method?.mtu],
    ...(isOwn ? [] : trafficFacts(node.name)),
    ["Overlay address", node.overlay],
    ["IPv6 address", ipv6Twin(node.overlay)],
    ["IPv6 range", isOwn && report.node.ipv6_range],
    ["Addresses in use", node.useText],
    ["Connected to", links.length > MAX_ROWS ? plural(links.length, "peer") : join(links)],
    ...memberFacts(node),
    ...(isOwn ? meshFacts() : []),
    ["Peer name", node.name],
  ].filter(([, value]) => value);
  show("#detail-title", node.nickname, isOwn && " (this node)");
  show("#detail dl", ...facts.map(([name, value]) => [html("dt", {}, name), html("dd", {}, withCode(`${value}`))]));
  find("#detail").classList.toggle("open", nodes.has(selected));
  find("#close").hidden = !nodes.has(selected);
}

function drawDrops() {
  const counts = { ...report.node.drops, ...report.tunnels?.drops };
  const causes = { ...NORMAL_DROPS, ...SUSPECT_DROPS };
  for (const { policy, direction, protocol, port, packets } of report.node.policies?.denied ?? []) {
    const reason = `${policy}: ${join([direction, protocol, port], " ")}`;
    counts[reason] = packets;
    causes[reason] = "A network policy denied these packets.";
  }
  dropsAtLoad ??= counts;
  const drops = Object.entries(counts).filter(([, total]) => total).map(([reason, total]) => {
    // A counter may begin at zero again when the agent restarts.
    if (total < dropsAtLoad[reason]) dropsAtLoad[reason] = 0;
    const added = total - (dropsAtLoad[reason] ?? 0);
    return { reason, total, added, isSuspect: added > 0 && reason in SUSPECT_DROPS };
  });
  drops.sort((a, b) => b.isSuspect - a.isSuspect || b.total - a.total);
  const rows = drops.map(({ reason, total, added, isSuspect }) => html("tr", { class: isSuspect ? "warning" : "" },
    html("th", { scope: "row" }, reason, isSuspect && " (check this)", html("p", { class: "cause" }, causes[reason])),
    html("td", { class: "number" }, number(total)),
    html("td", { class: "number" }, number(added))));
  show("#drops", rows.length ? rows : emptyRow(3, "This node has dropped no packets."));
}

function showHealth(severity, text) {
  show("#health", text);
  find("#health").className = severity;
  document.title = join([report?.nickname, text, "weave"], " · ");
}

/** Returns the problems of the other nodes. Nodes with the same problem share an entry. */
function problemsOfPeers() {
  const all = Object.entries(health.nodes).flatMap(([name, { problems, no_answer: detail }]) =>
    (detail ? [{ severity: "warning", summary: "no answer", detail }] : problems ?? []).map((it) => ({ ...it, name })));
  return [...Map.groupBy(all, (it) => join([it.severity, it.summary, it.detail])).values()].map((same) => {
    const where = same.length > MAX_ROWS ? plural(same.length, "node") : join([...new Set(same.map((it) => nickname(it.name)))]);
    return { ...same[0], summary: `on ${where}: ${same[0].summary}` };
  });
}

function drawProblems() {
  const errorsFirst = (list) => list.sort((a, b) => compare(a.severity, b.severity));
  const problems = errorsFirst([...report.problems, ...errorsFirst(problemsOfPeers()).slice(0, MAX_PROBLEMS)]);
  const answers = [...nodes.values()].filter((node) => node.reachable && node.kind !== "own").map(({ name }) => health.nodes[name]);
  const isPartial = answers.some((answer) => !answer?.problems);
  // The page turns green only after the other nodes have been asked.
  const tone = answers.includes(undefined) ? "" : "good";
  const groups = [...Map.groupBy(problems, ({ severity }) => severity === "error" ? "problem" : "warning")];
  const counts = groups.map(([noun, members]) => plural(members.length, noun));
  showHealth(problems[0]?.severity ?? tone, join(counts) || (isPartial ? "No problems on this node" : "No problems"));
  find("#trouble").hidden = !problems.length;
  show("#trouble ul", problems.map(({ severity, summary, detail, remedy }) => html("li", { class: severity },
    html("b", { class: "tone" }, severity === "error" ? "Problem: " : "Warning: "),
    withCode(join([summary, detail], ": ")),
    remedy && html("p", { class: "soft" }, withCode(`Next: ${remedy}`)))));
}

function draw() {
  if (!report) return;
  const all = [...nodes.values()].sort((a, b) => compare(a.nickname, b.nickname));
  const peers = all.filter((node) => node.kind !== "own");
  show("#node", `${report.nickname} and ${plural(peers.length, "peer")} · version ${report.version}`);
  const shown = drawn(peers);
  drawMap(peers, shown);
  drawPeers(peers, shown);
  drawDetail();
  drawDrops();
}

// Input

async function load() {
  const peer = selected;
  const request = fetch(`ui/report?peer=${encodeURIComponent(peer)}`, { signal: AbortSignal.timeout(TIMEOUT_MS) });
  const newest = await request.then((answer) => answer.ok && answer.json()).catch(() => null);
  document.body.classList.toggle("stale", !newest);
  if (!newest) return showHealth("error", "The agent does not answer. This page is out of date.");
  // The user has selected another peer meanwhile, which has started another request.
  if (report && peer !== selected && selected && nodes.size > MAX_DETAILED) return;
  report = newest;
  readNodes();
  drawProblems();
  draw();
}

/** Loads the problems of the other nodes. A slow node must not delay the reports. */
async function loadHealth() {
  const headers = { Authorization: `Bearer ${sessionStorage.accessKey ?? ""}` };
  const newest = await fetch("ui/health", { headers }).then((answer) => answer.json()).catch(() => null);
  if (!newest?.nodes) return;
  health = newest;
  if (report && !document.body.classList.contains("stale")) drawProblems();
}

/** Asks every node, so a larger mesh is asked less often. */
async function loadContainers() {
  const headers = { Authorization: `Bearer ${sessionStorage.accessKey ?? ""}` };
  const newest = await fetch("ui/containers", { headers }).then((answer) => answer.json()).catch(() => null);
  if (newest?.containers) drawContainers(newest);
  await new Promise((resolve) => setTimeout(resolve, 1000 * nodes.size));
}

async function poll(work) {
  if (!find("#pause").checked) await work().catch(reportError);
  // Browsers give no frames to a hidden tab, so it causes no work for the agent.
  setTimeout(() => requestAnimationFrame(() => poll(work)), nodes.size > MAX_DRAWN ? LARGE_POLL_MS : POLL_MS);
}

/** Opens a peer's details and moves the focus there. An empty name closes them and moves the focus to the row. */
function select(name) {
  cursor = name || selected;
  selected = name;
  history.replaceState(null, "", name ? `#${name}` : location.pathname);
  draw();
  if (name && nodes.size > MAX_DETAILED) load().catch(reportError);
  (name ? find("#detail") : rowButton(cursor) ?? find("#find")).focus();
  if (name) find("#detail").scrollIntoView({ block: "nearest" });
}

addEventListener("click", ({ target }) => {
  const name = target.closest("[data-peer]")?.dataset.peer;
  if (name) select(name);
});
addEventListener("keydown", ({ key, target }) => key === "Escape" && target !== find("#find") && selected && select(""));
addEventListener("hashchange", () => select(location.hash.slice(1)));
addEventListener("resize", draw);
find("#close").addEventListener("click", () => select(""));
find("#find").addEventListener("input", draw);
navigateRows(find("#peers"), (row) => cursor = row.dataset.peer);
poll(load);
poll(loadHealth);
poll(loadContainers);
