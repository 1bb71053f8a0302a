// Decides where the cards and arrows of a graph (graph.js) are drawn. The same graph always gets the same places.
//
// This is a layered layout in three steps:
//
// 1. Each card gets a column to the right of its clients. Only an arrow that closes a cycle points to the left.
// 2. Frames, cards, rows and tracks get an order from top to bottom in which few arrows cross.
// 3. They keep that order, and move to the heights at which the arrows rise and fall little.
//
// Arrows bend only in the gaps between columns. An arrow crosses a column on a *track*: a horizontal line that has its own place
// there, so no arrow passes behind a card. Arrows to the same row of a card share their tracks. A *frame* surrounds the cards of one
// group. Cards, tracks and frames are *blocks*. A block covers the columns `first` to `last`, and has a `y` and a `height` in pixels.
// A *point* is a block and an `offset` from its top.

import { improveOrder } from "./order.js";

export const [CARD_WIDTH, TITLE_HEIGHT, ROW_HEIGHT] = [132, 30, 19];
/** The space between a frame and its content. The frame's name is at the top. */
const [FRAME_TOP, FRAME_BOTTOM, FRAME_SIDE] = [28, 12, 12];
/** The bounds for the gap between two columns. */
const [MIN_GAP, MAX_GAP] = [48, 190];
/** The space for an arrow's head at the left of a card, and at the right, where a stack sticks out. */
const [HEAD, RIGHT_HEAD] = [6, 10];
/** The space to the left and right of all columns. An arrow from a card to itself needs it. */
const MARGIN = 26;
/** The vertical space that each kind of block keeps free above and below itself. */
const [CLEARANCE, TRACK_CLEARANCE] = [8, 4];
/** A crossing is as bad as a picture that is so many pixels higher. */
const CROSSING_COST = 100;
/** The same for each pixel that an arrow rises or falls. */
const SLOPE_COST = .1;
/** How often all blocks are moved towards their neighbours. The picture hardly changes after that. */
const ROUNDS = 40;

const sum = (items, value) => items.reduce((total, item) => total + value(item), 0);
const clamp = (value, low, high) => Math.min(Math.max(value, low), high);
const covers = (block, column) => block.first <= column && column <= block.last;
const heightOf = (point) => point.block.y + point.offset;
const drop = (bend) => heightOf(bend.right) - heightOf(bend.left);

/** Returns the height, from the top of its card, at which a row is centred. */
export const rowOffset = (index) => TITLE_HEIGHT + ROW_HEIGHT * (index + .5) + 2;

// Columns

/** Returns the cards with each client before its servers, apart from those in cycles. */
function clientsFirst(cards, arrows) {
  const [visited, order] = [new Set(), []];
  const visit = (card) => {
    if (visited.has(card)) return;
    visited.add(card);
    for (const { from, to } of arrows) if (from === card) visit(to);
    order.unshift(card);
  };
  cards.toSorted((a, b) => a.rows.length - b.rows.length).forEach(visit);
  return order;
}

/** Returns the column of each card. An arrow never joins two cards of one column. */
function chooseColumns(cards, arrows) {
  const otherEnds = (card) => arrows.flatMap(({ from, to }) => from === card ? [to] : to === card ? [from] : []);
  const neighbours = new Map(cards.map((card) => [card, otherEnds(card)]));
  const order = clientsFirst(cards, arrows);
  const columns = new Map();
  const fillColumns = () => {
    columns.clear();
    for (const card of order) columns.set(card, 1 + neighbours.get(card).reduce((last, it) => Math.max(last, columns.get(it) ?? -1), -1));
    return Math.max(0, ...columns.values());
  };
  // In a cycle, a denied arrow is the first to point to the left. The number of columns only breaks ties.
  const backwardCost = ({ from, to, row }) => columns.get(from) < columns.get(to) ? 0 : row.isDenied ? 1 : 2;
  const cost = () => fillColumns() / cards.length + sum(arrows, backwardCost);
  if (cost() >= 1) improveOrder([order], cost, .5);
  const last = fillColumns();

  // Each card is now as far left as possible. It moves to the right if that shortens its arrows.
  for (const card of order.toReversed()) {
    const all = neighbours.get(card).map((it) => columns.get(it));
    const right = all.filter((column) => column > columns.get(card));
    if (right.length > all.length / 2) columns.set(card, Math.min(...right) - 1);
    // The arrows to this card are hidden, and may come from any column.
    if (!all.length && card.rows.length) columns.set(card, last);
  }
  return columns;
}

