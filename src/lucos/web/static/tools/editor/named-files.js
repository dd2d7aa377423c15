// The files that a VE file names, such as ssh keys and user data. A host opens none, so they are sent along.

import { Field, html, useState } from "../../kit.js";

/** @param {{files: Record<string, string>, onFiles: (files: Record<string, string>) => void}} props */
export function NamedFiles({ files, onFiles }) {
  const [added, setAdded] = useState("");
  function add() {
    onFiles({ ...files, [added]: "" });
    setAdded("");
  }
  return html`${Object.entries(files).map(
      ([name, text]) =>
        html`<${Field}
          key=${name}
          type="textarea"
          rows="4"
          label=${name}
          value=${text}
          onValue=${(typed) => onFiles({ ...files, [name]: typed })}
        />`,
    )}
    <${Field}
      label="Another named file"
      hint="Its name as it stands in ssh_keys or user_data"
      value=${added}
      onValue=${setAdded}
    />
    <div class="row">
      <button class="small" disabled=${!added || Object.hasOwn(files, added)} onClick=${add}>Add file</button>
    </div>`;
}
