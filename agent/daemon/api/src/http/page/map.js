// The map of workloads: polls /ui/flows, and shows the flows that match the filters as a picture and as a table.
//
// A *subject* is something that the operator can select: a card, a row, an arrow, a flow or a policy. Each has flows.
// The details list these flows, and the picture marks them. The table and the details have all facts of the picture as text.

import { isOfKubernetes, readFlows, visible } from "./flows.js";
import { FOLDINGS, buildGraph, workloadsOf } from "./graph.js";
import { countColumns, layOut, pictureHeight } from "./layout.js";
import { arrowTitle, cardTitle, drawPicture, rowTitle } from "./picture.js";
import { compare, emptyRow, find, html, join, navigateRows, number, plural, searchWords, show, unknownWord, withCode } from "./shared.js";

/** The least delay between two reports. Each makes the agent query all nodes. */
const POLL_MS = 5000;
/** The delay is at least so many times as long as the last report took, which spares a large mesh. */
const POLL_FACTOR = 10;
/** How long a report may take. The agent waits 20 s for other nodes. */
const TIMEOUT_MS = 45000;
/** The most flows in the table. The filters reach the others. */
const MAX_TABLE_ROWS = 200;
/** The most flows or policies in the details. */
const MAX_DETAILS = 30;
/** A large picture shrinks down to this scale, at which its texts are still legible. Then it folds its groups, or scrolls. */
const MIN_SCALE = .88;
/** The height of the header and the filters above the picture, and of its margins. */
const HEADER_PX = 170;
/** The picture may always be so high. A small window scrolls, instead of folding a small picture. */
const MIN_HEIGHT_PX = 620;
/** A picture with more columns takes the whole width of the page, and the details move below it. */
const MAX_COLUMNS_NEXT_TO_DETAILS = 6;

let report; // The newest `FlowReport`, with its `warnings` and the agent's clock in `now`.
let flows = []; // The flows of that report.
let shown = []; // Those that match the filters.
let hiddenRoutine = 0; // How many more would match with the switch "DNS and probes".
let graph; // The cards and arrows for the shown flows.
let subjects = new Map(); // By ID.
let selected = ""; // The ID of the subject whose details are open.
let pointed = ""; // The ID of the subject under the mouse.
let cursor = ""; // The ID of the flow whose row the Tab key reaches.
let openGroup = ""; // The ID of the group to which the page is limited.
let isTooLarge = false; // Whether a report has lacked room for all flows. From then on, the agent applies the filters, too.

// Texts

const DATE_FORMAT = { month: "short", day: "numeric", hour: "2-digit", minute: "2-digit", hourCycle: "h23" };
const date = (seconds) => new Date(1000 * seconds).toLocaleString("en", DATE_FORMAT);
const deniedOf = (flows) => flows.filter((flow) => flow.isDenied);
const flowTitle = (flow) => `${flow.from.fullName} → ${flow.to.fullName}`;
const command = (text) => html("code", { class: "command" }, text);
/** Lets the browser break a name after its namespace. */
const breakable = (text) => text.split(/(?<=\/)/).flatMap((part) => [part, html("wbr", {})]);
const link = (id, text) => html("button", { "data-id": id }, breakable(text));

function ago(time) {
  const seconds = Math.max(0, report.now - time);
  const [length, unit] = [[86400, "d"], [3600, "h"], [60, "min"]].find(([length]) => seconds >= length) ?? [1, "s"];
  return `${Math.floor(seconds / length)} ${unit} ago`;
}

function countFlows(flows) {
  const connections = flows.reduce((total, flow) => total + flow.connections, 0);
  return `${plural(flows.length, "flow")}, ${plural(connections, "connection")}`;
}

// Filters and subjects

function matches(flow) {
  if (find("#denied").checked && !flow.isDenied) return false;
  if (openGroup && flow.from.group.id !== openGroup && flow.to.group.id !== openGroup) return false;
  const text = searchedText(flow);
  return searchWords(find("#find").value).every((word) => text.includes(word));
}

const searchedText = (flow) => [flow.from.fullName, flow.to.fullName, flow.port, flow.deniedBy].join(" ").toLowerCase();

/** Says why no flow is shown. */
function emptyReason() {
  if (!flows.length) return "The log has no connection in this time.";
  if (hiddenRoutine) return 'There are only DNS queries and probes. Select "DNS and probes" to see them.';
  const unknown = searchWords(find("#find").value).find((word) => !flows.some((flow) => searchedText(flow).includes(word)));
  const names = workloadsOf(flows).flatMap(({ name, fullName, group }) => [name, fullName, group.namespace ?? name]);
  return join(["No flow matches the filters.", unknown && unknownWord(unknown, names)], " ");
}

