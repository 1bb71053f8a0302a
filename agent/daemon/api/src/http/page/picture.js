// Draws a graph (graph.js) at the places that layout.js has chosen. A click selects the `data-id` of an element, or opens
// its `data-group`.

import { CARD_WIDTH, ROW_HEIGHT, TITLE_HEIGHT, rowOffset } from "./layout.js";
import { join, label, number, plural, shape, svg } from "./shared.js";

/** The space between the edge of a card and its texts. */
const PADDING = 10;
/** A name stays legible if it is condensed by at most this factor. */
const MAX_CONDENSING = 1.25;

const ruler = new OffscreenCanvas(0, 0).getContext("2d");
ruler.font = "600 13px system-ui, sans-serif";

/** Shortens a name to a width in pixels. It keeps the start and the end, where similar names differ. */
function fit(name, width) {
  // No letter is narrower than two pixels, so a longer name need not be measured.
  if (name.length < width / 2 && ruler.measureText(name).width <= width) return name;
  const letters = [...name];
  for (let kept = Math.min(letters.length - 1, Math.floor(width / 4)); kept > 1; kept--) {
    const short = `${letters.slice(0, Math.ceil(kept / 2)).join("")}…${letters.slice(-Math.floor(kept / 2)).join("")}`;
    if (ruler.measureText(short).width <= width) return short;
  }
  return "…";
}

/** Returns a label of at most `width` pixels. A name that is only a little too long is condensed instead of shortened. */
function fittedLabel(x, y, name, width, style = "") {
  const isWhole = fit(name, width * MAX_CONDENSING) === name;
  const element = label(x, y, isWhole ? name : fit(name, width), style);
  if (isWhole && ruler.measureText(name).width > width) {
    element.setAttribute("textLength", width);
    element.setAttribute("lengthAdjust", "spacingAndGlyphs");
  }
  return element;
}

const tooltip = (text) => svg("title", {}, text);
const verdict = (row) => row.isDenied ? "denied" : "allowed";
export const cardTitle = (card) => card.workload?.fullName ?? join([card.name, card.group?.name], " in ");
export const rowTitle = (card, row) => `${cardTitle(card)}, ${row.name}`;
export const arrowTitle = ({ from, to, row }) => `${cardTitle(from)} → ${rowTitle(to, row)}`;

function drawFrame({ group, x, y, width, height }) {
  const name = fittedLabel(x + PADDING + 2, y + 19, group.name, CARD_WIDTH);
  return svg("g", { class: "frame" },
    svg("rect", { x, y, width, height, rx: 12 }),
    svg("g", { "data-group": group.id }, tooltip(group.name), name));
}

/** Returns three short lines that meet at a hub. `side` is 1 at the right of a card, and -1 at the left. */
const fan = (x, y, side) => shape([-9, 0, 9].map((spread) => `M${x} ${y}q${10 * side} 0 ${19 * side} ${spread}`).join(""), "fan");

function drawRow(card, row, index, hubs) {
  const y = rowOffset(index);
  return svg("g", { class: `row ${verdict(row)}`, "data-id": row.id },
    tooltip(`${rowTitle(card, row)}: ${verdict(row)}`),
    svg("rect", { x: 1, y: y - ROW_HEIGHT / 2, width: CARD_WIDTH - 2, height: ROW_HEIGHT }),
    label(PADDING, y + 4, row.name),
    hubs.has(row) && fan(0, y, -1),
    row.isDenied && shape(`M${CARD_WIDTH - PADDING - 7} ${y - 3.5}l7 7m0 -7l-7 7`, "cross"));
}

/** Draws a card. One that stands for several workloads looks like a stack, and a click on a folded one opens its group. */
function drawCard({ card, rows, x, y, height }, hubs) {
  const outline = (shift) => svg("rect", { x: shift, y: -shift, width: CARD_WIDTH, height, rx: 7, class: "outline" });
  const count = card.folded ? number(card.size) : "";
  const target = card.folded ? { "data-group": card.folded.id } : {};
  return svg("g", { class: "card", transform: `translate(${x} ${y})`, "data-id": card.id, ...target },
    tooltip(join([cardTitle(card), card.folded && plural(card.size, card.folded.noun)], ": ")),
    (!card.workload || card.workload.isMany) && outline(4),
    outline(0),
    hubs.has(card) && fan(CARD_WIDTH, TITLE_HEIGHT / 2, 1),
    fittedLabel(PADDING, 20, card.name, CARD_WIDTH - 2 * PADDING - (count && ruler.measureText(count).width + 4), "title"),
    count && label(CARD_WIDTH - PADDING, 20, count, "count soft"),
    rows.length > 0 && shape(`M0 ${TITLE_HEIGHT}h${CARD_WIDTH}`, "rule"),
    rows.map((row, index) => drawRow(card, row, index, hubs)));
}

function drawArrow({ arrow, path }) {
  return svg("g", { class: `arrow ${verdict(arrow.row)}`, "data-id": arrow.id },
    tooltip(`${arrowTitle(arrow)}: ${verdict(arrow.row)}`),
    shape(path, "target"),
    shape(path, "line"));
}

/** Returns the elements of the picture. Denied arrows lie above allowed ones. */
export function drawPicture({ frames, cards, arrows, hiddenArrows }, hubs) {
  const ordered = arrows.toSorted((a, b) => a.arrow.row.isDenied - b.arrow.row.isDenied);
  return [
    ...frames.map(drawFrame),
    svg("g", { class: "on-demand" }, hiddenArrows.map(drawArrow)),
    ...ordered.map(drawArrow),
    ...cards.map((card) => drawCard(card, hubs)),
  ];
}
