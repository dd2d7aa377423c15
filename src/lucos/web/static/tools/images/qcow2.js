// The disk in a qcow2 file: https://www.qemu.org/docs/master/interop/qcow2.html
// Hosts take only raw data, so that no file of a user is parsed there by root.

import { inflateSync } from "../../vendor/fflate/fflate.js";
import { SECTOR_BYTES, UnreadableFile } from "./file-reader.js";

/** @import { Disk, Piece, WindowReader } from "./file-reader.js" */

const ENTRY_BYTES = 8;
const L1_BYTES_MAX = 32 * 2 ** 20;
const OFFSET = 0x00ff_ffff_ffff_fe00n;
const COMPRESSED = 1n << 62n;
const ZEROS = 1n;
/** Reference counts may be wrong. Reading needs none. */
const DIRTY = 1n;
/** @type {[bigint, string][]} */
const INCOMPATIBLE = [
  [2n, "QEMU has marked it as corrupt"],
  [4n, "its data is in another file"],
  [8n, "it is compressed by zstd, which the web UI does not read"],
  [16n, "it has subclusters, which the web UI does not read"],
  [~DIRTY, "it has a feature that the web UI does not know"],
];

/** @param {WindowReader} reader @returns {Promise<Disk>} */
export async function openQcow2(reader) {
  const header = readHeader(await reader.numbers(0, 80));
  const why = whyUnreadable(header);
  if (why) throw new UnreadableFile(reader.file, why, "qemu-img convert -O qcow2 makes a plain file of it");
  const { cluster_bits, size_bytes } = header;
  const tables = Math.ceil(size_bytes / (4 ** cluster_bits / ENTRY_BYTES));
  const valid =
    cluster_bits >= 9 &&
    cluster_bits <= 21 &&
    size_bytes > 0 &&
    size_bytes % SECTOR_BYTES === 0 &&
    header.l1_offset > 0 &&
    header.l1_offset % 2 ** cluster_bits === 0 &&
    tables <= Math.min(header.l1_entries, L1_BYTES_MAX / ENTRY_BYTES);
  if (!valid) throw reader.damaged("its header is not valid");
  const l1 = await reader.numbers(header.l1_offset, tables * ENTRY_BYTES);
  return {
    format: "qcow2",
    size_bytes,
    pieces: () => clusters(reader, header, l1),
    doubt: header.snapshots ? "It has snapshots. Only its present state is uploaded." : "",
  };
}

/** @typedef {ReturnType<typeof readHeader>} Header */

/** @param {DataView} view */
function readHeader(view) {
  const version = view.getUint32(4);
  return {
    version,
    backed: view.getBigUint64(8) !== 0n,
    cluster_bits: view.getUint32(20),
    size_bytes: Number(view.getBigUint64(24)),
    encrypted: view.getUint32(32) !== 0,
    l1_entries: view.getUint32(36),
    l1_offset: Number(view.getBigUint64(40)),
    snapshots: view.getUint32(60),
    features: version > 2 ? view.getBigUint64(72) : 0n,
  };
}

/** @param {Header} header */
function whyUnreadable({ version, backed, encrypted, features }) {
  if (version !== 2 && version !== 3) return `it is qcow of version ${version}`;
  if (backed) return "it has only what differs from its backing file";
  if (encrypted) return "it is encrypted";
  return INCOMPATIBLE.find(([bits]) => features & bits)?.[1];
}

/** @param {WindowReader} reader @param {Header} header @param {DataView} l1 @returns {AsyncGenerator<Piece>} */
async function* clusters(reader, { cluster_bits, size_bytes }, l1) {
  const cluster_bytes = 2 ** cluster_bits;
  /** @param {bigint} entry */
  const place = (entry) => {
    const offset = Number(entry & OFFSET);
    if (offset % cluster_bytes) throw reader.damaged(`a table points into a cluster, at ${offset}`);
    return offset;
  };
  for (const [table, pointer] of usedEntries(l1)) {
    if (!place(pointer)) continue;
    for (const [index, entry] of usedEntries(await reader.numbers(place(pointer), cluster_bytes))) {
      const offset = (table * (cluster_bytes / ENTRY_BYTES) + index) * cluster_bytes;
      const length = Math.min(cluster_bytes, size_bytes - offset);
      if (length <= 0) return;
      if (entry & COMPRESSED) {
        yield { offset, data: (await inflated(reader, entry, cluster_bits)).subarray(0, length) };
      } else if (!(entry & ZEROS) && place(entry)) {
        yield { offset, data: await reader.bytes(place(entry), length) };
      }
    }
  }
}

/** @param {DataView} table @returns {Generator<[number, bigint]>} */
function* usedEntries(table) {
  for (let index = 0; index * ENTRY_BYTES < table.byteLength; index++) {
    const entry = table.getBigUint64(index * ENTRY_BYTES);
    if (entry) yield [index, entry];
  }
}

/** @param {WindowReader} reader @param {bigint} entry @param {number} cluster_bits */
async function inflated(reader, entry, cluster_bits) {
  const offset_bits = 62 - (cluster_bits - 8);
  const start = Number(BigInt.asUintN(offset_bits, entry));
  const sectors = Number(BigInt.asUintN(62, entry) >> BigInt(offset_bits)) + 1;
  // The data, and with it the file, may end anywhere in the last sector.
  const end = Math.min(start - (start % SECTOR_BYTES) + sectors * SECTOR_BYTES, reader.file.size);
  const packed = await reader.bytes(start, Math.max(end - start, 1));
  const out = new Uint8Array(2 ** cluster_bits + 1); // the further byte shows data that is too long
  try {
    if (inflateSync(packed, { out }).length === 2 ** cluster_bits) return out;
  } catch {
    // It is reported as a wrong length is.
  }
  throw reader.damaged(`the cluster at ${start} cannot be decompressed`);
}
