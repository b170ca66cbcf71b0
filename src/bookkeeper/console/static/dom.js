// Elements and formats. Strings become text nodes only; the content security policy forbids parsing them as HTML.

export const NONE = "–";

// Control characters and direction overrides could hide or reorder text.
const INVISIBLE = /[\0-\x08\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069]/g;
const visible = (text) => text.replace(INVISIBLE, (c) => `\\u${c.charCodeAt(0).toString(16).padStart(4, "0")}`);

export function fill(element, ...children) {
  const present = children.flat(Infinity).filter((child) => child != null && child !== false);
  element.replaceChildren(...present.map((child) => (child instanceof Node ? child : visible(String(child)))));
  return element;
}

export function attributes(element, values) {
  for (const [name, value] of Object.entries(values)) element.setAttribute(name, value);
  return element;
}

// h("div.card.wide", child, ...)
export function h(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = document.createElement(tag);
  element.className = classes.join(" ");
  return fill(element, children);
}

export function address(view, parameters = {}) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)).toString();
  return `#${view}${query && "?"}${query}`;
}

export function route() {
  const [name, query] = location.hash.slice(1).split(/\?(.*)/s);
  return { name: name || "cluster", parameters: Object.fromEntries(new URLSearchParams(query)) };
}

// The current address with some parameters changed.
export const here = (changes) => address(route().name, { ...route().parameters, ...changes });

// Open an address. If it is the current one, read its view again.
export function go(target) {
  if (target === location.hash) dispatchEvent(new HashChangeEvent("hashchange"));
  else location.hash = target;
}

const TONES = {
  good: ["healthy", "ok", "writable", "enabled"],
  warning: ["warning", "read-only", "under-replicated", "last-copy", "disabled", "refilling", "outdated"],
  danger: ["danger", "down", "unresponsive", "disk hangs", "unreadable", "unrecoverable", "corrupt-metadata", "full", "offline", "refused"],
  accent: ["open", "in_recovery", "auditor", "writing"],
};
const toneOf = (state) => Object.keys(TONES).find((tone) => TONES[tone].includes(state)) ?? "";

export const badge = (state, label = state.replace("_", " ")) => h(`span.badge.${toneOf(state)}`, label);
export const link = (label, view, parameters) => attributes(h("a", label), { href: address(view, parameters) });
export const muted = (...children) => h("span.muted", children);
export const empty = (...children) => h("p.empty", children);
export const claim = (text) => h("span.claim", text); // of health, which is hidden once the view is old
export const sentence = (text) => text.charAt(0).toUpperCase() + text.slice(1);
export const withCommands = (text) => text.split("`").map((piece, index) => (index % 2 ? h("code", piece) : piece));
export const part = (result, render) => ("error" in result ? h("span.error", result.error) : render(result.value));

// A card's title identifies it from one refresh to the next.
export const card = (title, note, ...children) =>
  attributes(h("section.card", h("div.row.spread", h("h2", title), h("small.muted", note)), children), { "data-key": title });
export const tile = (label, value, note, tone = "") =>
  attributes(h("div.card", muted(label), h(`strong.${tone}`, value), h("small.muted", note)), { "data-key": `tile ${label}` });

export function meter(fraction, tone) {
  const bar = h(`div.${tone}`);
  bar.style.width = `${100 * fraction}%`;
  return h("div.meter", bar);
}

const optional = (format) => (value) => (value == null ? NONE : format(value));
const digits = (value) => Number(value.toPrecision(3));

export const number = optional((value) => value.toLocaleString("en-US"));
export const counted = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
export const compact = optional(new Intl.NumberFormat("en-US", { notation: "compact", maximumSignificantDigits: 3 }).format);
export const latency = optional((ms) => (ms >= 1000 ? `${digits(ms / 1000)} s` : `${digits(ms)} ms`));
export const date = optional((ms) => new Date(ms).toLocaleString("sv-SE")); // ISO order, local time
export const clock = (ms) => new Date(ms).toLocaleTimeString("en-GB");
export const bytes = optional((value) => {
  const power = Math.min(5, Math.max(0, Math.floor(Math.log10(value) / 3)));
  return `${digits(value / 1000 ** power)} ${["B", "kB", "MB", "GB", "TB", "PB"][power]}`;
});
export const duration = optional((seconds) => {
  const [size, unit] = [[86400, "days"], [3600, "h"], [60, "min"]].find(([size]) => seconds >= 2 * size) ?? [1, "s"];
  return `${Math.round(seconds / size)} ${unit}`;
});
export const ago = optional((ms) => `${duration(Math.max(Date.now() - ms, 0) / 1000)} ago`);

// A preview of users' bytes.
export function payload(preview) {
  if (!preview) return null;
  const integer = preview.integer && `${preview.integer} as an integer`;
  const notes = [preview.hex && "hex", integer, (preview.cut || !preview.size) && bytes(preview.size)].filter(Boolean);
  return [h("span.mono.payload", preview.text), preview.cut && "…", notes.length > 0 && muted(` (${notes.join(", ")})`)];
}
