// Sends a disk to the cluster. The upload continues while the user looks at other views.

import { OUTAGE_MS, Store, host, identity, refresh } from "../../kit.js";
import { Channel } from "../channel.js";

/** @import { Disk } from "./file-reader.js" */
/**
 * @typedef {object} Upload
 * @property {string} image
 * @property {"running" | "done" | "failed" | "cancelled"} state
 * @property {number} done_bytes
 * @property {number} size_bytes
 * @property {() => void} cancel
 * @property {string} [waiting]
 * @property {unknown} [error]
 */

const UNSENT_BYTES_MAX = 16 * 2 ** 20;
const PROGRESS_MS = 250;
const DRAIN_MS = 20;
const STALLED_MS = 15_000;

/** The latest upload. */
export const upload = new Store(/** @type {Upload | null} */ (null));

addEventListener("beforeunload", (event) => {
  if (upload.value?.state === "running") event.preventDefault();
});
identity.subscribe(() => {
  if (identity.value) return;
  upload.value?.cancel();
  upload.set(null);
});

/** Says whether the image was made. @param {string} image @param {File} file @param {Disk} disk */
export async function uploadDisk(image, file, disk) {
  const { size_bytes } = disk;
  const stop = new AbortController();
  const request = { image, sizes_bytes: [size_bytes], note: `from ${file.name}` };
  const channel = new Channel("importimage", request, stop.signal);
  const { url } = host.value;
  let [done_bytes, moved_ms, queued] = [0, performance.now(), ""];
  /** @param {Partial<Upload>} changes */
  const tell = (changes) => upload.value && upload.set({ ...upload.value, ...changes });

  upload.set({ image, state: "running", done_bytes, size_bytes, cancel: () => stop.abort() });
  const watch = setInterval(() => {
    const stalled_ms = performance.now() - moved_ms;
    const stalled = stalled_ms > STALLED_MS && done_bytes < size_bytes;
    tell({
      done_bytes,
      waiting: queued || (stalled ? `waiting for ${new URL(url).host} to take more data` : ""),
    });
    // A saturated link can trigger a failover. So an upload is aborted only if it has also stalled.
    if (host.value.url !== url && !queued && stalled_ms > OUTAGE_MS) channel.close();
  }, PROGRESS_MS);
  try {
    await channel.answer((text) => (queued = text));
    [queued, moved_ms] = ["", performance.now()];
    await sendDisk(channel, disk, (offset) => ([done_bytes, moved_ms] = [offset, performance.now()]));
    await channel.answer();
    tell({ state: "done" });
    return true;
  } catch (error) {
    tell({ state: stop.signal.aborted ? "cancelled" : "failed", error });
    return false;
  } finally {
    clearInterval(watch);
    channel.close();
    refresh();
  }
}

/**
 * Without the last line the agent keeps nothing.
 * @param {Channel} channel @param {Disk} disk @param {(offset: number) => void} onProgress
 */
async function sendDisk(channel, disk, onProgress) {
  /** @param {number} offset @param {number} left_bytes */
  async function drain(offset, left_bytes) {
    for (let before = Infinity; channel.open; await pause()) {
      if (channel.unsent_bytes < before) onProgress(Math.max(0, offset - channel.unsent_bytes));
      before = channel.unsent_bytes;
      if (before <= left_bytes) return;
    }
  }
  for await (const { offset, data } of disk.pieces()) {
    await drain(offset, UNSENT_BYTES_MAX);
    if (!channel.open) return;
    if (isZeros(data)) continue;
    channel.sendLine({ offset, size_bytes: data.length });
    channel.send(data);
  }
  // A socket that is closed still sends what it holds. So the end waits, or Cancel would come too late.
  await drain(disk.size_bytes, 0);
  channel.sendLine({ ok: true });
}

/** @param {Uint8Array} data */
function isZeros(data) {
  for (let at = 0; at < data.length; at++) if (data[at]) return false;
  return true;
}

/** A hidden tab runs chained timers only once a minute. The message breaks the chain. */
async function pause() {
  const { port1, port2 } = new MessageChannel();
  setTimeout(() => port2.postMessage(null), DRAIN_MS);
  await new Promise((resolve) => (port1.onmessage = resolve));
  port1.close();
}
