/** The frames that views put their content in. */

import { html, useEffect, useLayoutEffect, useRef } from "../core/preact.js";

/** @param {{title: string, subtitle?: unknown, crumb?: [string, string], actions?: unknown, children: unknown}} props */
export function Page({ title, subtitle, crumb, actions, children }) {
  useEffect(() => void (document.title = `${title} · LUC OS`), [title]);
  return html`<div class="page stack">
    <header class="page-head">
      <div>
        ${crumb && html`<a class="crumb" href=${crumb[1]}>${crumb[0]}</a>`}
        <h1>${title}</h1>
        ${subtitle && html`<div class="row muted">${subtitle}</div>`}
      </div>
      <div class="row">${actions}</div>
    </header>
    ${children}
  </div>`;
}

/** @param {{title?: unknown, actions?: unknown, children: unknown}} props */
export function Card({ title, actions, children }) {
  return html`<section class="card stack">
    ${
      (title || actions) &&
      html`<header>
        ${title && html`<h2>${title}</h2>`}
        <div class="row">${actions}</div>
      </header>`
    }
    ${children}
  </section>`;
}

/** Without `onClose` it cannot be closed. @param {{title: string, onClose?: () => void, children: unknown}} props */
export function Dialog({ title, onClose, children }) {
  const element = useRef(/** @type {HTMLDialogElement | null} */ (null));
  const show = () => element.current?.showModal();
  useLayoutEffect(() => {
    const opener = /** @type {HTMLElement | null} */ (document.activeElement);
    show();
    return () => queueMicrotask(() => opener?.focus());
  }, []);
  return html`<dialog ref=${element} aria-label=${title} onClose=${onClose ?? show}>
    <div class="stack">
      <h2>${title}</h2>
      ${children}
    </div>
  </dialog>`;
}

/** Rows without a value are left out. @param {{rows: [string, unknown][]}} props */
export function Facts({ rows }) {
  const shown = rows.filter(([, value]) => value || value === 0);
  return html`<dl class="facts">
    ${shown.map(
      ([name, value]) =>
        html`<dt>${name}</dt>
          <dd>${value}</dd>`,
    )}
  </dl>`;
}

/** @param {{label: string, options: [string, unknown][], value: string, onValue: (value: string) => void}} props */
export function Choice({ label, options, value, onValue }) {
  return html`<div class="choice" role="group" aria-label=${label}>
    ${options.map(([each, text]) => html`<button type="button" aria-pressed=${each === value} onClick=${() => onValue(each)}>${text}</button>`)}
  </div>`;
}