/** Says which traffic the picture lacks although the log has no gap. */
function unseenTraffic() {
  const inner = workloadsOf(flows).filter(({ group }) => !group.isSurroundings);
  return join([
    hiddenRoutine && `Hidden: ${plural(hiddenRoutine, "flow")} of DNS and probes.`,
    inner.some(isOfKubernetes) && "Clients of a NodePort or load balancer can appear as the node that they used.",
  ], " ");
}

function collectSubjects() {
  subjects = new Map(shown.map((flow) => [flow.id, { flows: [flow] }]));
  for (const card of graph.cards) {
    subjects.set(card.id, { title: cardTitle(card), flows: card.flows, kind: card.workload?.kind });
    for (const row of card.rows) subjects.set(row.id, { title: rowTitle(card, row), flows: row.flows });
  }
  for (const arrow of [...graph.arrows, ...graph.hiddenArrows]) {
    subjects.set(arrow.id, { title: arrowTitle(arrow), flows: arrow.flows });
  }
  for (const flow of shown) {
    for (const policy of flow.policies) {
      if (!subjects.has(policy.id)) subjects.set(policy.id, { title: policy.id, flows: [], policy });
      subjects.get(policy.id).flows.push(flow);
    }
  }
}

// The picture

const maxHeight = () => Math.max(MIN_HEIGHT_PX, innerHeight - HEADER_PX);

/** Returns the graph with the fewest folded groups that fits the window's height. If none fits, folding is of no use. */
function fittingGraph(group) {
  const fits = (folding) => MIN_SCALE * pictureHeight(buildGraph(shown, group, folding)) <= maxHeight();
  return buildGraph(shown, group, FOLDINGS.find(fits) ?? "none");
}

/** Marks the flows of the subject under the mouse, or else of the selected one, and fades all others. */
function markFlows() {
  const marked = new Set(subjects.get(pointed || selected)?.flows);
  for (const element of find("#map").querySelectorAll("[data-id]")) {
    const isMarked = subjects.get(element.dataset.id).flows.some((flow) => marked.has(flow));
    element.classList.toggle("marked", isMarked);
    element.classList.toggle("faded", marked.size > 0 && !isMarked);
    element.classList.toggle("selected", element.dataset.id === selected);
  }
}

function drawMap(group) {
  find("#columns").classList.toggle("wide", countColumns(graph) > MAX_COLUMNS_NEXT_TO_DETAILS);
  const room = find("#picture").clientWidth;
  const layout = layOut(graph, room);
  const width = Math.max(MIN_SCALE * layout.width, Math.min(layout.width, room, layout.width * maxHeight() / (layout.height || 1)));
  const [map, margin] = [find("#map"), 8];
  map.setAttribute("viewBox", `0 ${-margin} ${layout.width} ${layout.height + 2 * margin}`);
  map.style = shown.length ? `width: ${width}px` : "display: none";
  map.ariaLabel = `Map of ${plural(workloadsOf(shown).length, "workload")}. See the table Flows.`;
  show("#map", drawPicture(layout, graph.hubs));
  markFlows();

  show("#map-title", group ? `Flows from and to ${group.name}` : "Who talks to whom");
  find("#hidden-arrows").hidden = graph.hiddenArrows.length === 0;
  show("#hidden-arrows span", `${number(graph.hiddenArrows.length)} more: point at a card to see them`);
  find("#all").hidden = !openGroup;
  show("#empty", !shown.length && emptyReason());
  find("#empty").hidden = shown.length > 0;
  const hasRest = graph.cards.some((card) => !card.workload && !card.folded);
  const hasFolded = graph.cards.some((card) => card.folded);
  const help = join([width > room && "Scroll to the right.", hasFolded && "Click a stack to open it.", hasRest && "Find reaches the others."], " ");
  show("#map-help", help || "Click a workload, a port or an arrow.");
  show("#unseen", unseenTraffic());
}

// Tables and lists

function drawGroups(groups) {
  const options = groups.map((group) => html("option", { value: group.id }, group.name));
  show("#group", html("option", { value: "" }, "All"), options);
  find("#group").value = openGroup;
}

