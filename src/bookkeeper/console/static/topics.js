// The Topics and Groups views.

import { chart } from "./chart.js";
import { ago, badge, bytes, card, compact, counted, date, h, muted, number, part, tile, withCommands } from "./dom.js";
import { list, named } from "./lists.js";
import { topicRecords } from "./records.js";
import { ACTIVITY, censusNote, problems, size } from "./streams.js";

const NAMES_SHOWN = 5;
const LAG_NOTE = "Lag counts offsets, also those of compacted and aborted records. It is “up to” a number if the group " +
  "has no commit in a partition, where auto.offset.reset decides what it reads.";

// A partition without a commit makes the lag an upper bound, and a group that cannot be read a lower one.
function lag(row) {
  if (row.failure) return "unknown";
  if (row.lag_incomplete) return row.lag ? `${number(row.lag - row.uncommitted)}+` : "unknown";
  return row.lag != null && row.uncommitted > 0 ? `up to ${number(row.lag)}` : number(row.lag);
}

function topicState(topic) {
  const { state, offline, partitions, compaction } = topic;
  const tone = { online: "ok", changing: "warning", deleting: "warning" }[state] ?? state;
  const label = state === "offline" ? `${number(offline)} of ${number(partitions)} offline` : state;
  return [badge(tone, label), " ", compaction && badge("compacted", `compaction ${compaction}`), problems(topic)];
}

export const topics = (data) => [
  card("Topics", censusNote(data.census), list("", data.topics, [
    ["Topic", (t) => named("topic", t.name), "payload", "name"],
    ["State", topicState, "", "state"],
    ["Partitions", (t) => number(t.partitions), "number", "partitions"],
    ...ACTIVITY,
    ["Largest lag", lag, "number", "lag"],
  ], data.census?.checked_age === null ? "Loading…" : withCommands("No topics. Create one with `bookkeeper topic create NAME`"))),
  muted(LAG_NOTE),
  card("Brokers", counted(data.brokers.length, "broker"), list("brokers", data.brokers, [
    ["Node id", (b) => b.id, "", "id"],
    ["Address", (b) => b.address, "payload", "address"],
    ["Partitions led", (b) => number(b.partitions), "number", "partitions"],
  ], withCommands("No broker is running. Start one with `bookkeeper broker`"))),
];

function someOf(names) {
  const more = names.length > NAMES_SHOWN ? ` and ${number(names.length - NAMES_SHOWN)} more` : "";
  return names.slice(0, NAMES_SHOWN).join(", ") + more || null;
}

const groupList = (name, { groups, unreadable_logs = [] }) => [
  unreadable_logs.length > 0 && h("p.error",
    `The groups in ${counted(unreadable_logs.length, "log")} are missing from this list. ${unreadable_logs[0].join(": ")}`),
  list(name, groups, [
    ["Group", (g) => [named("group", g.name), problems(g)], "payload", "name"],
    ["Lag", lag, "number", "lag"],
    ["Members", (g) => number(g.members), "number", "members"],
    ["Topics", (g) => someOf(g.topics), "payload", "topics"],
  ], unreadable_logs.length ? "No group can be read." : "No consumer groups."),
];

const columns = (...titles) => titles.map((title, index) => [title, (row) => row[index], "", String(index)]);
const reasons = (space) =>
  ["before replication", ...["truncated", "replaced", "held"].filter((why) => space[why]).map((why) => `${bytes(space[why])} ${why}`)];

const blockages = (found) => found.value?.length !== 0 && card("Open transactions",
  withCommands("Readers of committed records wait for these. See `bookkeeper transaction list`"),
  part(found, (rows) => list("transactions", rows.sort((a, b) => b.records - a.records), [
    ["Transactional id", (b) => b.transactional_id, "payload", "transactional_id"],
    ["Stream", (b) => b.stream, "payload", "stream"],
    ["Last stable offset", (b) => number(b.offset), "number", "offset"],
    ["Records held back", (b) => number(b.records), "number", "records"],
  ])));

function subscribers({ subscribers, space }) {
  const held = (name) => (Object.hasOwn(space.held_by, name) ? space.held_by[name] : 0);
  return part(subscribers, (rows) => list("subscribers", rows.map(([name, count]) => ({ name, count, held: held(name) })), [
    ["Name", (s) => s.name, "payload", "name"],
    ["Partitions", (s) => number(s.count), "number", "count"],
    ["Holds", (s) => size(s.held, space.exact), "number", "held"],
  ]));
}

export const topic = (data, parameters) => (!data.census ? topicRecords(data.page, parameters) : [
  h("div.row.spread", h("div", topicState(data)), h("small.muted", censusNote(data.census))),
  h("div.tiles",
    tile("Records", number(data.records), "readable now"),
    tile("Size", size(data.size, data.exact), reasons(data.space).join(", ")),
    tile("Last write", ago(data.last_write_ms), date(data.last_write_ms)),
    tile("Largest lag", lag(data), "of its consumer groups")),
  h("div.charts",
    chart("Records per second", data.history, { rate: "Written" }, compact),
    chart("Lag of the slowest group", data.history, { lag: "Offsets" }, compact),
    chart("Stored bytes", data.history, { size: "Before replication" }, bytes)),
  blockages(data.blockages),
  topicRecords(data.page, parameters),
  card("Partitions", counted(data.partitions, "partition"), list("partitions", data.rows, [
    ["Partition", (p) => [p.partition, problems(p)], "", "partition"],
    ["Stream", (p) => named("stream", p.stream, p.stream), "payload"],
    ["Leader", (p) => p.leader ?? (data.state === "offline" ? badge("offline") : null), "", "leader"],
    ["Start", (p) => number(p.start), "number", "start"],
    ["End", (p) => number(p.end), "number", "end"],
    ...ACTIVITY,
  ])),
  h("div.split",
    card("Consumer groups", "Lag in this topic", groupList("groups", data)),
    card("Subscribers", "Retention keeps their unread records", subscribers(data))),
  card("Configurations", "In effect", part(data.settings, (rows) => list("settings", rows, columns("Name", "Value", "Source")))),
  card("ACLs", "", part(data.acls, (rows) => list("acls", rows, columns("Principal", "Permission", "Operation", "Host", "Pattern")))),
]);

export const groups = (data) => [card("Groups", censusNote(data.census), groupList("", data)), muted(LAG_NOTE)];

export const group = (data) => [
  h("div.row", h("h1", data.name), badge(data.members ? "ok" : "empty", data.members ? "active" : "no members")),
  h("div.tiles",
    tile("Lag", lag(data),
      data.uncommitted > 0 ? `${number(data.uncommitted)} of them in partitions without a commit` : "offsets after the committed ones"),
    tile("Members", number(data.members), [`${data.group_protocol} protocol`, data.protocol].filter(Boolean).join(", ")),
    tile("Generation", number(data.generation), date(data.rebalanced_ms))),
  card("Partitions", censusNote(data.census), list("partitions", data.partitions, [
    ["Topic", (p) => [named("topic", p.topic), problems(p)], "payload", "topic"],
    ["Partition", (p) => p.partition, "", "partition"],
    ["Lag", lag, "number", "lag"],
    ["Committed", (p) => number(p.committed), "number", "committed"],
    ["End", (p) => number(p.end), "number", "end"],
    ["Member", (p) => p.member, "payload", "member"],
  ])),
  muted(LAG_NOTE),
];
