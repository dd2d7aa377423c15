// A new VM in one form, which ends at its console.

import {
  Card,
  Command,
  ErrorNote,
  Field,
  Loaded,
  Note,
  OwnerChoice,
  Page,
  bytes,
  get,
  homeSite,
  href,
  html,
  identity,
  luc,
  may,
  otherSite,
  perform,
  post,
  setQuery,
  siteHref,
  useEffect,
  useQuery,
  useRef,
  useState,
} from "../kit.js";
import { siteNames } from "../views/parts/other-sites.js";
import { loadDraft, saveDraft, useDraft } from "./drafts.js";
import { NEW_VE, planFile } from "./editor/planning.js";
import { PlanSteps } from "./editor/proposal.js";
import { useAttempt } from "./forms.js";
import { hostResourceFields } from "./host-resources.js";
import { useImages } from "./images/images.js";
import { downloadable, fetchSource, isSource, useSources } from "./images/sources.js";
import { UploadForm } from "./images/upload.js";
import { BLANK, commandOf, fileOf } from "./new-vm-file.js";

/** Cloud images come with hardly any free space. Disks are thin-provisioned on the host. */
const DISK_GIB = 20;
const WINDOWS_DISK_GIB = 64;
const NO_LOGIN = "It gets no ssh key and no password. If this is a cloud image, nobody can log in.";

/** @param {Tools.ViewProps} props */
export default function NewVm({ query }) {
  const site = siteNames().includes(query.site) ? query.site : otherSite || homeSite();
  const found = useImages(site);
  const sources = useSources(site);
  const atHome = useQuery("images", site === homeSite() ? null : {}, { everyMs: 0, site: "" });
  const stored = found.data?.images ?? [];
  const images = [
    ...stored,
    ...copyable(atHome.data?.images ?? [], stored),
    ...downloadable(sources.data ?? [], stored),
  ];
  const storedAs = Object.fromEntries((sources.data ?? []).map(({ name, image }) => [name, image]));
  const quotas = useQuery("quotas", may("govern") ? null : {}, { everyMs: 60_000 });
  const only = quotas.data?.length === 1 ? quotas.data[0] : undefined;
  const quota = only ?? quotas.data?.find(({ owner }) => owner === identity.value?.name);
  const uplink = quota?.uplink ?? true;
  return html`<${Page} title="New VM" subtitle="The cluster finds a host for it, and you land at its console">
    <div class="short-form stack">
      ${site && html`<${Field} label="Site" options=${siteNames()} value=${site} onValue=${(site) => setQuery({ site })} />`}
      <${OwnerChoice} label="Owner" unchosen="you, or else your only group" />
      ${quotas.data?.length === 0 && html`<${Note} tone="warn">You have no quota yet. Ask an admin for one.<//>`}
      <${Loaded} query=${[quotas, sources, atHome].find((each) => each.loading) ?? found}>
        ${() => images.length > 0 && html`<${Form} site=${site} images=${images} storedAs=${storedAs} wanted=${query.image} uplink=${uplink} />`}
      <//>
      ${found.data && !stored.length && site === (otherSite || homeSite()) && html`<${FirstImage} />`}
    </div>
  <//>`;
}

/** The disk images of this host's site that another site lacks. @param {Luc.ImageRow[]} images @param {Luc.ImageRow[]} stored */
const copyable = (images, stored) =>
  images
    .filter(({ name, about }) => !about.cd && !stored.some((each) => each.name === name))
    .map((image) => ({ ...image, name: `${homeSite()}/${image.name}` }));

function FirstImage() {
  return html`<${Card} title="Upload an image">
    <div class="stack">
      <p>
        You can also start from an image of your own, but you have none yet. Choose a disk image or an
        installer.
      </p>
      <${UploadForm} />
      ${
        may("govern")
          ? html`<p class="muted">For a first try, root on a host can build a tiny Linux:</p>
              <${Command} line=${luc("image", "build", "mini")} />`
          : html`<p class="muted">Or ask an admin to share an image.</p>`
      }
    </div>
  <//>`;
}

