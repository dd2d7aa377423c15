/** Light and dark, and the keys. */

import { Choice, Dialog, Facts, go, href, html, useEffect, useState } from "../kit.js";
import { allowedRoutes } from "./routes.js";

const THEME_KEY = "luc.theme";
const THEMES = [
  ["", "As the system"],
  ["light", "Light"],
  ["dark", "Dark"],
];
const { style } = document.documentElement;
style.colorScheme = localStorage.getItem(THEME_KEY) ?? "";

/** @param {() => void} showHelp */
function listenToKeys(showHelp) {
  let previous = "";
  /** @param {KeyboardEvent} event */
  function pressed(event) {
    const typing = /** @type {Element} */ (event.target).closest(
      "input:not([type=checkbox]), textarea, select, canvas, dialog",
    );
    if (typing || event.ctrlKey || event.metaKey || event.altKey) return;
    const chosen = previous === "g" && allowedRoutes().find(([, { key }]) => key === event.key);
    previous = event.key;
    if (chosen) go(href(chosen[0]));
    else if (event.key === "?") showHelp();
    else if (event.key === "/") search();
    else return;
    event.preventDefault();
  }
  addEventListener("keydown", pressed);
  return () => removeEventListener("keydown", pressed);
}

function search() {
  const field = document.querySelector("input[type=search]");
  if (field instanceof HTMLElement) field.focus();
  else go(href("vms", "", { find: "1" }));
}

export function Preferences() {
  const [open, setOpen] = useState(false);
  const [theme, setTheme] = useState(style.colorScheme);
  useEffect(() => listenToKeys(() => setOpen(true)), []);
  /** @param {string} chosen */
  function choose(chosen) {
    localStorage.setItem(THEME_KEY, chosen);
    style.colorScheme = chosen;
    setTheme(chosen);
  }
  const views = allowedRoutes().flatMap(([, { key, label }]) => (key ? [[`g ${key}`, label]] : []));
  const keys = [["/", "Search"], ...views, ["Esc", "Close a dialog"], ["?", "This list"]];
  return html`<button class="small quiet" onClick=${() => setOpen(true)}>Theme and keys</button> ${
      open &&
      html`<${Dialog} title="Theme and keys" onClose=${() => setOpen(false)}>
        <${Choice} label="Theme" options=${THEMES} value=${theme} onValue=${choose} />
        <${Facts} rows=${keys.map(([key, what]) => [html`<kbd>${key}</kbd>`, what])} />
        <div class="row end"><button onClick=${() => setOpen(false)}>Close</button></div>
      <//>`
    }`;
}
