// A classic script, so that the theme is set before the first paint.
try {
  const chosen = localStorage.getItem("fluvial-theme");
  if (chosen === "light" || chosen === "dark") document.documentElement.dataset.theme = chosen;
} catch {
  // Storage may be disabled; then the system's preference applies.
}
