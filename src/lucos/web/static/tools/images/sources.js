// The catalogue of images that hosts download by name.

import { Action, html, luc, may, perform, post, useQuery } from "../../kit.js";
import { Listing, rowActions } from "../listing.js";

/** @param {string} [site] */
export const useSources = (site) => useQuery("sources", {}, { everyMs: 60_000, site });

/** @param {{name: string}} image */
export const isSource = ({ name }) => name.includes(":");

/** @param {Luc.SourceRow} source @param {Luc.ImageRow[]} images */
const isStored = (source, images) => images.some((image) => image.name === source.image);

/** The sources without a stored image, in the form of images. @param {Luc.SourceRow[]} sources @param {Luc.ImageRow[]} images */
export const downloadable = (sources, images) =>
  sources
    .filter((source) => !isStored(source, images))
    .map(({ name }) => /** @type {Luc.ImageRow} */ ({ name, about: {}, size_bytes: 0 }));

/** @param {string} name @param {() => boolean} isShown @param {string} [site] */
export const fetchSource = (name, isShown, site) =>
  perform(
    `Download ${name}`,
    luc("image", "fetch", name),
    (options) => post("fetchimage", { name }, { ...options, site }),
    isShown,
  );

/** @param {{images: Luc.ImageRow[]}} props */
export function Catalogue({ images }) {
  /** @type {Tools.Column<Luc.SourceRow>[]} */
  const columns = [
    { title: "Source", cell: (source) => html`<strong>${source.name}</strong>` },
    {
      title: "Server",
      cell: (source) => html`<span title=${source.url}>${source.url.split("/")[2]}</span>`,
      wide: true,
    },
    { title: "Stored as", cell: (source) => (isStored(source, images) ? source.image : "") },
    {
      title: "",
      cell: (source) => {
        const stored = isStored(source, images);
        return rowActions(
          may(stored ? "govern" : "operate") && download(source, stored),
          may("govern") && removal(source),
        );
      },
    },
  ];
  return html`<${Listing}
    title="Catalogue"
    actions=${may("govern") && html`<${Action} small ...${ADDITION} />`}
    query=${useSources()}
    columns=${columns}
    empty="The catalogue is empty."
    command=${luc("image", "source", "ls")}
  />`;
}

/** @param {Luc.SourceRow} source @param {boolean} update @returns {Tools.Action} */
const download = ({ name, image }, update) => ({
  label: update ? "Update" : "Download",
  title: `${update ? "Update" : "Download"} ${name}`,
  text: `The host verifies the publisher's latest build, and stores it as ${image}. Existing disks do not change.`,
  command: () => luc("image", "fetch", name, update && "--update"),
  run: (_, options) => post("fetchimage", { name, update }, options),
});

/** @param {Luc.SourceRow} source @returns {Tools.Action} */
const removal = ({ name }) => ({
  label: "Remove",
  title: `Remove source ${name}`,
  text: "A downloaded image stays.",
  command: () => luc("image", "source", "rm", name),
  run: (_, options) => post("removesource", { name }, options),
});

/** @type {Tools.Action} */
const ADDITION = {
  label: "Add source",
  title: "Add a source",
  text: "All users can start VMs from a source.",
  fields: [
    { name: "name", label: "Name and release", value: "", hint: "Such as fedora:44" },
    { name: "url", label: "URL of the image", value: "" },
    {
      name: "checksums",
      label: "Checksum list",
      value: "SHA256SUMS",
      hint: "A file beside the image, an https URL, or the checksum",
    },
  ],
  command: ({ name, url, checksums }) =>
    luc("image", "source", "add", name || "NAME", url || "URL", "--checksums", checksums),
  run: ({ name, url, checksums }, options) => post("addsource", { name, url, checksums }, options),
};
