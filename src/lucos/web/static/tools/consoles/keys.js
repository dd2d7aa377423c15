// Keys that the web UI presses on a guest's screen.

import { sleep } from "../../core/http.js";

/** @typedef {EventTarget & {sendKey: (keysym: number, code: string | null, down?: boolean) => void}} Viewer */

const KEYSYMS = { ShiftLeft: 0xffe1, ControlLeft: 0xffe3, ControlRight: 0xffe4, "\n": 0xff0d, "\t": 0xff09 };
const SHIFTED = /[A-Z~!@#$%^&*()_+{}|:"<>?]/;
const TEXT_LENGTH_MAX = 1000;
/** An emulated keyboard holds only a few keys. */
const KEY_MS = 40;

/** After Ctrl+] the guest would never see Ctrl come up. @param {Viewer | null} viewer */
export function releaseControl(viewer) {
  for (const code of ["ControlLeft", "ControlRight"]) viewer?.sendKey(KEYSYMS[code], code, false);
}

/** @param {Viewer} viewer @param {string} text */
export async function typeText(viewer, text) {
  const foreign = /[^ -~\n\t]/u.exec(text);
  if (foreign) throw new Error(`a US keyboard has no key for ${foreign[0]}`);
  if (text.length > TEXT_LENGTH_MAX) throw new Error(`type at most ${TEXT_LENGTH_MAX} characters at once`);
  let connected = true;
  viewer.addEventListener("disconnect", () => (connected = false));
  for (const character of text) {
    const shifted = SHIFTED.test(character);
    if (shifted) viewer.sendKey(KEYSYMS.ShiftLeft, "ShiftLeft", true);
    viewer.sendKey(KEYSYMS[character] ?? character.charCodeAt(0), null);
    if (shifted) viewer.sendKey(KEYSYMS.ShiftLeft, "ShiftLeft", false);
    await sleep(KEY_MS);
    if (!connected) throw new Error("the connection ended amid the text: check the console");
  }
}
