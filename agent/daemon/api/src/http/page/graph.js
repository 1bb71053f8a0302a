// Reduces any number of flows to a graph that is small enough to read. Every flow belongs to a card of that graph.
//
// A *group* is a namespace, or all workloads of a kind that has none, such as nodes. A *card* stands for one workload, for a whole
// group (it is then *folded*), or for the rest that did not fit. A card has a *row* for each port at which it is reached, and an
// *arrow* leads from a card to a row. Allowed and denied flows never share a row or an arrow. A *hub* is a row that most cards
// reach, such as that of DNS, or a card that reaches most others, such as Prometheus. Its arrows would cover all others, so
// they are *hidden*: the page draws them only while the operator points at one of their ends.

import { compare, number, plural } from "./shared.js";

/** The most cards that stand for one workload or group. With more, a reader cannot follow the arrows. */
const MAX_CARDS = 24;
/** The most arrows that are always drawn. The least important ones beyond that are hidden. */
const MAX_ARROWS = 48;
/** The most rows of a card for allowed ports, and for denied ones. The last row stands for all further ports. */
const MAX_ROWS = 3;
/** The fewest arrows of a hub. It must also have arrows for half of the cards. */
const MIN_HUB_ARROWS = 7;

/** How many groups are folded at least: none, the cluster's surroundings, or all. */
export const FOLDINGS = ["none", "surroundings", "all"];

/** Returns the different workloads at the ends of flows. */
export const workloadsOf = (flows) => [...new Set(flows.flatMap((flow) => [flow.from, flow.to]))];

/** Returns up to `count` of the given lists of flows: those with a denied flow first, then those with the most connections. */
function mostImportant(lists, count) {
  const rate = (flows) => ({
    flows,
    isDenied: flows.some((flow) => flow.isDenied),
    connections: flows.reduce((total, flow) => total + flow.connections, 0),
  });
  const rated = lists.map(rate).sort((a, b) => b.isDenied - a.isDenied || b.connections - a.connections);
  return new Set(rated.slice(0, count).map(({ flows }) => flows));
}

/** Returns the fewest groups to fold, but at least those of `folding`. `openGroup` never folds. */
function groupsToFold(workloads, openGroup, folding) {
  const all = [...new Set(workloads.map((workload) => workload.group))].filter((group) => group !== openGroup);
  const fits = (folded) => folded.length + workloads.filter(({ group }) => !folded.includes(group)).length <= MAX_CARDS;
  if (folding === "none" && fits([])) return new Set();
  const surroundings = all.filter((group) => group.isSurroundings);
  const hasOneInnerGroup = !openGroup && all.length === surroundings.length + 1;
  return new Set(folding !== "all" && fits(surroundings) || hasOneInnerGroup ? surroundings : all);
}

/** Returns a map from each workload to the description of its card. */
function assignCards(flows, openGroup, folding) {
  const workloads = workloadsOf(flows);
  const folded = groupsToFold(workloads, openGroup, folding);
  const owner = (workload) => folded.has(workload.group) ? workload.group : workload;

  const flowsByOwner = new Map(workloads.map((workload) => [owner(workload), []]));
  for (const flow of flows) for (const end of [flow.from, flow.to]) flowsByOwner.get(owner(end)).push(flow);
  const fitting = mostImportant([...flowsByOwner.values()], MAX_CARDS);

  const describe = (workload) => {
    const { id, name, group } = workload;
    const fits = fitting.has(flowsByOwner.get(owner(workload)));
    if (folded.has(group)) return fits ? { id: group.id, name: group.name, folded: group } : { id: "rest" };
    return fits ? { id, name, group, workload } : { id: `rest of ${group.id}`, group };
  };
  return new Map(workloads.map((workload) => [workload, describe(workload)]));
}

/** Returns the rows of a card for flows that reach it and are all allowed, or all denied. */
function rowsOf(card, flows) {
  const ports = [...Map.groupBy(flows, (flow) => flow.port).values()];
  const own = mostImportant(ports, ports.length > MAX_ROWS ? MAX_ROWS - 1 : MAX_ROWS);
  const rest = ports.filter((port) => !own.has(port));
  const row = (name, flows) => ({ id: `${card.id} ${flows[0].isDenied} ${name}`, name, isDenied: flows[0].isDenied, flows });
  const rows = [...own].map((flows) => row(flows[0].port, flows)).sort((a, b) => compare(a.name, b.name));
  return rest.length ? [...rows, row(`${number(rest.length)} more ports`, rest.flat())] : rows;
}

/** Returns the rows and cards that are hubs. Denied arrows do not count, because a hub does not hide them. */
function findHubs(cards, arrows) {
  const ends = arrows.filter((arrow) => !arrow.row.isDenied).flatMap((arrow) => [arrow.from, arrow.row]);
  const isHub = ([, uses]) => uses.length >= Math.max(MIN_HUB_ARROWS, cards.length / 2);
  return new Set([...Map.groupBy(ends, (end) => end)].filter(isHub).map(([end]) => end));
}

/** Returns the cards, the hubs, the drawn arrows and the hidden ones. Their order does not depend on that of the flows. */
export function buildGraph(flows, openGroup, folding) {
  const [cards, cardOf] = [[], new Map()];
  for (const members of Map.groupBy(assignCards(flows, openGroup, folding), ([, card]) => card.id).values()) {
    const card = { name: plural(members.length, "other"), ...members[0][1], size: members.length, flows: [] };
    for (const [workload] of members) cardOf.set(workload, card);
    cards.push(card);
  }
  cards.sort((a, b) => compare(a.id, b.id));
  for (const flow of flows) for (const card of new Set([cardOf.get(flow.from), cardOf.get(flow.to)])) card.flows.push(flow);

  const arrows = cards.flatMap((to) => {
    // Among the many workloads of one card, only denied flows are worth an arrow.
    const needsArrow = (flow) => to.workload || flow.isDenied || cardOf.get(flow.from) !== to;
    const incoming = to.flows.filter((flow) => cardOf.get(flow.to) === to && needsArrow(flow));
    to.rows = [false, true].flatMap((isDenied) => rowsOf(to, incoming.filter((flow) => flow.isDenied === isDenied)));
    return to.rows.flatMap((row) => [...Map.groupBy(row.flows, (flow) => cardOf.get(flow.from))]
      .map(([from, flows]) => ({ id: `${from.id} ${row.id}`, from, to, row, flows })));
  });
  arrows.sort((a, b) => compare(a.id, b.id));
  const hubs = findHubs(cards, arrows);
  const isOfHub = ({ from, row }) => !row.isDenied && (hubs.has(from) || hubs.has(row));
  const drawn = mostImportant(arrows.filter((arrow) => !isOfHub(arrow)).map((arrow) => arrow.flows), MAX_ARROWS);
  const isDrawn = (arrow) => drawn.has(arrow.flows);
  return { cards, hubs, arrows: arrows.filter(isDrawn), hiddenArrows: arrows.filter((arrow) => !isDrawn(arrow)) };
}
