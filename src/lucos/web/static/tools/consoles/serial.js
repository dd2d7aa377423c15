// The serial console of a VM.

import { Note, count, html, useLayoutEffect, useMemo, useRef, useState } from "../../kit.js";
import { FitAddon } from "../../vendor/xterm-fit/addon-fit.js";
import { Terminal } from "../../vendor/xterm/xterm.js";
import { useConnection } from "./connection.js";
import { ConsoleFrame } from "./frame.js";

const OPTIONS = {
  fontFamily: "ui-monospace, Menlo, Consolas, 'DejaVu Sans Mono', monospace",
  fontSize: 14,
  scrollback: 5000,
  minimumContrastRatio: 4.5,
  // A guest's escape sequences must not lead the browser anywhere.
  linkHandler: { activate() {} },
};

/** @param {Tools.ViewProps} props */
export default function Serial({ name }) {
  const box = useRef(/** @type {HTMLElement | null} */ (null));
  const line = useRef(/** @type {import("../channel.js").Channel | null} */ (null));
  const terminal = useMemo(() => new Terminal(OPTIONS), []);
  // The keys just before a break may be lost. The rest of a command could do harm, so its user decides.
  const [held, setHeld] = useState("");
  const [spoken, setSpoken] = useState(false);

  /** @param {string} text */
  function type(text) {
    if (line.current?.open) line.current.send(new TextEncoder().encode(text));
    else setHeld((before) => before + text);
  }
  /** @param {string} text */
  function release(text) {
    setHeld("");
    type(text);
    terminal.focus();
  }
  function toggleSpoken() {
    terminal.options.screenReaderMode = !spoken;
    setSpoken(!spoken);
  }

  useLayoutEffect(() => {
    if (!box.current) return;
    const fit = new FitAddon();
    const resizes = new ResizeObserver(() => fit.fit());
    terminal.loadAddon(fit);
    terminal.open(box.current);
    terminal.onData(type);
    resizes.observe(box.current);
    return () => {
      resizes.disconnect();
      terminal.dispose();
    };
  }, []);
  const connection = useConnection("console", name, (channel) => {
    if (!line.current) {
      terminal.writeln("\x1b[3mEarlier output is not shown. Press Enter for a prompt.\x1b[0m");
      terminal.focus();
    }
    line.current = channel;
    channel.listen((data) => terminal.write(new Uint8Array(data)));
  });

  const tools = html`<button class="small" aria-pressed=${spoken} onClick=${toggleSpoken}>
    Screen reader
  </button>`;
  return html`<${ConsoleFrame}
    op="console"
    vm=${name}
    connection=${connection}
    tools=${tools}
    hint="If the guest prints nothing here, open its graphical console."
  >
    ${
      held &&
      html`<${Note} tone="warn">
        <div class="row">
          You typed ${count(held.length, "character")} without a connection.
          <button class="small" disabled=${connection.state !== "connected"} onClick=${() => release(held)}>
            Send them
          </button>
          <button class="small" onClick=${() => release("")}>Discard them</button>
        </div>
      <//>`
    }
    <div key="guest" class="console-guest" ref=${box} />
  <//>`;
}