// Blocks

const newBlock = (column, fields) =>
  ({ first: column, last: column, y: 0, wantedY: 0, height: 0, clearance: CLEARANCE, content: null, ...fields });
const extend = (block, column) => Object.assign(block, { first: Math.min(block.first, column), last: Math.max(block.last, column) });

/** Returns the block of a card, the points at which its arrows start, and a point for each row. */
function newCard(card, column) {
  const block = newBlock(column, { height: TITLE_HEIGHT + (card.rows.length && ROW_HEIGHT * card.rows.length + 5) });
  const rows = card.rows.map(({ id }, index) => ({ block, offset: rowOffset(index), id }));
  // An arrow to the left starts below the rows. From the title, it would cross the arrow that it answers.
  return { block, rows, start: { block, offset: TITLE_HEIGHT / 2 }, leftwardStart: { block, offset: block.height - 4 } };
}

function addCard(plan, card, column) {
  const planned = newCard(card, column);
  plan.cards.set(card.id, planned);
  if (card.group && !plan.frames.has(card.group.id)) {
    plan.frames.set(card.group.id, newBlock(column, { content: [] }));
    plan.outermost.push(plan.frames.get(card.group.id));
  }
  const siblings = card.group ? extend(plan.frames.get(card.group.id), column).content : plan.outermost;
  siblings.push(planned.block);
}

/** Returns the points at which an arrow starts and ends. */
function endsOf(plan, arrow) {
  const [from, to] = [plan.cards.get(arrow.from.id), plan.cards.get(arrow.to.id)];
  return [to.block.first < from.block.first ? from.leftwardStart : from.start, to.rows.find(({ id }) => id === arrow.row.id)];
}

/** Adds the point of an arrow in each of its columns. Its tracks run through the frames of its own ends, and past all others. */
function addRoute(plan, arrow) {
  const [start, end] = endsOf(plan, arrow);
  const step = Math.sign(end.block.first - start.block.first);
  const points = [start];
  for (let column = start.block.first + step; column !== end.block.first; column += step) {
    const group = [arrow.to.group, arrow.from.group].find((it) => it && covers(plan.frames.get(it.id), column));
    const id = [arrow.row.id, step, group?.id].join("\n");
    if (!plan.tracks.has(id)) {
      plan.tracks.set(id, { block: newBlock(column, { clearance: TRACK_CLEARANCE }), offset: 0 });
      const siblings = group ? plan.frames.get(group.id).content : plan.outermost;
      siblings.push(plan.tracks.get(id).block);
    }
    extend(plan.tracks.get(id).block, column);
    points.push(plan.tracks.get(id));
  }
  points.push(end);
  plan.routes.set(arrow.id, points);

  const fromLeft = step > 0 ? points : points.toReversed();
  fromLeft.slice(1).forEach((right, index) => {
    const [left, bends] = [fromLeft[index], plan.gaps[fromLeft[0].block.first + index]];
    if (!bends.some((bend) => bend.left === left && bend.right === right)) bends.push({ left, right });
  });
}

// Order and heights

/** Stacks blocks in their order, each at its `wanted` distance from the start or behind it. Returns the distances. */
function stack(blocks, wanted) {
  const filled = []; // How far each column is filled.
  return blocks.map((block, index) => {
    const { first, last, clearance, height } = block;
    while (filled.length <= last) filled.push(-Infinity);
    let distance = wanted?.[index] ?? 0;
    for (let column = first; column <= last; column++) distance = Math.max(distance, filled[column] + clearance);
    for (let column = first; column <= last; column++) filled[column] = distance + height + clearance;
    return distance;
  });
}

