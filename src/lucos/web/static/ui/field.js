import { html, useId } from "../core/preact.js";

/**
 * Further properties go to the input.
 * @typedef {{label: string, hint?: unknown, value?: any, onValue?: (value: any) => void, type?: string,
 *   options?: (string | string[])[], [attribute: string]: unknown}} FieldProps
 */

/** @param {FieldProps} props */
export function Field({ label, hint, value, onValue, type = "text", options, ...attributes }) {
  const id = useId();
  const property = type === "checkbox" ? "checked" : "value";
  const shared = {
    id,
    [property]: value,
    onInput: (event) => onValue?.(event.currentTarget[property]),
    "aria-describedby": hint ? `${id}-hint` : undefined,
    autocomplete: "off",
    autocapitalize: "off",
    spellcheck: false,
    ...attributes,
  };
  let input = html`<input type=${type} ...${shared} />`;
  if (type === "textarea") input = html`<textarea ...${shared} />`;
  if (options) {
    const pairs = options.map((each) => (Array.isArray(each) ? each : [each, each]));
    input = html`<select ...${shared}>
      ${pairs.map(([each, text]) => html`<option value=${each}>${text}</option>`)}
    </select>`;
  }
  return html`<div class="field field-${type}">
    <label for=${id}>${label}</label>
    ${input} ${hint && html`<small id="${id}-hint">${hint}</small>`}
  </div>`;
}
