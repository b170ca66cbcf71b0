// The Ledgers view, and the page of one ledger.

import { badge, bytes, card, counted, date, duration, h, link, number, payload, tile, withCommands } from "./dom.js";
import { list, searchForm, table } from "./lists.js";

export const PROBLEMS = ["unreadable", "unrecoverable", "last-copy", "under-replicated", "corrupt-metadata"];

export function scanNote(status) {
  if (status.scan_age == null) return `Scanning: ${counted(status.scanned, "ledger")} so far`;
  const changed = status.scan_outdated ? "; bookies have changed since" : "";
  return `${counted(status.scanned, "ledger")} scanned ${duration(status.scan_age)} ago${changed}`;
}

const streamLink = (stream) => stream && link(stream.name, "stream", stream);

export const ledgerSearch = (data, parameters) => searchForm("ledgers", parameters, "Id, stream, topic or metadata value", {
  health: [["", "Any health"], ["problem", "At risk"], ...PROBLEMS.map((name) => [name])],
  state: [["", "Any state"], ["open"], ["in_recovery", "in recovery"], ["closed"]],
  bookie: [["", "Any bookie"], ...(data.bookies ?? []).map((id) => [id])],
});

export const ledgers = (data) => [
  data.partial && h("p.error", "There are too many distinct metadata values to index, so matches may be missing."),
  card("Ledgers", scanNote(data.status), list("", data.ledgers, [
    ["Ledger", (l) => link(h("b", l.id), "ledger", { id: l.id }), "", "-id"],
    ["Health", (l) => badge(l.health)],
    ["Stream", (l) => streamLink(l.stream), "payload"],
    ["State", (l) => l.state && badge(l.state)],
    ["Ensemble / write / ack", (l) => l.quorums?.join(" / ")],
    ["Entries", (l) => number(l.entries), "number", "entries"],
    ["Size", (l) => bytes(l.length), "number", "length"],
    ["Fragments", (l) => number(l.fragment_count), "number", "fragment_count"],
    ["Created", (l) => date(l.created_ms), "number", "created_ms"],
  ], "No ledger matches.")),
];

export function ledger(data) {
  const [ensemble, write] = data.quorums;
  const stored = ensemble > write ? "striped" : "stored";
  const columns = data.fragments.map(({ first, last, holders, replicas }) => [
    replicas == null ? "No entries" : [
      h("div", last == null ? `Entries from ${number(first)}` : `Entries ${number(first)} to ${number(last)}`),
      h(replicas < write ? "div.error" : "div", `${replicas} of ${write} replicas`),
    ],
    ({ id, state }) => holders.includes(id) && (["down", "unresponsive"].includes(state) ? badge(state, "unavailable") : badge("ok", stored)),
  ]);
  const member = (m) => [link(m.id, "ledgers", { bookie: m.id }), " ", badge(m.state), " ", h("small.muted", m.rack)];
  return [
    h("div.row", h("h1", `Ledger ${data.id}`), badge(data.state), badge(data.health),
      data.stream && h("span", "of the stream ", streamLink(data.stream))),
    h("div.tiles",
      tile("Entries", number(data.entries), data.entries == null && "known when the ledger is closed"),
      tile("Size", bytes(data.length), data.digest && `${data.digest} digests`),
      tile("Replication", data.quorums.join(" / "), "ensemble / write quorum / ack quorum"),
      tile("Created", ...date(data.created_ms).split(" "))),
    data.mark && card("Queued for repair", data.mark.worker ? `Locked by ${data.mark.worker}` : "Waiting for a worker",
      `Missing replicas: ${data.mark.missing.join(", ") || "none named"}`),
    card("Fragments", withCommands(`From the metadata. Check an entry with \`bookkeeper ledger why ${data.id} ENTRY\``),
      h("div.fragments", table(data.members, [["Bookie", member], ...columns]))),
    data.custom.length > 0 && card("Custom metadata", "", list("custom", data.custom, [
      ["Key", ([key]) => key, "payload", "0"],
      ["Value", ([, value]) => payload(value), "", "1.text"],
    ])),
  ];
}
