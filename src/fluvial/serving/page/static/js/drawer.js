// A sidebar on wide pages, and a collapsible section at the top of narrow ones.

import { h } from "./dom.js";

const narrow = matchMedia("(max-width: 760px)");

export function drawer(summary, content) {
  const element = h("details", { class: "drawer" }, h("summary", {}, summary), content);
  element.open = !narrow.matches;
  const fit = () => {
    if (element.isConnected) element.open = !narrow.matches;
    else narrow.removeEventListener("change", fit);
  };
  narrow.addEventListener("change", fit);
  // The selected content is below: close the list above it.
  element.addEventListener("picked", () => {
    if (narrow.matches) element.open = false;
  });
  return element;
}
