// The images from which VMs boot.

import {
  Card,
  Page,
  Tags,
  bytes,
  dateTime,
  href,
  html,
  identity,
  luc,
  may,
  post,
  useEffect,
  useQuery,
} from "../../kit.js";
import { option, words } from "../forms.js";
import { Listing, rowActions } from "../listing.js";
import { Catalogue } from "./sources.js";
import { UploadForm } from "./upload.js";

const RETRY_MS = 3000;
const SHARED = "shared";

/** Each listing starts a process on the host, so it is polled seldom. @param {string} [site] */
export function useImages(site) {
  const images = useQuery("images", {}, { everyMs: 60_000, site });
  useEffect(() => {
    const retry =
      images.error && images.error.status !== 403 ? setTimeout(images.reload, RETRY_MS) : undefined;
    return () => clearTimeout(retry);
  }, [images.error]);
  return images;
}

/** @type {Tools.Column<Luc.ImageRow>[]} */
const COLUMNS = [
  {
    title: "Image",
    cell: (image) => html`<strong>${image.name}</strong> <${Tags} tags=${image.image_tags} />`,
  },
  { title: "Kind", cell: kindOf, wide: true },
  { title: "Size", cell: (image) => bytes(image.size_bytes), numeric: true },
  { title: "Version", cell: (image) => image.version, numeric: true, wide: true },
  { title: "Owner", cell: (image) => image.owner, wide: true },
  { title: "Changed", cell: (image) => dateTime(image.time_s), wide: true },
];

export default function Images() {
  const images = useImages();
  const columns = may("operate") ? [...COLUMNS, { title: "", cell: actionsOf }] : COLUMNS;
  return html`<${Page} title="Images" subtitle="The disks and CDs from which VMs are created">
    ${may("operate") && html`<${Card} title="Upload"><${UploadForm} /><//>`}
    <${Listing}
      label="Images"
      query=${images}
      rows=${images.data?.images}
      columns=${columns}
      empty="There is no image yet."
      command=${luc("image", "ls")}
    />
    <${Catalogue} images=${images.data?.images ?? []} />
  <//>`;
}

/** @param {Luc.ImageRow} image */
function kindOf({ about }) {
  const uefi = (about.firmware ?? "bios") !== "bios";
  return [about.cd ? "CD" : "disk", uefi && "UEFI", about.clock && "Windows"].filter(Boolean).join(", ");
}

/** @param {Luc.ImageRow} image */
function actionsOf(image) {
  const mine = may("govern") || image.owner === identity.value?.name;
  return html`<div class="row">
    <a class="button small" href=${href("new", "", { image: image.name })}>New VM</a>
    ${mine && rowActions(may("govern") && sharing(image), tagging(image), deletion(image))}
  </div>`;
}

/** @param {Luc.ImageRow} image @returns {Tools.Action} */
function sharing({ name, image_tags }) {
  const [label, change, text] = image_tags?.includes(SHARED)
    ? ["Unshare", "remove", "Other owners no longer see it."]
    : ["Share", "add", "All owners can then start VMs from it, and read all its versions."];
  return {
    label,
    title: `${label} image ${name}`,
    text,
    command: () => luc("image", "tag", name, `--${change}`, SHARED),
    run: (_, options) => post("tagimage", { image: name, [change]: [SHARED] }, options),
  };
}

/** @param {Luc.ImageRow} image @returns {Tools.Action} */
const tagging = ({ name }) => ({
  label: "Tag",
  title: `Tag image ${name}`,
  text: may("govern") ? "All owners can use an image with the tag shared." : "",
  fields: [
    { name: "add", label: "Tags to add", value: "" },
    { name: "remove", label: "Tags to remove", value: "" },
  ],
  command: ({ add, remove }) =>
    luc("image", "tag", name, ...option("--add", ...words(add)), ...option("--remove", ...words(remove))),
  run: ({ add, remove }, options) =>
    post("tagimage", { image: name, add: words(add), remove: words(remove) }, options),
});

/** @param {Luc.ImageRow} image @returns {Tools.Action} */
const deletion = ({ name }) => ({
  label: "Delete",
  title: `Delete image ${name}`,
  text: "All its versions are deleted. This cannot be undone.",
  danger: true,
  confirm: name,
  command: () => luc("image", "rm", name),
  run: (_, options) => post("deleteimage", { reference: name }, options),
});
