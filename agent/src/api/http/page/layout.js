// Decides where the cards and arrows of a graph (graph.js) are drawn. The same graph always gets the same places.
//
// Cards stand in columns, so that most arrows point to the right. Arrows bend only in the gaps between columns. An arrow crosses a
// column on a *track*: a horizontal line that has its own place there, so no arrow passes behind a card. Arrows to the same row of
// a card share a track. A *frame* surrounds the cards of one group.
//
// Cards, tracks and frames are *blocks*. A block covers the columns `first` to `last`, and has a `y` and a `height` in pixels.

export const [CARD_WIDTH, TITLE_HEIGHT, ROW_HEIGHT] = [132, 30, 19];
/** The space between a frame and its content. The frame's name is at the top. */
const [FRAME_TOP, FRAME_BOTTOM, FRAME_SIDE] = [28, 12, 12];
/** The bounds for the gap between two columns. */
const [MIN_GAP, MAX_GAP] = [60, 150];
/** The space for an arrow's head, and the radius of its corners where it turns around. */
const [HEAD, CORNER] = [6, 9];
/** The space to the left and right of all columns, where arrows turn around. */
const MARGIN = 30;
/** The distances from their cards at which arrows turn around. Tracks use them in rotation, so that few such arrows coincide. */
const TURN_DISTANCES = [18, 23, 28];
/** A narrow window scrolls rather than having fewer columns than this. */
const MIN_COLUMNS = 4;
/** The vertical space that each kind of block keeps free above and below itself. */
const CLEARANCE = { card: 8, track: 4, frame: 8 };
/** An arrow that must turn around is as bad as one that is longer by so many columns. */
const TURN_COST = 5;
/** How often all blocks are moved towards their neighbours. The picture hardly changes after that. */
const ROUNDS = 40;

const sum = (items, value) => items.reduce((total, item) => total + value(item), 0);
const clamp = (value, low, high) => Math.min(Math.max(value, low), high);

/** Returns the height, from the top of its card, at which a row is centred. */
export const rowOffset = (index) => TITLE_HEIGHT + ROW_HEIGHT * (index + .5) + 2;

// Columns

/** Returns the length of the longest chain of arrows that leads to each card. It ignores arrows that close a cycle. */
function depths({ cards, arrows }) {
  const [visited, order] = [new Set(), []];
  const targets = (card) => arrows.filter((arrow) => arrow.from === card).map((arrow) => arrow.to);
  const visit = (card) => {
    if (visited.has(card)) return;
    visited.add(card);
    targets(card).forEach(visit);
    order.unshift(card);
  };
  const balance = (card) => sum(arrows, ({ from, to }) => (to === card) - (from === card));
  cards.toSorted((a, b) => balance(a) - balance(b)).forEach(visit);
  const depth = new Map(cards.map((card) => [card, 0]));
  order.forEach((card, index) => {
    for (const target of targets(card).filter((it) => order.indexOf(it) > index)) {
      depth.set(target, Math.max(depth.get(target), depth.get(card) + 1));
    }
  });
  return depth;
}

/** Returns the column of each card. It prefers short arrows to the right, and columns of equal height. */
function chooseColumns(graph, maxColumns) {
  const columns = depths(graph);
  const deepest = Math.max(1, ...columns.values());
  const last = Math.min(deepest, maxColumns - 1);
  for (const [card, depth] of columns) columns.set(card, Math.round(depth * last / deepest));
  const cost = (card, column) => {
    const at = (other) => other === card ? column : columns.get(other);
    const lengths = graph.arrows.filter(({ from, to }) => from === card || to === card).map(({ from, to }) => at(to) - at(from));
    const neighbours = graph.cards.filter((other) => other !== card && at(other) === column);
    return sum(lengths, (length) => length > 0 ? length : TURN_COST - length) + neighbours.length / 2;
  };
  for (let round = 0; round < maxColumns; round++) {
    for (const card of graph.cards) {
      for (let column = 0; column <= last; column++) {
        if (cost(card, column) < cost(card, columns.get(card))) columns.set(card, column);
      }
    }
  }
  const used = [...new Set(columns.values())].sort((a, b) => a - b);
  return new Map([...columns].map(([card, column]) => [card, used.indexOf(column)]));
}

// Heights

/** Stacks blocks in their order, each at its `wanted` distance from the start or behind it. Returns the distances. */
function stack(blocks, wanted) {
  const filled = []; // How far each column is filled.
  return new Map(blocks.map((block) => {
    const clearance = CLEARANCE[block.kind];
    const ends = filled.slice(block.first, block.last + 1).flat().map((end) => end + clearance);
    const distance = Math.max(wanted(block), ...ends);
    for (let column = block.first; column <= block.last; column++) filled[column] = distance + block.height + clearance;
    return [block, distance];
  }));
}

