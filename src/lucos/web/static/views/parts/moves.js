/** Migrations and restarts, and why they happen. */

import { ago, Badge, Card, Empty, html, overview, toneOf, useStore } from "../../kit.js";
import { hostLink, link } from "./cells.js";

/** With `about`, it is shown only if there is such a move. @param {{about?: (move: Luc.MoveRow) => boolean}} props */
export function Moves({ about }) {
  const { moves = [], time_s } = useStore(overview).data ?? {};
  const items = (about ? moves.filter(about) : moves).map(
    (move) =>
      html`<li key="${move.vm} ${move.began_s}">
        <div class="row between">
          <strong>${link("vms", move.vm)}</strong>
          ${["done", "restart"].includes(move.state) ? html`<small>${ago(move.ended_s, time_s)}</small>` : html`<${Badge} tone=${toneOf(move.state)}>${move.state}<//>`}
        </div>
        ${
          move.source &&
          html`<div class="way ${move.state}">
            ${hostLink(move.source)}<i role="img" aria-label="to"></i>${hostLink(move.destination)}
          </div>`
        }
        <p>${move.why}</p>
        <small>${move.detail}</small>
      </li>`,
  );
  if (about && !items.length) return null;
  return html`<${Card} title="Migrations">
    ${
      items.length
        ? html`<ul class="feed" aria-label="Migrations">
            ${items}
          </ul>`
        : html`<${Empty}>No VM has migrated recently.<//>`
    }
  <//>`;
}
