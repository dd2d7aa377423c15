// Reads parts of a file that the user has chosen. It holds one window of the file at a time.

/** @typedef {{offset: number, data: Uint8Array<ArrayBuffer>}} Piece */
/**
 * @typedef {object} Disk
 * @property {"raw" | "qcow2" | "ISO"} format
 * @property {number} size_bytes as a guest sees it
 * @property {() => AsyncGenerator<Piece>} pieces in order; what they leave out is zeros
 * @property {string} [doubt] why the user must confirm it
 */

export const SECTOR_BYTES = 512;
export const WINDOW_BYTES = 512 * 1024;

export class UnreadableFile extends Error {
  /** @param {File} file @param {string} why @param {string} hint */
  constructor(file, why, hint) {
    super(`${file.name}: ${why}`);
    this.hint = hint;
  }
}

export class WindowReader {
  #start = 0;
  #window = new Uint8Array();

  /** @param {File} file */
  constructor(file) {
    this.file = file;
  }

  /** Reads the whole range, or throws. @param {number} offset @param {number} size_bytes */
  async bytes(offset, size_bytes) {
    const end = offset + size_bytes;
    if (end > this.file.size) throw this.damaged(`it has ${this.file.size} bytes, and needs at least ${end}`);
    if (offset < this.#start || end > this.#start + this.#window.length) {
      const part = this.file.slice(offset, Math.max(end, offset + WINDOW_BYTES));
      const buffer = await part.arrayBuffer().catch(() => null);
      if (buffer?.byteLength !== part.size) {
        throw new UnreadableFile(this.file, "it has changed, or cannot be read", "choose it again");
      }
      [this.#start, this.#window] = [offset, new Uint8Array(buffer)];
    }
    return this.#window.subarray(offset - this.#start, end - this.#start);
  }

  /** @param {number} offset @param {number} size_bytes */
  async numbers(offset, size_bytes) {
    const { buffer, byteOffset } = await this.bytes(offset, size_bytes);
    return new DataView(buffer, byteOffset, size_bytes);
  }

  /** @param {number} offset from the end if it is negative @param {string} magic a byte a character */
  async has(offset, magic) {
    const start = offset < 0 ? this.file.size + offset : offset;
    if (start < 0 || start + magic.length > this.file.size) return false;
    return String.fromCharCode(...(await this.bytes(start, magic.length))) === magic;
  }

  /** @param {string} why */
  damaged(why) {
    const hint = "compare its size or checksum with its source's";
    return new UnreadableFile(this.file, `damaged or truncated: ${why}`, hint);
  }
}