/** Moves blocks to the top. Returns their total height. */
function pack(blocks) {
  stack(blocks).forEach((y, index) => blocks[index].y = y);
  return blocks.reduce((bottom, block) => Math.max(bottom, block.y + block.height), 0);
}

/** Moves blocks as near to their `wantedY` as their order and the least height allow. Returns that height. */
function spread(blocks) {
  const height = pack(blocks);
  const mirror = (distances) => distances.map((distance, index) => height - blocks[index].height - distance);
  const stackFromBottom = (wanted) => mirror(stack(blocks.toReversed(), wanted && mirror(wanted).reverse()).reverse());
  const wanted = stackFromBottom().map((lowest, index) => clamp(blocks[index].wantedY, blocks[index].y, lowest));
  // Stacking from the top pushes blocks down, and stacking from the bottom pushes them up. The mean has no overlap either.
  const [above, below] = [stack(blocks, wanted), stackFromBottom(wanted)];
  blocks.forEach((block, index) => block.y = (above[index] + below[index]) / 2);
  return height;
}

/** Sets all heights. `arrange` is `pack` or `spread`, and places first the content of each frame, and then the frames. */
function place(plan, arrange) {
  for (const { rows } of plan.cards.values()) rows.forEach((row, index) => row.offset = rowOffset(index));
  for (const frame of plan.frames.values()) frame.height = FRAME_TOP + arrange(frame.content) + FRAME_BOTTOM;
  plan.height = arrange(plan.outermost);
  for (const frame of plan.frames.values()) for (const inner of frame.content) inner.y += frame.y + FRAME_TOP;
}

/** Returns how untidy the bends of one gap are. To cut across one of the gap's frames counts as two crossings. */
function gapCost(bends, frames) {
  const [lefts, rights] = [bends.map((bend) => heightOf(bend.left)), bends.map((bend) => heightOf(bend.right))];
  let cost = 0;
  for (let one = 0; one < bends.length; one++) {
    const top = Math.min(lefts[one], rights[one]);
    const bottom = Math.max(lefts[one], rights[one]);
    cost += SLOPE_COST * (bottom - top);
    for (const { y, height } of frames) if (top < y && y + height < bottom) cost += 2 * CROSSING_COST;
    for (let other = 0; other < one; other++) {
      if ((lefts[one] - lefts[other]) * (rights[one] - rights[other]) < 0) cost += CROSSING_COST;
    }
  }
  return cost;
}

function chooseOrder(plan) {
  const frames = [...plan.frames.values()];
  const gaps = plan.gaps.map((bends, column) => ({ bends, frames: frames.filter((it) => covers(it, column) && covers(it, column + 1)) }));
  const lists = [plan.outermost, ...frames.map((frame) => frame.content), ...[...plan.cards.values()].map((card) => card.rows)];
  improveOrder(lists, () => {
    place(plan, pack);
    return plan.height + sum(gaps, ({ bends, frames }) => gapCost(bends, frames));
  }, CROSSING_COST);
  place(plan, pack);
}

function chooseHeights(plan) {
  const bends = plan.gaps.flat();
  // Blocks move half of the way to their neighbours. Otherwise both ends of an arrow would only swap their heights.
  const pull = (blocks) => {
    const outer = bends.filter(({ left, right }) => blocks.includes(left.block) !== blocks.includes(right.block));
    return sum(outer, (bend) => blocks.includes(bend.left.block) ? drop(bend) : -drop(bend)) / (outer.length || 1) / 2;
  };
  for (let round = 0; round < ROUNDS; round++) {
    for (const block of plan.outermost) {
      block.wantedY = block.y + pull(block.content ?? [block]);
      for (const inner of block.content ?? []) inner.wantedY = inner.y - block.y - FRAME_TOP + pull([inner]);
    }
    place(plan, spread);
  }
}

