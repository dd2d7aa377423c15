// The form that uploads a disk image or an ISO file.

import { Command, ErrorNote, Field, Note, bytes, html, luc, useState, useStore } from "../../kit.js";
import { useAttempt } from "../forms.js";
import { openDisk } from "./disk-file.js";
import { upload, uploadDisk } from "./transfer.js";

export function UploadForm() {
  const latest = useStore(upload);
  const [file, setFile] = useState(/** @type {File | null} */ (null));
  const [disk, setDisk] = useState(/** @type {import("./file-reader.js").Disk | null} */ (null));
  const [name, setName] = useState("");
  const [accepted, setAccepted] = useState(false);
  const { error, attempt } = useAttempt();

  /** @param {File | null} chosen */
  async function choose(chosen) {
    setFile(chosen);
    setDisk(null);
    setAccepted(false);
    if (!chosen) return;
    upload.set(null);
    setName(nameOf(chosen));
    setDisk(await openDisk(chosen));
  }
  /** @param {Event & {target: HTMLInputElement}} event */
  const onChoice = ({ target }) => attempt(() => choose(target.files?.[0] ?? null))();
  /** @param {Event & {target: HTMLFormElement}} event */
  async function submit(event) {
    event.preventDefault();
    if (!file || !disk || upload.value?.state === "running" || !(await uploadDisk(name, file, disk))) return;
    event.target.reset();
    choose(null);
  }

  return html`<div class="stack">
    <form class="stack upload" hidden=${latest?.state === "running"} onSubmit=${submit}>
      <label class="file-choice">
        <strong>Disk image or ISO file</strong>
        <span class="muted">A cloud image (qcow2), a raw disk, or an installer's ISO file</span>
        <input type="file" onChange=${onChoice} />
      </label>
      <${ErrorNote} error=${error} />
      ${disk && html`<${Field} label="Image name" required value=${name} onValue=${setName} hint=${`${disk.format}, ${bytes(disk.size_bytes)} for a guest`} />`}
      ${
        disk?.doubt &&
        html`<${Note} tone="warn">${disk.doubt}<//>
          <${Field}
            type="checkbox"
            label="Accept it anyway"
            required
            value=${accepted}
            onValue=${setAccepted}
          />`
      }
      ${file && html`<${Command} line=${luc("image", "import", `./${file.name}`, "--name", name || "NAME")} />`}
      ${disk && html`<div class="row"><button class="primary">Upload</button></div>`}
    </form>
    ${latest && html`<${Progress} ...${latest} />`}
  </div>`;
}

/** @param {import("./transfer.js").Upload} props */
function Progress({ image, state, done_bytes, size_bytes, cancel, error, waiting }) {
  if (state === "failed") return html`<${ErrorNote} error=${error} />`;
  if (state === "done") return html`<${Note} tone="ok">${image} is uploaded.<//>`;
  if (state === "cancelled") return html`<${Note}>The upload of ${image} is cancelled.<//>`;
  const sent = done_bytes === size_bytes;
  return html`<label class="upload-progress">
      <strong>${sent ? "Storing" : "Uploading"} ${image}</strong>
      <progress max=${size_bytes} value=${done_bytes} />
      <span class="muted">${bytes(done_bytes)} of ${bytes(size_bytes)}. Keep this tab open.</span>
      ${waiting && html`<span role="status">${waiting}</span>`}
    </label>
    <div class="row"><button disabled=${sent} onClick=${cancel}>Cancel upload</button></div>`;
}

/** @param {File} file */
function nameOf(file) {
  const stem = file.name.replace(/\.\w+(\.(xz|gz|zst|bz2|zip))?$/i, "");
  return stem.replace(/[^\w-]+/g, "-").replace(/^[_-]+|-+$/g, "");
}
