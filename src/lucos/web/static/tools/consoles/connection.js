// Keeps a console connected. A connection ends when its VM moves, and when the serving host is lost.

import { sleep } from "../../core/http.js";
import { secret } from "../../core/session.js";
import { host, useEffect, useState, useStore } from "../../kit.js";
import { Channel } from "../channel.js";

/** Each try is an entry in the audit trail, so they come to an end. */
const PAUSES_MS = [100, 200, 300, 500, 500, 1000, 1000, 2000, 3000, 5000, 5000, 10_000, 10_000];
/** During a migration the first tries may fail, and need no words. */
const QUIET_TRIES = 4;
const ANSWER_MS = 20_000;
const STABLE_MS = 2000;

/** @typedef {{state: "connecting" | "connected" | "disconnected", error?: unknown}} Status */

/**
 * @param {"console" | "screen"} op
 * @param {string} vm
 * @param {(channel: Channel) => void} attach gets each new connection
 */
export function useConnection(op, vm, attach) {
  const [status, setStatus] = useState(/** @type {Status} */ ({ state: "connecting" }));
  const [round, setRound] = useState(0);
  const { url } = useStore(host);
  const session = useStore(secret);
  useEffect(() => {
    if (!session) return setStatus({ state: "disconnected" }); // tries would count as bad tokens, and bar the next login
    const stop = new AbortController();
    follow(() => new Channel(op, { vm }, stop.signal), attach, setStatus, stop.signal);
    return () => stop.abort();
  }, [op, vm, url, session, round]);
  return { ...status, again: () => setRound(round + 1) };
}

/**
 * @param {() => Channel} connect
 * @param {(channel: Channel) => void} attach
 * @param {(status: Status) => void} tell
 * @param {AbortSignal} signal
 */
async function follow(connect, attach, tell, signal) {
  tell({ state: "connecting" });
  for (let tries = 0; !signal.aborted; tries++) {
    const channel = connect();
    const patience = setTimeout(() => channel.close(), ANSWER_MS);
    let error;
    try {
      await channel.answer().finally(() => clearTimeout(patience));
      const began_ms = performance.now();
      attach(channel);
      tell({ state: "connected" });
      await channel.closed;
      if (performance.now() - began_ms > STABLE_MS) tries = 0;
    } catch (caught) {
      channel.close();
      if (tries >= QUIET_TRIES) error = caught;
    }
    if (signal.aborted) return;
    if (tries === PAUSES_MS.length) return tell({ state: "disconnected", error });
    tell({ state: "connecting", error });
    await sleep(PAUSES_MS[tries]);
  }
}