function drawTable() {
  const listed = shown.slice(0, MAX_TABLE_ROWS);
  const hasFocus = find("#flows").contains(document.activeElement);
  const tabStop = listed.find((flow) => flow.id === cursor) ?? listed[0];
  const rows = listed.map((flow) => html("tr", { "data-id": flow.id, class: flow.id === selected ? "selected" : "" },
    html("th", { scope: "row" }, html("button", { tabindex: flow === tabStop ? 0 : -1 }, flow.from.fullName)),
    html("td", {}, flow.to.fullName),
    html("td", { class: "fixed" }, flow.port),
    flow.isDenied ? html("td", { class: "fixed denied tone" }, "denied") : html("td", { class: "fixed" }, "allowed"),
    html("td", { class: "number" }, number(flow.connections)),
    html("td", { class: "number" }, ago(flow.last))));
  show("#flows", rows.length ? rows : emptyRow(6, "No flows."));
  show("#found", listed.length < shown.length ? `${listed.length} of ${number(shown.length)} shown` : plural(shown.length, "flow"));
  // The focus follows its flow to another row.
  if (hasFocus) find("#flows [tabindex='0']")?.focus({ preventScroll: true });
}

/** Returns "Denied by", and a line with a link for each policy. */
function denial({ deniedBy, policies }) {
  const lines = policies.map(({ id, rule }) => html("p", {}, link(id, id), rule && ` ${rule}`));
  return [html("b", { class: "denied tone" }, "Denied by "), ...lines.length ? lines : [deniedBy]];
}

function flowItem(flow) {
  return html("li", {},
    link(flow.id, flowTitle(flow)),
    html("p", { class: "soft" }, `${flow.port}, ${plural(flow.connections, "connection")}`),
    flow.isDenied && denial(flow));
}

function flowFacts(flow) {
  const facts = [
    ["From", breakable(flow.from.fullName)],
    ["To", breakable(flow.to.fullName)],
    ["Port", flow.port],
    ["Connections", flow.connections ? number(flow.connections) : "only older ones"],
    ["First seen", date(flow.first)],
    ["Last seen", date(flow.last)],
    ["Counted on", join(flow.nodes)],
  ];
  return [
    flow.isDenied && html("li", {}, denial(flow)),
    html("li", {}, html("dl", {}, facts.flatMap(([name, value]) => [html("dt", {}, name), html("dd", {}, value)]))),
    flow.command && html("li", {}, "This command names the rules that decide today:", command(flow.command)),
  ];
}

/** Returns the first items of a list as elements, and one that counts the others. */
function limited(items, draw) {
  const rest = items.length - MAX_DETAILS;
  return [...items.slice(0, MAX_DETAILS).map(draw), rest > 0 && html("li", { class: "soft" }, `and ${number(rest)} more`)];
}

/** Lists the policies that have denied flows. */
function drawPolicies() {
  const policies = [...subjects.values()].filter((subject) => subject.policy).sort((a, b) => b.flows.length - a.flows.length);
  const denied = deniedOf(shown);
  show("#detail-title", "Denied by policies");
  show("#summary", denied.length ? countFlows(denied) : "None of these flows was denied.");
  show("#detail ul", limited(policies, ({ policy, flows }) =>
    html("li", {}, link(policy.id, policy.name), html("p", { class: "soft" }, countFlows(flows)))));
}

function drawFlow(flow) {
  show("#detail-title", flow.isDenied ? "Denied flow" : "Allowed flow");
  show("#summary");
  show("#detail ul", flowFacts(flow));
}

function drawSubject({ title, kind, policy, flows }) {
  show("#detail-title", breakable(title));
  const source = policy?.command ? ["This command prints the policy:", command(policy.command)] : [];
  show("#summary", html("p", { class: "soft" }, kind), html("p", {}, countFlows(flows)), source);
  show("#detail ul", limited(flows, flowItem));
}

function drawDetail() {
  const subject = subjects.get(selected);
  find("#detail").classList.toggle("open", Boolean(subject));
  find("#close").hidden = !subject;
  if (!subject) drawPolicies();
  else if (subject.flows.length === 1 && !subject.policy && !subject.kind) drawFlow(subject.flows[0]);
  else drawSubject(subject);
}

function draw() {
  if (!report) return;
  const groups = [...new Set(workloadsOf(flows).map((workload) => workload.group))].sort((a, b) => compare(a.id, b.id));
  const group = groups.find((it) => it.id === openGroup);
  if (!group) openGroup = "";
  const matching = flows.filter(matches);
  shown = find("#routine").checked ? matching : matching.filter((flow) => !flow.isRoutine);
  hiddenRoutine = matching.length - shown.length;
  graph = fittingGraph(group);
  collectSubjects();
  drawGroups(groups);
  drawMap(group);
  drawTable();
  drawDetail();
}

function showHealth(severity, text) {
  show("#health", text);
  find("#health").className = severity;
}

function showTrouble(title, severity, texts) {
  find("#trouble").hidden = !texts.length;
  show("#trouble h2", title);
  show("#trouble ul", texts.map((text) => html("li", { class: severity }, withCode(visible(text)))));
}

