// The theme: light, dark, or the system's preference. Notifies charts of changes.

const NEXT = { auto: "light", light: "dark", dark: "auto" };
const LABEL = { auto: "Auto", light: "Light", dark: "Dark" };
const system = matchMedia("(prefers-color-scheme: dark)");
const listeners = new Set();

export const onTheme = (listener) => {
  listeners.add(listener);
  return () => listeners.delete(listener);
};

/** Value of a colour or size in css/tokens.css, for drawing on a canvas. */
export const token = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();

export function startTheme(button) {
  const now = () => document.documentElement.dataset.theme ?? "auto";
  const show = () => {
    button.textContent = `${LABEL[now()]} theme`;
    button.title = `Theme: ${LABEL[now()].toLowerCase()}. Switch to ${LABEL[NEXT[now()]].toLowerCase()}.`;
  };
  const notify = () => listeners.forEach((listener) => listener());
  button.addEventListener("click", () => {
    const next = NEXT[now()];
    if (next === "auto") delete document.documentElement.dataset.theme;
    else document.documentElement.dataset.theme = next;
    try {
      localStorage.setItem("fluvial-theme", next);
    } catch {
      // Storage is not available: the choice applies to this page only.
    }
    show();
    notify();
  });
  system.addEventListener("change", notify);
  show();
}
