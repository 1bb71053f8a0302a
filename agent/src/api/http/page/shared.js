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
