// Creates elements from plain data. Strings always become text nodes, so names from the data cannot inject markup.

const SVG = "http://www.w3.org/2000/svg";

// By element: its listeners by the type of their event. They are kept here so that `refresh` can exchange them.
const listeners = new WeakMap();

function dispatch(event) {
  listeners.get(event.currentTarget)[event.type]?.(event);
}

function listen(element, byType) {
  listeners.set(element, byType);
  for (const type of Object.keys(byType)) element.addEventListener(type, dispatch);
}

function fill(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) {
    if (value === null || value === undefined || value === false) continue;
    if (name.startsWith("on")) listen(element, { ...listeners.get(element), [name.slice(2)]: value });
    else if (name === "checked" || name === "selected" || (name === "value" && element.tagName === "INPUT"))
      element[name] = value;
    else element.setAttribute(name, value === true ? "" : value);
  }
  append(element, children);
  return element;
}

const listChildren = (children) =>
  children.flat(Infinity).filter((child) => child !== null && child !== undefined && child !== false);

function append(element, children) {
  for (const child of listChildren(children)) element.append(child);
}

export const h = (tag, attributes = {}, ...children) => fill(document.createElement(tag), attributes, children);

export const svg = (tag, attributes = {}, ...children) => fill(document.createElementNS(SVG, tag), attributes, children);

/** Replace the children. If one of them has the focus, it keeps it, or passes it to the new control that takes its place. */
export function replace(element, ...children) {
  const nodes = listChildren(children);
  // Attaching an element again would reset its scroll position.
  if (nodes.length === element.childNodes.length && nodes.every((node, i) => node === element.childNodes[i])) return element;
  const focused = element.contains(document.activeElement) && document.activeElement !== element ? document.activeElement : null;
  element.replaceChildren();
  append(element, nodes);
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
 * clicks in progress are kept. Existing elements take over the listeners, which must therefore get theirs from the event.
 */
export function refresh(element, ...children) {
  match(element, replace(document.createElement("div"), ...children));
}

function match(element, model) {
  // Copies of the lists, as nodes that are moved to the element leave the other list.
  const [there, nodes] = [[...element.childNodes], [...model.childNodes]];
  nodes.forEach((node, i) => {
    const old = there[i];
    if (!old) element.append(node);
    else if (old.nodeName !== node.nodeName) old.replaceWith(node);
    else if (node.nodeType === Node.TEXT_NODE) {
      if (old.data !== node.data) old.data = node.data;
    } else {
      const { value, checked } = node;
      matchAttributes(old, node);
      if (listeners.has(old) || listeners.has(node)) listen(old, listeners.get(node) ?? {});
      match(old, node);
      if (old.matches("input, select") && old.value !== value) old.value = value;
      if (old.matches("input")) old.checked = checked;
    }
  });
  there.slice(nodes.length).forEach((node) => node.remove());
}

function matchAttributes(element, model) {
  // Elements that the user has opened stay open.
  const kept = (name) => name === "open" || name === "style" || model.hasAttribute(name);
  for (const { name } of [...element.attributes]) if (!kept(name)) element.removeAttribute(name);
  for (const { name, value } of model.attributes)
    if (name !== "style" && element.getAttribute(name) !== value) element.setAttribute(name, value);
  // Setting the attribute would be an inline style, which the content security policy forbids.
  if (element.style.cssText !== model.style.cssText) element.style.cssText = model.style.cssText;
}

const sign = (e) =>
  [e.tagName, e.getAttribute("name"), e.getAttribute("aria-label"), e.tagName === "SELECT" ? "" : e.textContent].join();

/** Set the title of the tab, which is also the name of bookmarks. */
export function entitle(text) {
  document.title = `${text} · fluvial`;
}

/** Announce a text to screen readers. */
export function say(text) {
  document.getElementById("said").textContent = text;
}
