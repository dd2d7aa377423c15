// A text area with line numbers, which marks the place of an error.

import { html, useLayoutEffect, useMemo, useRef } from "../../kit.js";

/**
 * @param {object} props
 * @param {string} props.label
 * @param {string} props.text
 * @param {(text: string) => void} props.onText
 * @param {{line: number, column: number} | null} props.fault both count from 1
 * @param {string} props.describedBy the id of the error's text
 */
export function CodeArea({ label, text, onText, fault, describedBy }) {
  const area = useRef(/** @type {HTMLTextAreaElement | null} */ (null));
  const mark = useRef(/** @type {HTMLElement | null} */ (null));
  const lines = text.split(/\r?\n/);
  // A text area turns every line end into LF.
  const lineEnd = text.includes("\r\n") ? "\r\n" : "\n";
  const numbers = useMemo(() => lines.map((_, index) => index + 1).join("\n"), [lines.length]);

  useLayoutEffect(() => {
    if (!fault) return;
    const at = lines.slice(0, fault.line - 1).reduce((sum, line) => sum + line.length + 1, fault.column - 1);
    area.current?.focus({ preventScroll: true });
    area.current?.setSelectionRange(at, at);
    mark.current?.scrollIntoView({ block: "nearest" });
  }, [fault?.line, fault?.column]);

  return html`<div class="code-area">
    <div class="code-numbers" aria-hidden="true">${numbers}</div>
    <textarea
      ref=${area}
      aria-label=${label}
      aria-invalid=${Boolean(fault)}
      aria-describedby=${describedBy}
      style=${`--lines: ${lines.length + 1}`}
      wrap="off"
      spellcheck=${false}
      autocapitalize="none"
      autocomplete="off"
      value=${lines.join("\n")}
      onInput=${() => onText(area.current?.value.replaceAll("\n", lineEnd) ?? "")}
    />
    ${fault && html`<div class="code-fault" ref=${mark} style=${`--line-number: ${fault.line}`} />`}
  </div>`;
}
