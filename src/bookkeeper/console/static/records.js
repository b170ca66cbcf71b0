// The records of streams and topics: one record, a page of them, and the form that chooses the page.

import { address, card, counted, date, empty, go, h, link, muted, number, payload, route } from "./dom.js";
import { field, named, table } from "./lists.js";

const LOCAL_TIME = /^(\d{4})-(\d\d)-(\d\d)/;

// A link to other records of the current topic or stream. It keeps the search and the partition.
function to(label, view, position) {
  const { namespace, name, partition, q } = route().parameters;
  return link(label, view, { namespace, name, partition, q, ...position });
}

function content({ key, headers, more_headers, value, error, is_cut }, view, position) {
  const fields = [
    key && [muted("Key"), payload(key)],
    ...headers.map(([name, content]) => [muted("Header"), [payload(name), ": ", payload(content) ?? muted("(null)")]]),
    more_headers > 0 && [muted("Header"), muted(`and ${number(more_headers)} more`)],
  ].filter(Boolean);
  return [
    fields.length > 0 && h("div.fields", fields.map(([label, content]) => [label, h("div", content)])),
    error && h("p.error", error),
    h(route().parameters.whole ? "div.value.whole" : "div.value", payload(value) ?? muted("(tombstone)")),
    is_cut && to("Show the whole record →", view, { ...position, q: null, whole: true }),
  ];
}

export const record = (r) => h("article.record",
  h("div.row",
    !r.sequence.startsWith("-") && h("b", `#${r.sequence}`),
    h("span", muted("position "), h("span.mono", r.position)),
    muted(r.time_ms == null ? `transaction id ${r.txid}` : date(r.time_ms))),
  content(r, "records", { from: r.position }));

// Times are shown in the browser's zone, so typed times are in that zone too. `Date` would turn 31 February into a day
// of March, so such a text goes to the server as it is, which refuses it.
function start(text) {
  const [, year, month, day] = LOCAL_TIME.exec(text) ?? [];
  const isDay = new Date(Date.UTC(year, month - 1, day)).getUTCDate() === Number(day);
  const time = new Date(text.length === 10 ? `${text}T00:00` : text.replace(" ", "T"));
  return isDay && !isNaN(time) ? `time:${time.toISOString()}` : text;
}

function recordForm(view, title, fields) {
  const { namespace, name, q = "" } = route().parameters;
  const form = h("form.row", h("h1", title), fields, field("q", q, "Text in a key, header or value"), h("button", "Show"));
  form.onsubmit = (event) => {
    event.preventDefault();
    const { partition = "", from, q } = Object.fromEntries(new FormData(form));
    go(address(view, { namespace, name, partition: partition.trim(), from: start(from.trim()), q }));
  };
  return form;
}

export const recordSearch = (data, { name, from = "" }) =>
  recordForm("records", named("stream", name, name), field("from", from, "From: position, 2026-01-31 12:00, 1h ago"));

export const topicSearch = (data, { name, partition = "", from = "" }) => recordForm("topic", named("topic", name, name),
  [field("partition", partition, "Partition"), field("from", from, "From: offset, 2026-01-31 12:00, 1h ago")]);

const title = (found, query) => (query ? `${number(found.length)} found` : "Records");
const nothing = (query) => (query ? "No match in this range." : "No records here.");

export function records(data, { q, whole }) {
  if (whole) return card("Record", "", data.records.map(record));
  const pager = () => h("div.row.spread",
    h("div.row.pages",
      to(q ? "⇤ Search from the first" : "⇤ First", "records", { from: "earliest" }),
      data.older && to("← Older", "records", { from: data.older }),
      data.before && to("← Search older", "records", { before: data.before })),
    h("div.row.pages",
      data.newer && to(q ? "Search newer →" : "Newer →", "records", { from: data.newer }),
      to(q ? "Search from the latest ⇥" : "Latest ⇥", "records")));
  const [order, side, edge] = data.is_backward ? ["Newest first", "before", "start"] : ["Oldest first", "after", "end"];
  const rest = data.remaining ? `${counted(data.remaining, "record")} ${side} these` : `${edge} of the stream`;
  const note = [order, q && `${counted(data.scanned, "record")} searched`, rest].filter(Boolean).join("; ");
  return [
    pager(),
    card(title(data.records, q), note, data.records.length ? data.records.map(record) : empty(nothing(q))),
    data.records.length > 3 && pager(),
  ];
}

function pageNote(page, { from, q }) {
  const undecoded = page.undecoded ? `, ${number(page.undecoded)} of them not decoded` : "";
  const rest = from ? (page.newer ? "more follow" : "end of the topic") : (page.older ? "more precede" : "start of the topic");
  return [from ? "Oldest first" : "Newest first", q && `${counted(page.scanned, "record")} searched${undecoded}`, rest]
    .filter(Boolean).join("; ");
}

export function topicRecords({ value: page, error }, parameters) {
  const { q, whole } = parameters;
  const details = (r) => content(r, "topic", { partition: String(r.partition), from: r.offset });
  if (whole && page) {
    const [r] = page.records;
    return card("Record", `Partition ${r.partition}, offset ${r.offset}, ${date(r.time_ms)}`, h("article.record", details(r)));
  }
  const pager = h("div.row.pages",
    to(q ? "⇤ Search from the first" : "⇤ First", "topic", { from: "earliest" }),
    page?.older && to(q ? "← Search older" : "← Older", "topic", { before: page.older }),
    page?.newer && to(q ? "Search newer →" : "Newer →", "topic", { from: page.newer }),
    to(q ? "Search from the latest ⇥" : "Latest ⇥", "topic"));
  if (error) return card("Records", "", pager, h("p.error", error));
  const summary = (r) => h("summary", r.error && h("span.error", "not decoded: "), payload(r.summary) ?? muted("(tombstone)"));
  return card(title(page.records, q), pageNote(page, parameters), pager,
    h("div.compact", table(page.records, [
      ["Time", (r) => date(r.time_ms)],
      ["Partition", (r) => r.partition, "number"],
      ["Offset", (r) => r.offset, "number"],
      ["Key", (r) => payload(r.key), "key"],
      ["Value", (r) => h("details", summary(r), details(r)), "rest"],
    ], nothing(q))));
}
