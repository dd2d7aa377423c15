// What surrounds both consoles.

import {
  Badge,
  Command,
  ErrorNote,
  href,
  html,
  luc,
  Page,
  shortNames,
  useEffect,
  useQuery,
  useRef,
} from "../../kit.js";

const TONES = { connecting: "busy", connected: "ok", disconnected: "bad" };
const KINDS = { console: "Serial console", screen: "Graphical console" };

/**
 * @param {object} props
 * @param {keyof typeof KINDS} props.op
 * @param {string} props.vm
 * @param {ReturnType<typeof import("./connection.js").useConnection>} props.connection
 * @param {string} props.hint
 * @param {unknown} props.tools
 * @param {unknown} props.children
 */
export function ConsoleFrame({ op, vm, connection, hint, tools, children }) {
  const frame = useRef(/** @type {HTMLElement | null} */ (null));
  const found = useQuery("vmwindow", { ve: vm.split(".")[0], search: vm, count: 1 }, { everyMs: 1000 });
  const row = found.data?.rows.find((each) => each.id === vm);
  useEffect(() => {
    if (row?.state === "running" && connection.error) connection.again();
  }, [row?.state, row?.node]);

  /** The guest gets all other keys, also Tab. @param {KeyboardEvent} event */
  function leave(event) {
    const bracket = event.key === "]" || event.code === "BracketRight";
    if (!event.ctrlKey || event.altKey || !bracket) return;
    event.preventDefault();
    event.stopPropagation();
    frame.current?.querySelector("a")?.focus();
  }

  return html`<${Page}
    title=${shortNames(vm)}
    subtitle=${row ? placeOf(row) : KINDS[op]}
    crumb=${["This VM", href("vms", vm)]}
  >
    <${ErrorNote} error=${connection.error} />
    <div class="console" ref=${frame} onKeyDownCapture=${leave}>
      <div class="row console-bar">
        <nav class="console-kinds" aria-label="Consoles">
          ${Object.entries(KINDS).map(([kind, label]) => html`<a href=${href(kind, vm)} aria-current=${kind === op ? "page" : null}>${label}</a>`)}
        </nav>
        <span role="status"><${Badge} tone=${TONES[connection.state]}>${connection.state}<//></span>
        ${tools}
        <button class="small" onClick=${connection.again}>Connect again</button>
        ${document.fullscreenEnabled && html`<button class="small" onClick=${() => frame.current?.requestFullscreen()}>Full screen</button>`}
      </div>
      ${children}
    </div>
    <p class="muted">${hint} <kbd>Ctrl</kbd>+<kbd>]</kbd> takes the keyboard out of the console.</p>
    <${Command} line=${luc(op, vm)} />
  <//>`;
}

/** @param {Luc.VmRow} row */
function placeOf({ state, node, migrating_to }) {
  if (migrating_to) return `migrating from ${node} to ${migrating_to}`;
  return node ? `${state} on ${node}` : state;
}
