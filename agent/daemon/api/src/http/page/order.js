// Searches for a good order of lists by simulated annealing. The same input always gets the same order.

/** Limits the moves that one search tries, so that the largest map does not block the page. */
const MAX_MOVES = 20000;
/** How often the search tries each possible move, on average. */
const TRIES_PER_MOVE = 40;

/** Returns a function that gives fractions between 0 and 1, from the generator of Park and Miller with a fixed seed. */
function seededRandom() {
  const [multiplier, modulus] = [48271, 2 ** 31 - 1];
  let state = 1;
  return () => {
    state = state * multiplier % modulus;
    return state / modulus;
  };
}

const move = (list, from, to) => list.splice(to, 0, ...list.splice(from, 1));

/**
 * Reorders each of the lists so that `cost()` is low, and never higher than before. At first the search accepts moves that raise
 * the cost by about `tolerance`, which gets it out of local minima.
 */
export function improveOrder(lists, cost, tolerance) {
  const random = seededRandom();
  const anyIndex = (list) => Math.floor(random() * list.length);
  const places = lists.filter((list) => list.length > 1).flatMap((list) => list.map((_, from) => ({ list, from })));
  const moves = Math.min(MAX_MOVES, TRIES_PER_MOVE * places.reduce((total, { list }) => total + list.length, 0));
  let current = cost();
  const snapshot = () => ({ cost: current, lists: lists.map((list) => [...list]) });
  let best = snapshot();
  for (let left = moves; left > 0; left--) {
    const { list, from } = places[anyIndex(places)];
    const to = anyIndex(list);
    if (to === from) continue;
    move(list, from, to);
    const changed = cost();
    if (changed - current <= -Math.log(random()) * tolerance * left / moves) current = changed;
    else move(list, to, from);
    if (current < best.cost) best = snapshot();
  }
  lists.forEach((list, index) => list.splice(0, list.length, ...best.lists[index]));
}
