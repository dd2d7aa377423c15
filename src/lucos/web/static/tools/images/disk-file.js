// Finds out what disk a file has, by its contents. Nothing passes as raw just because it is unknown.

import { SECTOR_BYTES, UnreadableFile, WINDOW_BYTES, WindowReader } from "./file-reader.js";
import { openQcow2 } from "./qcow2.js";

/** @import { Disk, Piece } from "./file-reader.js" */

const ISO_DESCRIPTOR = 32768;
/** What only `luc image import` reads: name, offset and magic. @type {[string, number, string][]} */
const OTHER_FORMATS = [
  ["gzip", 0, "\x1f\x8b"],
  ["xz", 0, "\xfd7zXZ\x00"],
  ["zstd", 0, "\x28\xb5\x2f\xfd"],
  ["bzip2", 0, "BZh"],
  ["zip", 0, "PK\x03\x04"],
  ["OVA or tar", 257, "ustar"],
  ["vmdk", 0, "KDMV"],
  ["vmdk", 0, "# Disk DescriptorFile"],
  ["vdi", 64, "\x7f\x10\xda\xbe"],
  ["vhdx", 0, "vhdxfile"],
  ["VHD", 0, "conectix"],
  ["VHD", -SECTOR_BYTES, "conectix"],
];

/** Throws `UnreadableFile`. @param {File} file @returns {Promise<Disk>} */
export async function openDisk(file) {
  const reader = new WindowReader(file);
  if (await reader.has(0, "QFI\xfb")) return openQcow2(reader);
  for (const [format, offset, magic] of OTHER_FORMATS) {
    if (await reader.has(offset, magic)) {
      const why = `its format is ${format}, and the web UI reads raw, qcow2 and ISO files`;
      throw new UnreadableFile(
        file,
        why,
        "luc image import reads it, also on your own machine after luc login",
      );
    }
  }
  if (!file.size || file.size % SECTOR_BYTES) {
    throw reader.damaged(`${file.size} bytes are not whole sectors of ${SECTOR_BYTES}`);
  }
  const raw = { size_bytes: file.size, pieces: () => windows(reader) };
  const iso = await reader.has(ISO_DESCRIPTOR, "\x01CD001");
  const needed_bytes = await (iso ? volumeBytes(reader) : partitionedBytes(reader));
  let doubt = "";
  if (!needed_bytes) doubt = "It has no boot sector, so it may be no disk. It is taken byte by byte.";
  if (needed_bytes > file.size) doubt = `It seems truncated: it has ${file.size} of ${needed_bytes} bytes.`;
  return { format: iso ? "ISO" : "raw", ...raw, doubt };
}

/** @param {WindowReader} reader */
async function volumeBytes(reader) {
  const volume = await reader.numbers(ISO_DESCRIPTOR, SECTOR_BYTES);
  const [blocks, block_bytes] = [volume.getUint32(80, true), volume.getUint16(128, true)];
  return blocks * block_bytes;
}

/** How large the disk is at least, by its GPT or MBR; 0 without a boot sector. @param {WindowReader} reader */
async function partitionedBytes(reader) {
  if (await reader.has(SECTOR_BYTES, "EFI PART")) {
    const last_sector = (await reader.numbers(SECTOR_BYTES, SECTOR_BYTES)).getBigUint64(32, true);
    return (Number(last_sector) + 1) * SECTOR_BYTES;
  }
  if (!(await reader.has(510, "\x55\xaa"))) return 0;
  const table = await reader.numbers(446, 64);
  const entries = [0, 16, 32, 48];
  // A disk without partitions has boot code here.
  if (entries.some((entry) => table.getUint8(entry) & 0x7f)) return SECTOR_BYTES;
  const ends = entries.map((entry) => table.getUint32(entry + 8, true) + table.getUint32(entry + 12, true));
  return Math.max(1, ...ends) * SECTOR_BYTES;
}

/** @param {WindowReader} reader @returns {AsyncGenerator<Piece>} */
async function* windows(reader) {
  const { size } = reader.file;
  for (let offset = 0; offset < size; offset += WINDOW_BYTES) {
    yield { offset, data: await reader.bytes(offset, Math.min(WINDOW_BYTES, size - offset)) };
  }
}
