// One connection of the agent's socket: a request, answers in lines of JSON, and then raw bytes.

import { ApiError, chosenOwner, openSocket, otherSite } from "../kit.js";

const NEWLINE = 10;
const MESSAGE_BYTES = 512 * 1024;

export class Channel {
  open = true;
  #socket = openSocket();
  #unread = new Uint8Array();
  #wake = () => {};
  #end = () => {};
  /** @type {Promise<void>} */
  closed = new Promise((resolve) => (this.#end = resolve));

  /** @param {string} op @param {object} args @param {AbortSignal} signal closes it */
  constructor(op, args, signal) {
    if (chosenOwner.value) op += `@${chosenOwner.value}`;
    const close = () => this.close();
    this.#socket.onopen = () => this.sendLine({ v: 1, op: otherSite ? `${otherSite}/${op}` : op, args });
    this.#socket.onclose = close;
    this.#socket.onmessage = ({ data }) => {
      const joined = new Uint8Array(this.#unread.length + data.byteLength);
      joined.set(this.#unread);
      joined.set(new Uint8Array(data), this.#unread.length);
      this.#unread = joined;
      this.#wake();
    };
    signal.addEventListener("abort", close);
    this.closed.then(() => signal.removeEventListener("abort", close));
  }

  get unsent_bytes() {
    return this.#socket.bufferedAmount;
  }

  /** The next result. Throws the agent's error. @param {(text: string) => void} [onProgress] */
  async answer(onProgress) {
    for (;;) {
      const end = this.#unread.indexOf(NEWLINE);
      if (end >= 0) {
        const line = JSON.parse(new TextDecoder().decode(this.#unread.subarray(0, end)));
        this.#unread = this.#unread.subarray(end + 1);
        if (line.item?.kind === "vm.progress") onProgress?.(line.item.text);
        if (line.ok) return line.result;
        if (line.error) throw new ApiError(line.error);
      } else if (this.open) {
        await new Promise((resolve) => (this.#wake = () => resolve(null)));
      } else {
        throw new ApiError({
          kind: "Unreachable",
          message: "the connection to the host has ended",
          hint: "try again",
        });
      }
    }
  }

  /** Hands over all bytes after the last answer. @param {(data: ArrayBuffer) => void} receive */
  listen(receive) {
    this.#socket.onmessage = ({ data }) => receive(data);
    if (this.#unread.length) receive(this.#unread.slice().buffer);
  }

  /** @param {Uint8Array<ArrayBuffer>} data */
  send(data) {
    for (let at = 0; at < data.length && this.#socket.readyState === WebSocket.OPEN; at += MESSAGE_BYTES) {
      this.#socket.send(data.subarray(at, at + MESSAGE_BYTES));
    }
  }

  /** @param {object} value */
  sendLine(value) {
    this.send(new TextEncoder().encode(`${JSON.stringify(value)}\n`));
  }

  /** It does not wait for the host, which may be dead. */
  close() {
    this.open = false;
    this.#socket.close();
    this.#wake();
    this.#end();
  }
}