/** Moves blocks as near to their `wantedY` as the least height allows. The first starts at 0. Returns that height. */
function arrange(blocks) {
  const down = blocks.toSorted((a, b) => a.wantedY + a.height / 2 - b.wantedY - b.height / 2);
  const up = down.toReversed();
  const [minAbove, minBelow] = [stack(down, () => 0), stack(up, () => 0)];
  const height = Math.max(0, ...blocks.map((block) => minAbove.get(block) + block.height));
  const mirror = (block, distance) => height - block.height - distance;
  const wanted = (block) => clamp(block.wantedY, minAbove.get(block), mirror(block, minBelow.get(block)));
  // Stacking from the top pushes blocks down, and stacking from the bottom pushes them up. The mean has no overlap either.
  const [above, below] = [stack(down, wanted), stack(up, (block) => mirror(block, wanted(block)))];
  for (const block of blocks) block.y = (above.get(block) + mirror(block, below.get(block))) / 2;
  return height;
}

/** Returns how far the other ends of their arrows are below these blocks, on average. Arrows between them do not count. */
function pull(blocks, bends) {
  const outer = bends.filter(({ from, to }) => blocks.includes(from.block) !== blocks.includes(to.block));
  return sum(outer, (bend) => blocks.includes(bend.from.block) ? drop(bend) : -drop(bend)) / (outer.length || 1);
}
const heightOf = ({ block, offset }) => block.y + offset;
const drop = ({ from, to }) => heightOf(to) - heightOf(from);

/** Moves the given blocks towards their neighbours, within their frames, and then the frames. Returns the total height. */
function relax(outermost, bends, isMoving) {
  for (const block of outermost) {
    const content = block.content ?? [block];
    block.wantedY = block.y + (isMoving(block) ? pull(content, bends) : 0);
    if (!block.content) continue;
    for (const inner of content) inner.wantedY = inner.y - block.y - FRAME_TOP + (isMoving(inner) ? pull([inner], bends) : 0);
  }
  const frames = outermost.filter((block) => block.content);
  for (const frame of frames) frame.height = FRAME_TOP + arrange(frame.content) + FRAME_BOTTOM;
  const height = arrange(outermost);
  for (const frame of frames) for (const inner of frame.content) inner.y += frame.y + FRAME_TOP;
  return height;
}

/** Sets the `y` of all blocks, so that the arrows rise and fall little. Returns the total height. */
function chooseHeights(outermost, bends) {
  const blocks = outermost.flatMap((block) => [block, ...block.content ?? []]);
  let best = { cost: Infinity };
  for (let round = 0; round < ROUNDS; round++) {
    // If both ends of an arrow moved at once, they would only swap their heights.
    const height = relax(outermost, bends, (block) => block.kind === "frame" || (block.first + round) % 2 === 0);
    const cost = sum(bends, (bend) => Math.abs(drop(bend))) + height;
    if (cost < best.cost) best = { cost, height, places: blocks.map(({ y, height }) => ({ y, height })) };
  }
  blocks.forEach((block, index) => Object.assign(block, best.places[index]));
  return best.height;
}

// Blocks

function cardBlock(card, column) {
  const height = TITLE_HEIGHT + (card.rows.length && ROW_HEIGHT * card.rows.length + 5);
  return { kind: "card", card, group: card.group, first: column, last: column, y: 0, height };
}

/** Returns the points at which an arrow starts and ends. A point is a block, and an offset from its top. */
const endsOf = ({ from, to, row }, blocks) => [
  { block: blocks.get(from), offset: TITLE_HEIGHT / 2 },
  { block: blocks.get(to), offset: rowOffset(to.rows.indexOf(row)) },
];

/** Returns the points that each arrow passes, and the tracks among their blocks. */
function routeArrows(arrows, blocks) {
  const tracks = new Map();
  const routes = arrows.map((arrow) => {
    const [start, end] = endsOf(arrow, blocks);
    const [from, to] = [start.block, end.block];
    if (to.first === from.first + 1) return { arrow, points: [start, end] };
    const isBackward = to.first <= from.first;
    const [first, last] = isBackward ? [to.first, from.first] : [from.first + 1, to.first - 1];
    const id = `${isBackward} ${arrow.row.id}`;
    const track = tracks.get(id) ?? { kind: "track", group: to.group, first, last, y: 0, height: 0 };
    tracks.set(id, Object.assign(track, { first: Math.min(track.first, first), last: Math.max(track.last, last) }));
    return { arrow, isBackward, points: [start, { block: track, offset: 0 }, end] };
  });
  const backward = new Set(routes.filter((route) => route.isBackward).map((route) => route.points[1].block));
  [...backward].sort((a, b) => a.first - b.first).forEach((track, index) => {
    track.turnDistance = TURN_DISTANCES[index % TURN_DISTANCES.length];
  });
  return { routes, tracks: [...tracks.values()] };
}

