// What both pages use: functions that create and update elements, format texts, and move the focus in a table.

export const find = (selector) => document.querySelector(selector);

/** Returns a function that creates elements. Texts from other machines become text nodes, never HTML. */
const creator = (namespace) => (name, attributes, ...children) => {
  const element = document.createElementNS(namespace, name);
  for (const [key, value] of Object.entries(attributes)) element.setAttribute(key, value);
  element.append(...children.flat().filter(Boolean));
  return element;
};
export const html = creator(document.body.namespaceURI);
export const svg = creator(find("svg").namespaceURI);
export const label = (x, y, text, style = "") => svg("text", { x, y, class: style }, text);
export const shape = (d, style) => svg("path", { d, class: style });
export const emptyRow = (colspan, text) => html("tr", {}, html("td", { colspan, class: "soft" }, text));

/** Changes only the children that differ, which preserves selected text and the position of a screen reader. */
function patch(parent, children) {
  const old = [...parent.childNodes];
  children.forEach((child, index) => {
    const current = old[index];
    if (!current) return parent.append(child);
    if (current.isEqualNode(child)) return;
    if (child instanceof Text || current.nodeName !== child.nodeName) return current.replaceWith(child);
    for (const name of current.getAttributeNames()) if (!child.hasAttribute(name)) current.removeAttribute(name);
    for (const { name, value } of child.attributes) current.setAttribute(name, value);
    patch(current, [...child.childNodes]);
  });
  old.slice(children.length).forEach((child) => child.remove());
}
export const show = (selector, ...content) => patch(find(selector), [...html("div", {}, ...content).childNodes]);

export const number = new Intl.NumberFormat("en").format;
export const compare = new Intl.Collator("en", { numeric: true }).compare;
export const plural = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
export const join = (parts, separator = ", ") => parts.filter(Boolean).join(separator);
export const withCode = (text) => text.split("`").map((part, index) => index % 2 ? html("code", {}, part) : part);

/** Returns the words of a search in small letters. A URL stands for its host, and `53/udp` for `udp 53`. A final dot is dropped. */
export function searchWords(text) {
  return text.toLowerCase().split(/[\s,]+/).filter(Boolean).map((word) => word
    .replace(/^\w+:\/\/(?:[^/]*@)?(?:\[([^\]]+)\]|([^/:?#]+)).*/, "$1$2")
    .replace(/^(\d+)\/(tcp|udp|sctp)$/, "$2 $1")
    .replace(/^(tcp|udp|sctp)\/(\d+)$/, "$1 $2")
    .replace(/([a-z].*)\.$/, "$1"));
}

/** Returns whether two words differ by one letter that is added, dropped or changed, or by two swapped ones. */
function isOneTypoApart(a, b) {
  let same = 0;
  while (same < a.length && a[same] === b[same]) same++;
  const [x, y] = [a.slice(same), b.slice(same)];
  return x.slice(1) === y || x === y.slice(1) || x.slice(1) === y.slice(1) || x[1] + x[0] + x.slice(2) === y;
}

/** Returns a sentence about a word of a search that nothing matches. It offers one of `names`, if that is near. */
export function unknownWord(word, names) {
  const near = names.find((name) => isOneTypoApart(word, name.toLowerCase()));
  return join([`Nothing here is called "${word}".`, near && `Did you mean ${near}?`], " ");
}

/**
 * Lets the arrow keys, Home and End move the focus between the rows of a table. Each row has a button, and the Tab key reaches
 * only one of them. `onFocus` receives the row that gets the focus.
 */
export function navigateRows(rows, onFocus) {
  rows.addEventListener("focusin", ({ target }) => {
    onFocus(target.closest("tr"));
    rows.querySelector("[tabindex='0']").tabIndex = -1;
    target.tabIndex = 0;
  });
  rows.addEventListener("keydown", (event) => {
    const row = event.target.closest("tr");
    const moves = { ArrowUp: row.previousSibling, ArrowDown: row.nextSibling, Home: rows.firstChild, End: rows.lastChild };
    if (event.key in moves) event.preventDefault();
    moves[event.key]?.querySelector("button").focus();
  });
}