/** Shows which nodes and which time the report covers, and what it leaves out. */
function drawCoverage() {
  const { answered, newest_start: start, now, warnings } = report;
  const isShorter = start > now - find("#since").value;
  show("#node", join([`flow log of ${plural(answered, "node")}`, isShorter && `since ${date(start)}`], " · "));
  showTrouble("What the map leaves out", "warning", warnings);
  const denied = deniedOf(flows).length;
  if (denied) showHealth("error", plural(denied, "denied flow"));
  else showHealth(warnings.length ? "warning" : "good", warnings.length ? "Incomplete" : "Nothing denied");
}

// Input

/** Moves the key from the address that `weave ui` printed to the tab's storage, so that it is not on the screen. */
function storeKey() {
  const key = new URLSearchParams(location.hash.slice(1)).get("key");
  if (!key) return;
  sessionStorage.accessKey = encodeURIComponent(key);
  history.replaceState(null, "", location.pathname);
}

/** Returns the query string for the next report. */
function query() {
  const parameters = new URLSearchParams({ since: find("#since").value });
  const namespace = workloadsOf(flows).find(({ group }) => group.id === openGroup)?.group.namespace;
  if (isTooLarge && namespace) parameters.set("namespace", namespace);
  if (isTooLarge && find("#denied").checked) parameters.set("denied", true);
  return parameters.toString();
}

/** Returns the agent's answer: `report`, or else `refusal` with its reason. It has neither if the agent does not answer. */
async function request(parameters) {
  const headers = { Authorization: `Bearer ${sessionStorage.accessKey ?? ""}` };
  try {
    const answer = await fetch(`flows?${parameters}`, { headers, signal: AbortSignal.timeout(TIMEOUT_MS) });
    return answer.ok ? { report: await answer.json() } : { refusal: (await answer.text()).trim() };
  } catch {
    return {};
  }
}

async function load() {
  const parameters = query();
  const answer = await request(parameters);
  // The user has changed a filter meanwhile, which has started another request.
  if (parameters !== query()) return;
  document.body.classList.toggle("stale", !answer.report && !answer.refusal);
  if (answer.refusal) {
    find("#columns").hidden = true;
    showTrouble("The agent does not show its flow log", "warning", [answer.refusal]);
    return showHealth("warning", "No map");
  }
  if (!answer.report) return showHealth("error", "The agent does not answer. This page is out of date.");
  report = answer.report;
  flows = readFlows(report);
  isTooLarge ||= report.gaps.some((gap) => gap.node === null && gap.kind === "incomplete");
  find("#columns").hidden = false;
  drawCoverage();
  draw();
}

async function poll() {
  const start = performance.now();
  if (!find("#pause").checked) await load().catch(reportError);
  // Browsers give no frames to a hidden tab, so it causes no work for the agents.
  setTimeout(() => requestAnimationFrame(poll), Math.max(POLL_MS, POLL_FACTOR * (performance.now() - start)));
}

/** Opens a subject's details and moves the focus there. An empty ID closes them and moves the focus to the table. */
function select(id) {
  selected = id;
  markFlows();
  drawTable();
  drawDetail();
  (id ? find("#detail") : find("#flows [tabindex='0']"))?.focus({ preventScroll: true });
}

function applyFilters() {
  draw();
  if (isTooLarge) load();
}

/** Limits the page to the flows from and to a group. An empty ID shows all. */
function limitTo(id) {
  [openGroup, selected] = [id, ""];
  applyFilters();
  find("#group").focus({ preventScroll: true });
}

addEventListener("click", ({ target }) => {
  const { id, group } = target.closest("[data-id], [data-group]")?.dataset ?? {};
  if (group !== undefined) limitTo(group);
  else if (id !== undefined) select(id);
  else if (target.closest("#map") && selected) select("");
});
addEventListener("keydown", ({ key, target }) => key === "Escape" && target !== find("#find") && selected && select(""));
addEventListener("resize", draw);
addEventListener("hashchange", () => {
  storeKey();
  load();
});
addEventListener("pointerover", ({ target }) => {
  pointed = target.closest("#map [data-id]")?.dataset.id ?? "";
  markFlows();
});
find("#since").addEventListener("change", load);
find("#group").addEventListener("change", ({ target }) => limitTo(target.value));
find("#find").addEventListener("input", draw);
find("#denied").addEventListener("change", applyFilters);
find("#routine").addEventListener("change", draw);
navigateRows(find("#flows"), (row) => cursor = row.dataset.id);
storeKey();
poll();