/** Returns the *plan* of a graph: all places that do not depend on the window's width, by the IDs of the graph's parts. */
function makePlan(graph) {
  const arrows = graph.arrows.filter(({ from, to }) => from !== to);
  const columns = chooseColumns(graph.cards, arrows);
  const gaps = Array.from({ length: Math.max(0, ...columns.values()) }, () => []); // The bends in each.
  const plan = { cards: new Map(), frames: new Map(), tracks: new Map(), routes: new Map(), outermost: [], gaps, height: 0 };
  for (const card of graph.cards) addCard(plan, card, columns.get(card));
  for (const arrow of arrows) addRoute(plan, arrow);
  chooseOrder(plan);
  chooseHeights(plan);
  return plan;
}

/** The latest plans, by the IDs of their parts. The page tries one for each folding of a report. */
const cached = new Map();
const MAX_CACHED = 6;

/** Returns the plan of a graph. Most reports change only numbers, and need no new search. */
function planOf(graph) {
  const key = [...graph.cards.flatMap((card) => [card, ...card.rows]), ...graph.arrows].map(({ id }) => id).join("\n");
  if (!cached.has(key)) cached.set(key, makePlan(graph));
  if (cached.size > MAX_CACHED) cached.delete(cached.keys().next().value);
  return cached.get(key);
}

// The result

export const countColumns = (graph) => planOf(graph).gaps.length + 1;
export const pictureHeight = (graph) => planOf(graph).height;

/** Returns the SVG path of an arrow through its points. `left` gives the left edge of a column. */
function trace(points, left) {
  const [from, to] = [points[0].block.first, points.at(-1).block.first];
  const heights = points.map(heightOf);
  const edge = (column, side) => left(column) + (side > 0 ? CARD_WIDTH : 0);
  if (from === to) {
    const x = edge(from, 1);
    return `M${x} ${heights[0]}C${x + MARGIN} ${heights[0]} ${x + MARGIN} ${heights[1]} ${x + RIGHT_HEAD} ${heights[1]}`;
  }
  const step = Math.sign(to - from);
  const bends = heights.slice(1).map((y, index) => {
    const column = from + step * index;
    const next = index === points.length - 2 ? to : column + step;
    const [start, end] = [edge(column, step), edge(next, -step) + (step > 0 ? -HEAD : RIGHT_HEAD)];
    const middle = (start + end) / 2;
    return `H${start}C${middle} ${heights[index]} ${middle} ${y} ${end} ${y}`;
  });
  return `M${edge(from, step)} ${heights[0]}${bends.join("")}`;
}

/** Returns the size of the picture, the rectangles of frames and cards, and the paths of arrows. It tries to fit `width`. */
export function layOut(graph, width) {
  const plan = planOf(graph);
  const gaps = plan.gaps.length;
  const gap = clamp((width - 2 * MARGIN - (gaps + 1) * CARD_WIDTH) / Math.max(1, gaps), MIN_GAP, MAX_GAP);
  const left = (column) => MARGIN + column * (CARD_WIDTH + gap);
  const rectangle = ({ first, last, y, height }, side) =>
    ({ x: left(first) - side, y, width: left(last) - left(first) + CARD_WIDTH + 2 * side, height });
  // A hidden arrow has no tracks, and may pass behind cards.
  const withPath = (arrow) => ({ arrow, path: trace(plan.routes.get(arrow.id) ?? endsOf(plan, arrow), left) });
  const groups = new Set(graph.cards.flatMap((card) => card.group ?? []));
  return {
    width: left(gaps) + CARD_WIDTH + MARGIN,
    height: plan.height,
    frames: [...groups].map((group) => ({ group, ...rectangle(plan.frames.get(group.id), FRAME_SIDE) })),
    cards: graph.cards.map((card) => {
      const { block, rows } = plan.cards.get(card.id);
      return { card, rows: rows.map(({ id }) => card.rows.find((row) => row.id === id)), ...rectangle(block, 0) };
    }),
    arrows: graph.arrows.map(withPath),
    hiddenArrows: graph.hiddenArrows.map(withPath),
  };
}
