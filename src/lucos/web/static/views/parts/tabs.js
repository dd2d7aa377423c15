import { href, html, route } from "../../kit.js";

/** The parts of an object's view, by their labels. @param {{tabs: Record<string, unknown>}} props */
export function Tabs({ tabs }) {
  const { view, name, query } = route.value;
  const labels = Object.keys(tabs).filter((label) => tabs[label]);
  const wanted = query.tab === "snapshots" ? "checkpoints" : query.tab; // bookmarks from 0.4.0
  const shown = labels.find((label) => label.toLowerCase() === wanted) ?? labels[0];
  return html`<nav class="tabs" aria-label="Parts of ${name || view}">
      ${labels.map((label) => html`<a href=${href(view, name, { tab: label.toLowerCase() })} aria-current=${label === shown}>${label}</a>`)}
    </nav>
    <div class="stack" key=${shown}>${tabs[shown]}</div>`;
}
