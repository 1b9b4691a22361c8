// Creates elements from plain data. Strings always become text nodes, so names from the data cannot inject markup.

const SVG = "http://www.w3.org/2000/svg";

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value === null || value === undefined || value === false) continue;
    if (name.startsWith("on")) element.addEventListener(name.slice(2), value);
    else if (name === "value" || name === "checked" || name === "selected") element[name] = value;
    else element.setAttribute(name, value === true ? "" : value);
  }
  append(element, children);
  return element;
}

function append(element, children) {
  for (const child of children.flat(Infinity)) {
    if (child !== null && child !== undefined && child !== false) element.append(child);
  }
}

export const h = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);

export const svg = (tag, attributes = {}, ...children) =>
  fill(document.createElementNS(SVG, tag), attributes, children);

/** Replace the children. If one of them has the focus, it keeps it, or passes it to the new control that takes its place. */
export function replace(element, ...children) {
  const focused = element.contains(document.activeElement) && document.activeElement !== element ? document.activeElement : null;
  element.replaceChildren();
  append(element, children);
  if (focused) successorOf(focused, element)?.focus({ preventScroll: true });
  return element;
}

function successorOf(control, parent) {
  if (control.isConnected) return control;
  const controls = [...parent.querySelectorAll("a, button, input, select, [tabindex]")];
  const isChart = (element) => element.classList.contains("plot");
  return controls.find((other) => sign(other) === sign(control)) ?? (isChart(control) ? controls.find(isChart) : null);
}

/**
 * Update the element's children to match these, changing only what differs, so that focus, selection, scroll positions and
 * clicks in progress are kept. For frequent updates; listeners of the new children are lost.
 */
export function refresh(element, ...children) {
  match(element, replace(document.createElement("div"), ...children));
}

function match(element, wanted) {
  // Copies of the lists, as nodes that are moved to the element leave the other list.
  const [there, nodes] = [[...element.childNodes], [...wanted.childNodes]];
  nodes.forEach((node, i) => {
    const old = there[i];
    if (!old) element.append(node);
    else if (old.nodeName !== node.nodeName) old.replaceWith(node);
    else if (node.nodeType === Node.TEXT_NODE) {
      if (old.data !== node.data) old.data = node.data;
    } else {
      matchAttributes(old, node);
      match(old, node);
    }
  });
  there.slice(nodes.length).forEach((node) => node.remove());
}

function matchAttributes(element, wanted) {
  // Elements that the user has opened stay open.
  const kept = (name) => name === "open" || name === "style" || wanted.hasAttribute(name);
  for (const { name } of [...element.attributes]) if (!kept(name)) element.removeAttribute(name);
  for (const { name, value } of wanted.attributes) if (name !== "style" && element.getAttribute(name) !== value) element.setAttribute(name, value);
  // Setting the attribute would be an inline style, which the content security policy forbids.
  if (element.style.cssText !== wanted.style.cssText) element.style.cssText = wanted.style.cssText;
}

const sign = (e) => [e.tagName, e.getAttribute("name"), e.getAttribute("aria-label"), e.tagName === "SELECT" ? "" : e.textContent].join();

/** Set the title of the tab, which is also the name of bookmarks. */
export function entitle(text) {
  document.title = `${text} · fluvial`;
}

/** Announce a text to screen readers. */
export function say(text) {
  document.getElementById("said").textContent = text;
}