/** @param {Luc.ImageRow} image */
const mayBeCloudImage = ({ about }) => !about.cd && !about.clock && !about.memory_min_mib;

/** "" leaves the disk as large as the image. @param {Luc.ImageRow} image */
function usualDiskGib({ about, size_bytes }) {
  const size_gib = about.clock ? WINDOWS_DISK_GIB : DISK_GIB;
  const tiny = Boolean(about.memory_min_mib);
  return about.cd || (!tiny && size_bytes < size_gib * 2 ** 30) ? String(size_gib) : "";
}

/** @param {{site: string, images: Luc.ImageRow[], storedAs: Record<string, string>, wanted?: string, uplink: boolean}} props */
function Form({ site, images, storedAs, wanted, uplink }) {
  const { draft, change, discard } = useDraft("new-vm", BLANK);
  const [password, setPassword] = useState("");
  const [review, setReview] = useState(
    /** @type {{text: string, proposal: Luc.Proposal, warnings: string[]} | null} */ (null),
  );
  const { busy, error, attempt } = useAttempt();
  const buttons = useRef(/** @type {HTMLElement | null} */ (null));
  // After Enter in the first field, the answer may lie below the window.
  useEffect(() => {
    if (error || review) buttons.current?.scrollIntoView({ block: "nearest" });
  }, [error, review]);
  const chosen = wanted ?? draft.image;
  // A source, or an image of another site, leaves the list once it is stored.
  const names = [chosen, storedAs[chosen], chosen.split("/")[1], `${homeSite()}/${chosen}`];
  const image = images.find(({ name }) => names.includes(name)) ?? images[0];
  const disk_gib = draft.disk_gib || usualDiskGib(image);
  const vm = {
    ...draft,
    name: draft.name || "NAME",
    image: image.name,
    cpu: draft.cpu || image.about.cpu || "1",
    user: draft.user || image.about.user || "",
    disk_gib,
    cd: Boolean(image.about.cd),
    uplink,
    password,
  };

  const command = commandOf(vm, site === homeSite() && !otherSite ? "" : site);

  /** @param {keyof typeof BLANK} field */
  const bound = (field) => ({
    value: draft[field],
    onValue: (value) => change({ [field]: value }),
  });
  /** @param {string} name */
  function chooseImage(name) {
    change({ image: name });
    setQuery({ image: name });
  }

  async function create() {
    const [text, here] = [fileOf({ ...vm, image: storedAs[vm.image] ?? vm.image }), location.hash];
    const isShown = () => location.hash === here;
    if (isSource(image)) await fetchSource(image.name, isShown, site);
    const reviewed = review?.text === text;
    const planned = reviewed ? review : await planNew(vm.name, text, site);
    if (!reviewed && mayBeCloudImage(image) && !password && !vm.ssh_keys.trim())
      planned.warnings.push(NO_LOGIN);
    const { plan, added } = planned.proposal;
    if (!reviewed && (planned.warnings.length || plan.actions.length > 1)) return setReview(planned);
    setReview(null);
    await perform(
      `Create ${vm.name}`,
      command,
      (options) => post("apply", { file: { text }, plan }, { ...options, site, revision: NEW_VE }),
      isShown,
    );
    discard();
    if (isShown())
      location.assign(siteHref(site, href(vm.cd || image.about.clock ? "screen" : "console", added[0])));
  }
  async function openAsFile() {
    if (loadDraft("editor/", site) && !confirm("The editor has another draft. Replace it?")) return;
    saveDraft("editor/", { text: fileOf(vm) }, site);
    location.assign(siteHref(site, href("editor")));
  }

  const hostFields = hostResourceFields();
  const hostField = ({ name, ...field }) => html`<${Field} ...${field} ...${bound(name)} />`;
  const choices = images.map((each) => [
    each.name,
    `${each.name} (${isSource(each) ? "download" : each.about.cd ? "CD" : bytes(each.size_bytes)})`,
  ]);
  return html`<${Card}>
    <form class="stack" onSubmit=${attempt(create)} onInput=${() => setReview(null)}>
      <div class="field-row">
        <${Field}
          label="Name"
          required
          maxlength="63"
          autocapitalize="none"
          hint="Letters, digits, - and _"
          ...${bound("name")}
        />
        <${Field}
          label="Image"
          options=${choices}
          value=${image.name}
          onValue=${chooseImage}
          hint=${html`<a href=${href("images")}>Upload another</a>`}
        />
      </div>
      <div class="field-row">
        <${Field} label="CPUs" type="number" min="1" placeholder=${vm.cpu} ...${bound("cpu")} />
        <${Field}
          label="Memory in GiB"
          type="number"
          min="0.0625"
          step="any"
          placeholder="as suits the image"
          ...${bound("memory_gib")}
        />
        <${Field}
          label="Disk in GiB"
          type="number"
          min="1"
          placeholder=${usualDiskGib(image) || "as the image"}
          ...${bound("disk_gib")}
        />
      </div>
      <${Field} label="Storage pool" placeholder="default" ...${bound("pool")} />
      <details>
        <summary>Devices, cores and huge pages</summary>
        <div class="stack">
          <div class="field-row">
            ${hostFields.filter((field) => field.type !== "checkbox").map(hostField)}
          </div>
          ${hostFields.filter((field) => field.type === "checkbox").map(hostField)}
        </div>
      </details>
      ${
        vm.cd
          ? html`<${Note}
              >The VM boots from this CD, with an empty disk. Install it in the graphical console.<//
            >`
          : html`<${Field}
                label="Account"
                placeholder=${vm.user || "the image's default, such as debian or ubuntu"}
                ...${bound("user")}
              />
              <${Field}
                label="Public ssh keys"
                type="textarea"
                rows="2"
                placeholder="ssh-ed25519 AAAA…"
                hint="A cloud image reads keys and password only at its first start."
                ...${bound("ssh_keys")}
              />
              <${Field}
                label="First password"
                type="password"
                autocomplete="new-password"
                value=${password}
                onValue=${setPassword}
                hint="The VE file shows it, so the first login asks for a new one."
              />`
      }
      <${Field}
        type="checkbox"
        label="Restart it if it fails or its host is lost"
        hint="With enough hosts, its disk gets a replica."
        ...${bound("restart")}
      />
      ${!uplink && html`<${Note}>The VM will not reach the outside, as your quota has no uplink.<//>`}
      <details>
        <summary>Network and tags</summary>
        <div class="field-row">
          <${Field}
            label="Published ports"
            placeholder="none"
            hint="443, 80:8080 or 53/udp"
            ...${bound("publish")}
          />
          <${Field} label="LAN" placeholder="a network of its own" ...${bound("lan")} />
          <${Field} label="Tags" hint="prod, team=web" ...${bound("tags")} />
        </div>
      </details>
      <${Command} line=${command} />
      ${image.name.includes("/") && html`<${Note}>The image is copied to ${site} first. Keep this tab open meanwhile.<//>`}
      <${ErrorNote} error=${error} />
      ${review && html`<${PlanSteps} ...${review} />`}
      <div class="row" ref=${buttons}>
        <button class="primary" disabled=${busy}>
          ${busy ? "Creating…" : review ? "Create it anyway" : "Create VM"}
        </button>
        <button type="button" onClick=${attempt(openAsFile)}>Open as VE file</button>
      </div>
    </form>
  <//>`;
}

/** @param {string} name @param {string} text @param {string} site */
async function planNew(name, text, site) {
  // The plan for a VE that exists would fail with advice on how to change that one.
  const taken = await get("info", { name }, { site }).catch(() => null);
  if (taken?.kind === "ve") throw new Error(`${taken.name} exists already: choose another name`);
  const planned = await planFile({ text }, false, site).catch((error) => {
    if (error.cause === "FileNotSent")
      throw new Error(
        "a line of the ssh keys is not a public key: paste the text of a file such as id_ed25519.pub",
      );
    error.message = error.message.replace(/^\d+(:\d+)?: /, ""); // the user sees no lines
    throw error;
  });
  return { ...planned, text };
}
