// The graphical console of a VM, with keyboard and mouse.

import { Action, html, luc, useRef } from "../../kit.js";
import RFB from "../../vendor/novnc/core/rfb.js";
import { useConnection } from "./connection.js";
import { ConsoleFrame } from "./frame.js";
import { releaseControl, typeText } from "./keys.js";

/** @import { Channel } from "../channel.js" */

const TEXT = {
  name: "text",
  label: "Text",
  type: "textarea",
  required: true,
  hint: "It presses the keys of a US keyboard. A new line is Enter.",
};

/** @param {Tools.ViewProps} props */
export default function Screen({ name }) {
  const box = useRef(/** @type {HTMLElement | null} */ (null));
  const viewer = useRef(/** @type {any} */ (null));
  const connection = useConnection("screen", name, (channel) => {
    if (!box.current) return;
    if (!viewer.current) box.current.focus();
    viewer.current = show(box.current, channel);
  });

  const shared = {
    small: true,
    disabled: connection.state !== "connected",
    command: () => luc("screen", name),
  };
  const tools = html`<${Action}
      ...${shared}
      label="Type text"
      title=${`Type into ${name}`}
      fields=${[TEXT]}
      run=${({ text }) => typeText(viewer.current, text)}
    />
    <${Action}
      ...${shared}
      label="Ctrl+Alt+Del"
      title=${`Press Ctrl+Alt+Del in ${name}`}
      text="Windows shows its login. Linux may reboot at once."
      run=${async () => viewer.current.sendCtrlAltDel()}
    />`;
  return html`<${ConsoleFrame}
    op="screen"
    vm=${name}
    connection=${connection}
    tools=${tools}
    hint="The guest's own keyboard layout holds."
  >
    <div class="console-guest" tabindex="-1" ref=${box} onfocusout=${() => releaseControl(viewer.current)} />
  <//>`;
}

/** noVNC makes a new canvas for each connection. Between two, `box` holds the focus. @param {HTMLElement} box @param {Channel} channel */
function show(box, channel) {
  const socket = socketFor(channel);
  const viewer = new RFB(box, socket);
  viewer.scaleViewport = true;
  viewer.background = "transparent";
  const canvas = /** @type {HTMLCanvasElement} */ (box.lastElementChild?.querySelector("canvas"));
  Object.assign(canvas, { tabIndex: 0, role: "application", ariaLabel: "The guest's screen" });
  viewer.addEventListener("connect", () => document.activeElement === box && viewer.focus());
  channel.listen((data) => socket.onmessage({ data }));
  channel.closed.then(() => {
    if (document.activeElement === canvas) box.focus();
    socket.readyState = "closed";
    socket.onclose({});
  });
  return viewer;
}

/** What noVNC needs of a WebSocket. It sets the handlers. @param {Channel} channel */
function socketFor(channel) {
  const unset = (/** @type {object} */ _event) => {};
  return {
    binaryType: "arraybuffer",
    protocol: "",
    readyState: "open",
    send: channel.send.bind(channel),
    close: channel.close.bind(channel),
    onopen: unset,
    onmessage: unset,
    onerror: unset,
    onclose: unset,
  };
}
