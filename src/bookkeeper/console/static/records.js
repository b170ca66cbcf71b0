// The records of streams and topics: one record, a page of them, and the form that chooses the page.

import { address, attributes, card, counted, date, empty, h, link, muted, number, payload, table } from "./dom.js";

const LOCAL_TIME = /^\d{4}-\d\d-\d\d/;

function content({ key, headers, more_headers, value, error }) {
  const fields = [
    key && [muted("Key"), payload(key)],
    ...headers.map(([name, content]) => [muted("Header"), [payload(name), ": ", payload(content) ?? muted("(null)")]]),
    more_headers > 0 && [muted("Header"), muted(`and ${number(more_headers)} more`)],
  ].filter(Boolean);
  return [
    fields.length > 0 && h("div.fields", fields.map(([label, content]) => [label, h("div", content)])),
    error && h("p.error", error),
    h("div.value", payload(value) ?? muted("(tombstone)")),
  ];
}

export const record = (r) => h("article.record",
  h("div.row",
    !r.sequence.startsWith("-") && h("b", `#${r.sequence}`),
    h("span", muted("position "), h("span.mono", r.position)),
    muted(r.time_ms == null ? `transaction id ${r.txid}` : date(r.time_ms))),
  content(r));

// Times are shown in the browser's zone, so typed times are in that zone too.
function start(text) {
  const time = new Date(text.length === 10 ? `${text}T00:00` : text.replace(" ", "T"));
  return LOCAL_TIME.test(text) && !isNaN(time) ? `time:${time.toISOString()}` : text;
}

const field = (key, value, placeholder) =>
  attributes(h("input"), { name: key, type: "search", value, placeholder, "aria-label": placeholder });

export function recordSearch(data, { namespace, name, from = "", q = "" }) {
  const fromInput = field("from", from, "From: position, 2026-01-31 12:00, 1h ago");
  const queryInput = field("q", q, "Text in a key, header or value");
  const form = h("form.row", h("h1", link(name, "stream", { namespace, name })), fromInput, queryInput, h("button", "Show"));
  form.onsubmit = (event) => {
    event.preventDefault();
    location.hash = address("records", { namespace, name, from: start(fromInput.value.trim()), q: queryInput.value });
  };
  return form;
}

export function records(data, parameters) {
  const to = (label, from) => link(label, "records", { ...parameters, from });
  const pager = () => h("div.row.spread",
    h("div.row.pages", to("⇤ First", "earliest"), data.older && to("← Older", data.older)),
    h("div.row.pages", data.newer && to(parameters.q ? "Search further →" : "Newer →", data.newer), !parameters.q && to("Latest ⇥", null)));
  const rest = data.remaining ? `${counted(data.remaining, "record")} after these` : "end of the stream";
  const note = parameters.q ? `${counted(data.scanned, "record")} searched; ${rest}` : `Oldest first; ${rest}`;
  return [
    pager(),
    card(parameters.q ? `${number(data.records.length)} found` : "Records", note,
      data.records.length ? data.records.map(record) : empty(parameters.q ? "No match in this range." : "No records here.")),
    data.records.length > 3 && pager(),
  ];
}

export function topicSearch(data, { namespace, name, partition = "", from = "", q = "" }) {
  const partitionInput = field("partition", partition, "Partition");
  const fromInput = field("from", from, "From: offset, 2026-01-31 12:00, 1h ago");
  const queryInput = field("q", q, "Text in a key, header or value");
  const form = h("form.row", h("h1", name), partitionInput, fromInput, queryInput, h("button", "Show"));
  form.onsubmit = (event) => {
    event.preventDefault();
    const chosen = { partition: partitionInput.value.trim(), from: start(fromInput.value.trim()), q: queryInput.value };
    location.hash = address("topic", { namespace, name, ...chosen });
  };
  return form;
}

function pageNote(page, query) {
  if (page.scanned == null) return page.depth ? `Newest first; at most ${page.depth} of each partition` : "Newest first";
  const undecoded = page.undecoded ? `, ${number(page.undecoded)} of them not decoded` : "";
  const rest = page.remaining ? `${counted(page.remaining, "offset")} after these` : "end of the topic";
  return `${query ? `${counted(page.scanned, "record")} searched${undecoded}` : "Oldest first"}; ${rest}`;
}

export function topicRecords({ value: page, error }, parameters) {
  const to = (label, from) => link(label, "topic", { ...parameters, from });
  const pager = h("div.row.pages",
    to("⇤ First", "earliest"),
    page?.newer && to(parameters.q ? "Search further →" : "Newer →", page.newer),
    !parameters.q && to("Latest ⇥", null));
  if (error) return card("Records", pager, h("p.error", error));
  const summary = (r) => h("summary", r.error && h("span.error", "not decoded: "), payload(r.summary) ?? muted("(tombstone)"));
  return card(parameters.q ? `${number(page.records.length)} found` : "Records", pageNote(page, parameters.q), pager,
    h("div.compact", table(page.records, [
      ["Time", (r) => date(r.time_ms)],
      ["Partition", (r) => r.partition, "number"],
      ["Offset", (r) => r.offset, "number"],
      ["Key", (r) => payload(r.key), "key"],
      ["Value", (r) => h("details", summary(r), content(r)), "rest"],
    ], parameters.q ? "No match in this range." : "No records here.")));
}
