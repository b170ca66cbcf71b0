// The Streams and Space views, and the columns that streams share with topics.

import {
  NONE, ago, badge, bytes, card, compact, counted, date, duration, empty, h, link, number, part, sentence, tile,
  withCommands,
} from "./dom.js";
import { scanNote } from "./ledgers.js";
import { list, named } from "./lists.js";
import { record } from "./records.js";

const STATE_TONES = { "open, no writer": "warning", "too few bookies to write": "danger", "too few bookies to roll": "warning" };

// How old the figures of the census are.
export function censusNote(census) {
  if (!census) return "";
  if (census.checked_age == null) return "Measuring…";
  const hasOlder = census.measured_age > census.checked_age + 1;
  return [
    `As of ${duration(census.checked_age)} ago`,
    hasOlder && `last measured in full up to ${duration(census.measured_age)} ago`,
    census.unmeasured > 0 && `${counted(census.unmeasured, "stream")} not measured yet`,
  ].filter(Boolean).join("; ");
}

export const problems = (row) => [
  row.health && [" ", badge(row.health)],
  row.outdated && [" ", badge("outdated", "figures outdated")],
  row.failure && h("div.error", row.failure),
];
export const size = (value, isExact) => bytes(value) + (value == null || isExact ? "" : "+");

export const ACTIVITY = [
  ["Records/s", (row) => compact(row.rate), "number", "rate"],
  ["Last write", (row) => ago(row.last_write_ms), "number", "last_write_ms"],
  ["Records", (row) => number(row.records), "number", "records"],
  ["Size", (row) => size(row.size, row.exact), "number", "size"],
];

const state = (name) => name && badge(STATE_TONES[name] ?? name, name);

export const streams = (data) => [
  card("Streams", censusNote(data.census), list("", data.streams, [
    ["Stream", (s) => named("stream", s.name), "payload", "name"],
    ["State", (s) => [state(s.state), problems(s)], "", "state"],
    ["Owner", (s) => s.owner, "", "owner"],
    ["Largest lag", (s) => number(s.lag), "number", "lag"],
    ...ACTIVITY,
    ["Segments", (s) => number(s.segment_count), "number", "segment_count"],
  ], data.census?.checked_age === null ? "Loading…" : withCommands("No streams. Create one with `bookkeeper stream create NAME`"))),
];

// Counting the open segment needs bookies. Without them, the metadata gives the completed segments.
const recordCount = ({ count, completed_records, open }) =>
  ("value" in count ? number(count.value) : number(completed_records) + (open ? "+" : ""));

const segmentHealth = (status) => (segment) => {
  if (segment.health) return badge(segment.health);
  const isChecked = status.scan_age != null && !status.scan_outdated;
  return segment.ledger && badge(isChecked ? "ok" : "checking");
};

export const stream = (data, { namespace }) => [
  h("div.row", h("h1", data.name), state(data.state)),
  h("div.tiles",
    tile("Owner", data.owner ?? NONE, "holder of the write lock"),
    tile("Segments", number(data.segment_count), `${number(data.offloaded_count)} offloaded`),
    tile("Records", recordCount(data), "value" in data.count ? "including the open segment" : "in completed segments")),
  h("div.split",
    card("Latest records", named("records", data.name, "Browse and search →"),
      part(data.latest, (latest) => (latest.length ? latest.map(record) : empty("None")))),
    h("div.stack.top",
      card("Subscribers", "", part(data.subscribers, (page) => list("subscribers", page, [
        ["Name", (s) => s.name, "payload", "name"],
        ["Position", (s) => link(s.position, "records", { namespace, name: data.name, from: s.position })],
        ["Lag", (s) => part(s.lag, number), "number", "behind"],
      ]))),
      data.columns && card("Columns", "", list("columns", data.columns, [
        ["Name", ([name]) => name, "payload", "0"],
        ["Type", ([, type]) => type, "payload", "1"],
      ])))),
  card("Segments", `Health: ${scanNote(data.status)}`, list("segments", data.segments, [
    ["Segment", (s) => (s.last_number > s.number ? `${s.number} to ${s.last_number}` : s.number), "", "-number"],
    ["Ledger", (s) => s.ledger && link(s.ledger, "ledger", { id: s.ledger })],
    ["Health", segmentHealth(data.status), "", "-risk"],
    ["State", (s) => s.states.map((name) => [badge(name), " "]), "", "states"],
    ["Records", (s) => number(s.records), "number", "records"],
    ["Completed", (s) => date(s.completed_ms), "number", "completed_ms"],
  ])),
];

const holders = ({ held_by }) => held_by.map(([name, held]) => `${name} (${bytes(held)})`).join(", ") || null;

export const space = (data) => [
  card("Sizes before replication", censusNote(data.census), list("", data.sizes, [
    ["Topic or stream", (row) => named(row.view, row.name), "payload", "name"],
    ["Total", (row) => size(row.total, row.exact), "number", "total"],
    ...["live", "truncated", "replaced", "held"].map((reason) => [sentence(reason), (row) => bytes(row[reason]), "number", reason]),
    ["By subscribers", holders, "payload"],
  ], "No topics or streams.")),
];
