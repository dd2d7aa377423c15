/** Browses a disk of a backup, and downloads files and folders. */

import {
  bytes,
  Command,
  dateTime,
  Empty,
  ErrorNote,
  Field,
  href,
  html,
  Loaded,
  luc,
  Note,
  number,
  Page,
  Table,
  useEffect,
  useMemo,
  useQuery,
  useState,
} from "../../kit.js";
import { Channel } from "../../tools/channel.js";
import { option, saveFile, useAttempt } from "../../tools/forms.js";

/** The browser holds a download until it is complete. */
const DOWNLOAD_BYTES_MAX = 2 ** 30;

/** @typedef {{name: string, kind: string, size_bytes: number, modified_s: number}} Entry */
/** @typedef {{backup: string, target: string, disk: string, volume: string}} Source */

/** @param {Tools.ViewProps} props */
export default function BackupFiles({ name, query: { ve = "", target = "" } }) {
  const backups = useQuery("backups", { ve, target }, { everyMs: 0 });
  const row = backups.data?.find((each) => each.id === name);
  return html`<${Page}
    title="Files of ${row?.name ?? "a backup"}"
    subtitle=${row && `As they were at ${dateTime(row.time_s)}`}
    crumb=${["Backups", href("backups", "", { target })]}
  >
    <${Loaded} query=${backups}
      >${() => (row ? html`<${DiskChoice} row=${row} target=${target} />` : html`<${Empty}>There is no backup ${name}.<//>`)}<//
    >
  <//>`;
}

/** @param {{row: Luc.BackupRow, target: string}} props */
function DiskChoice({ row, target }) {
  const disks = Object.keys(row.disks).filter((each) => !each.startsWith("image:"));
  const [disk, setDisk] = useState(disks[0]);
  const [volume, setVolume] = useState("");
  const [source, setSource] = useState(/** @type {Source | null} */ (null));
  return html`<div class="row filter-row">
      <${Field} label="Disk" options=${disks} value=${disk} onValue=${setDisk} />
      <${Field} label="Volume" placeholder="automatic" value=${volume} onValue=${setVolume} />
      <button class="primary" onClick=${() => setSource({ backup: row.id, target, disk, volume })}>
        Open
      </button>
    </div>
    ${source && html`<${Browser} key=${source} source=${source} />`}`;
}

/** @param {{source: Source}} props */
function Browser({ source }) {
  const channel = useMemo(() => new Channel("browsebackup", source, new AbortController().signal), []);
  const [folder, setFolder] = useState(
    /** @type {{path: string, entries: Entry[], total: number} | null} */ (null),
  );
  const [unmounted, setUnmounted] = useState([]);
  const [doing, setDoing] = useState("Opening the disk in a small VM…");
  const { busy, error, attempt } = useAttempt();

  /** @param {string} path ends with a slash */
  async function list(path) {
    setDoing(`Reading ${path}…`);
    channel.sendLine({ path });
    setFolder({ path, ...(await channel.answer()) });
  }
  useEffect(() => {
    attempt(async () => {
      setUnmounted(await channel.answer(setDoing));
      await list("/");
    })();
    return () => channel.close();
  }, []);

  const path = folder?.path ?? "/";
  /** @param {Entry} entry */
  async function download({ name, kind, size_bytes }) {
    const tooLarge = new Error(
      `${name} exceeds ${bytes(DOWNLOAD_BYTES_MAX)}: copy it with luc backup files --to`,
    );
    if (size_bytes > DOWNLOAD_BYTES_MAX) throw tooLarge;
    channel.sendLine({ path: path + name, download: true });
    const pieces = [];
    for (let text, done_bytes = 0; (text = await channel.answer());) {
      const piece = fromBase64(text);
      pieces.push(piece);
      setDoing(`${name}: ${bytes((done_bytes += piece.length))}`);
      if (done_bytes <= DOWNLOAD_BYTES_MAX) continue;
      channel.close();
      throw tooLarge;
    }
    saveFile(kind === "folder" ? `${name}.tar` : name, pieces);
  }

  const button = (label, work) =>
    html`<button class="small" disabled=${busy} onClick=${attempt(work)}>${label}</button>`;
  /** @type {Tools.Column<Entry>[]} */
  const columns = [
    {
      title: "Name",
      cell: ({ name, kind }) =>
        kind === "folder" ? button(`${name}/`, () => list(`${path}${name}/`)) : name,
    },
    {
      title: "Size",
      numeric: true,
      cell: (entry) => (entry.kind === "file" ? bytes(entry.size_bytes) : entry.kind),
    },
    { title: "Changed", wide: true, cell: (entry) => entry.modified_s > 0 && dateTime(entry.modified_s) },
    {
      title: "",
      cell: (entry) => ["file", "folder"].includes(entry.kind) && button("Download", () => download(entry)),
    },
  ];
  return html`<div class="row">
      ${path !== "/" && button("Up", () => list(path.replace(/[^/]+\/$/, "")))}
      ${folder && html`<strong>${source.disk}: ${path}</strong>`}
      ${busy && html`<span class="state busy" role="status">${doing}</span>`}
    </div>
    <${ErrorNote} error=${error} />
    ${folder && !channel.open && html`<${Note} tone="warn">The disk is closed. Open it again.<//>`}
    ${unmounted.length > 0 && html`<p class="muted">Other volumes: ${unmounted.join(", ")}</p>`}
    ${folder && folder.total > folder.entries.length && html`<${Note} tone="warn">Only the command below lists all ${number(folder.total)} entries.<//>`}
    ${folder && html`<${Table} label="Files" rows=${folder.entries} columns=${columns} empty="An empty folder." />`}
    <${Command}
      line=${luc("backup", "files", source.disk, path, "--backup", source.backup, ...option("--target", source.target), ...option("--volume", source.volume))}
    />`;
}

/** @param {string} text */
function fromBase64(text) {
  const binary = atob(text);
  const data = new Uint8Array(binary.length);
  for (let at = 0; at < data.length; at++) data[at] = binary.charCodeAt(at);
  return data;
}