/** Returns a frame for each group, and the blocks outside frames. A track is in its destination's frame if it fits. */
function frameGroups(cards, tracks) {
  const groups = Map.groupBy(cards.filter((block) => block.group), (block) => block.group);
  const frames = [...groups].map(([group, members]) => {
    const columns = members.map((block) => block.first);
    const [first, last] = [Math.min(...columns), Math.max(...columns)];
    const inner = tracks.filter((track) => track.group === group && track.first >= first && track.last <= last);
    return { kind: "frame", group, first, last, y: 0, height: 0, content: [...members, ...inner] };
  });
  return [...frames, ...[...cards, ...tracks].filter((block) => !frames.some((frame) => frame.content.includes(block)))];
}

// The result

/** Returns the part of an SVG path that bends from one height to another, within a gap that starts at `x`. */
const bend = (x, gap, from, to) => `C${x + gap / 2} ${from} ${x + gap / 2 - HEAD} ${to} ${x + gap - HEAD - 1} ${to}`;

/** Returns the part of an SVG path that turns around at `x`. `side` is 1 at the right of a card, and -1 at the left. */
function turn(x, side, from, to) {
  const down = clamp((to - from) / 2, -CORNER, CORNER);
  const inner = x - side * CORNER;
  return `H${inner}Q${x} ${from} ${x} ${from + down}V${to - down}Q${x} ${to} ${inner} ${to}`;
}

/** Returns the SVG path of an arrow. `left` gives the left edge of a column. */
function trace({ points, isBackward }, left, gap) {
  const [start, end] = [points[0], points.at(-1)];
  const [startX, endX] = [left(start.block.first) + CARD_WIDTH, left(end.block.first)];
  const [startY, trackY, endY] = [start, points[1], end].map(heightOf);
  const path = (...parts) => `M${startX} ${startY}${parts.join("")}H${endX - HEAD}`;
  if (points.length === 2) return path(bend(startX, gap, startY, endY));
  if (!isBackward) return path(bend(startX, gap, startY, trackY), `H${endX - gap}`, bend(endX - gap, gap, trackY, endY));
  const { turnDistance } = points[1].block;
  return path(turn(startX + turnDistance, 1, startY, trackY), turn(endX - turnDistance, -1, trackY, endY));
}

/** Returns the SVG path of an arrow that has no track, and may pass behind cards. */
function traceDirectly([start, end], left, gap) {
  const [startX, endX] = [left(start.block.first) + CARD_WIDTH, left(end.block.first) - HEAD];
  const [startY, endY] = [start, end].map(heightOf);
  return `M${startX} ${startY}C${startX + gap} ${startY} ${endX - gap} ${endY} ${endX} ${endY}`;
}

/** Returns the size of the picture, the rectangles of frames and cards, and the paths of arrows. It tries to fit `width`. */
export function layOut(graph, width) {
  const usable = width - 2 * MARGIN;
  const columns = chooseColumns(graph, Math.max(MIN_COLUMNS, Math.floor((usable + MIN_GAP) / (CARD_WIDTH + MIN_GAP))));
  const cards = new Map(graph.cards.map((card) => [card, cardBlock(card, columns.get(card))]));
  const { routes, tracks } = routeArrows(graph.arrows, cards);
  const outermost = frameGroups([...cards.values()], tracks);
  const bends = routes.flatMap(({ points }) => points.slice(1).map((to, index) => ({ from: points[index], to })));
  const height = chooseHeights(outermost, bends);

  const count = new Set(columns.values()).size;
  const gap = clamp((usable - count * CARD_WIDTH) / Math.max(1, count - 1), MIN_GAP, MAX_GAP);
  const left = (column) => MARGIN + column * (CARD_WIDTH + gap);
  const rectangle = ({ first, last, y, height }, side) =>
    ({ x: left(first) - side, y, width: left(last) - left(first) + CARD_WIDTH + 2 * side, height });
  return {
    width: left(count) - gap + MARGIN,
    height,
    frames: outermost.filter((block) => block.content).map((frame) => ({ group: frame.group, ...rectangle(frame, FRAME_SIDE) })),
    cards: [...cards].map(([card, block]) => ({ card, ...rectangle(block, 0) })),
    arrows: routes.map((route) => ({ arrow: route.arrow, path: trace(route, left, gap) })),
    hiddenArrows: graph.hiddenArrows.map((arrow) => ({ arrow, path: traceDirectly(endsOf(arrow, cards), left, gap) })),
  };
}
