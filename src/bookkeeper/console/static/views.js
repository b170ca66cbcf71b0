// Each view renders the JSON of api/NAME. `controls` is rendered once, so that a refresh does not disturb typing.
// A view is not refreshed while `fixed` is true of its parameters.

import { chart } from "./chart.js";
import {
  NONE, address, attributes, badge, bytes, card, compact, counted, date, duration, empty, h, latency, link, meter,
  muted, number, payload, table, tile,
} from "./dom.js";
import { record, recordSearch, records, topicRecords, topicSearch } from "./records.js";

const PROBLEMS = ["unreadable", "unrecoverable", "last-copy", "under-replicated", "corrupt-metadata"];
const STATES = ["down", "unresponsive", "disk hangs", "read-only", "writable"];

const worstFirst = (bookies) => [...bookies].sort((a, b) => STATES.indexOf(a.state) - STATES.indexOf(b.state));
const used = (space) => (space.total ? 1 - space.free / space.total : 1);
const percent = (fraction) => `${Math.round(100 * fraction)}%`;
const sentence = (text) => text.charAt(0).toUpperCase() + text.slice(1);
const withCommands = (text) => text.split("`").map((part, index) => (index % 2 ? h("code", part) : part));
const part = (result, render) => ("error" in result ? h("span.error", result.error) : render(result.value));

function scanNote(status) {
  if (status.scan_age == null) return `Scanning: ${counted(status.scanned, "ledger")} so far`;
  const changed = status.scan_outdated ? "; bookies have changed since" : "";
  return `${counted(status.scanned, "ledger")} scanned ${duration(status.scan_age)} ago${changed}`;
}

function pager(view, parameters, next) {
  const first = parameters.start && link("← First page", view, { ...parameters, start: null });
  return (first || next) && h("div.row.spread", h("span", first), next && link("Next page →", view, { ...parameters, start: next }));
}

// `choices` maps a parameter to its [value, label] pairs.
function searchForm(view, parameters, placeholder, choices) {
  const input = attributes(h("input"), { name: "q", type: "search", placeholder, "aria-label": placeholder, value: parameters.q ?? "" });
  const selects = Object.entries(choices).map(([name, options]) => {
    const chosen = parameters[name] ?? options[0][0];
    if (!options.some(([value]) => value === chosen)) options.push([chosen]);
    const select = h("select", options.map(([value, label = value]) => attributes(h("option", label), { value })));
    select.value = chosen;
    select.onchange = () => form.requestSubmit();
    return attributes(select, { name, "aria-label": name });
  });
  const form = h("form.row", h("h1", sentence(view)), selects, input, h("button", "Search"));
  form.onsubmit = (event) => {
    event.preventDefault();
    location.hash = address(view, Object.fromEntries(new FormData(form)));
  };
  return form;
}

// --- cluster ---

function cluster(data) {
  const { status, bookies, findings, history } = data;
  const unmeasured = bookies.filter((bookie) => bookie.metrics_error);
  const chips = worstFirst(bookies).map(({ id, state }) =>
    link(badge(state, state === "writable" ? id : `${id} ${state}`), "ledgers", { bookie: id }));
  const nothing = status.health === "healthy" ? "Nothing needs to be done." : "Checking the cluster…";
  return [
    status.age != null && clusterTiles(data),
    h("div.split",
      card("Findings", scanNote(status), findings.length ? findings.map(finding) : empty(nothing)),
      h("div.stack", repairCard(data), data.tier && bucketCard(data.tier), card("Bookies", link("Details", "bookies"), h("div.chips", chips)))),
    h("div.charts",
      chart("Requests per second", history, { adds: "Adds", reads: "Reads" }, compact),
      chart("Bytes per second", history, { write_bytes: "Written", read_bytes: "Read" }, bytes),
      chart("Add latency", history, { add_mean: "Mean", add_p99: "Worst p99" }, latency),
      chart("Read latency", history, { read_mean: "Mean", read_p99: "Worst p99" }, latency)),
    unmeasured.length > 0 &&
      muted(`The charts omit ${counted(unmeasured.length, "bookie")}. ${unmeasured[0].id}: ${unmeasured[0].metrics_error}`),
  ];
}

function clusterTiles({ status, bookies, ledgers }) {
  const count = (state) => bookies.filter((bookie) => bookie.state === state).length;
  const others = STATES.slice(0, -1).filter(count).map((state) => `${count(state)} ${state}`).join(", ");
  const disks = bookies.flatMap(({ id, space, disks }) => [space, ...disks].filter(Boolean).map((disk) => ({ ...disk, id })));
  const [fullest] = disks.sort((a, b) => used(b) - used(a));
  const more = status.scan_age == null ? "+" : "";
  return h("div.tiles",
    tile("Writable bookies", link(`${count("writable")} of ${bookies.length}`, "bookies"), others || "none down", others && "warning"),
    tile("Ledgers", link(number(ledgers.count) + more, "ledgers"), `${number(ledgers.open)} open`),
    tile("Ledgers at risk", link(number(ledgers.problems) + more, "ledgers", { health: "problem" }),
      more || status.scan_outdated ? "a scan is pending" : "missing replicas or metadata", ledgers.problems ? "warning" : ""),
    fullest
      ? tile("Fullest disk", percent(used(fullest)), `${bytes(fullest.free)} free on ${fullest.id}`, diskTone(fullest))
      : tile("Fullest disk", NONE, "no bookie responds"));
}

function finding({ name, severity, what, advice }) {
  const list = PROBLEMS.includes(name) && [" · ", link("Show ledgers", "ledgers", { health: name })];
  return h("div.finding", badge(severity),
    h("div", h("p", h("b", sentence(what)), list), advice && h("p.muted", withCommands(sentence(advice)))));
}

function bucketCard(tier) {
  const size = (amount, ledgers) => (tier.is_complete ? `${bytes(amount)} in ${counted(ledgers, "ledger")}` : NONE);
  const ownership = tier.contested ? "contested" : tier.ownership;
  const facts = {
    Address: tier.url,
    Ownership: ownership === "owner" ? "this cluster" : badge("warning", ownership),
    "In the bucket": size(tier.bucket_bytes, tier.uploaded_ledgers),
    "Cached on bookies": bytes(tier.cached_bytes),
    "Waiting for upload": size(tier.waiting_bytes, tier.waiting_ledgers),
    "Longest wait": tier.waiting_ledgers ? duration(tier.waiting_seconds) : NONE,
    "Damaged uploads": tier.damaged_ledgers ? badge("danger", number(tier.damaged_ledgers)) : "none",
    Workers: tier.workers ? number(tier.workers) : badge("warning", "none"),
    Deletions: tier.deletions_stalled ? badge("warning", "stalled") : `checked ${duration(tier.sweep_age_seconds)} ago`,
  };
  return card("Bucket", tier.state === "enabled" ? badge("enabled") : badge("warning", tier.state),
    h("dl", Object.entries(facts).map(([name, value]) => [h("dt", name), h("dd", value)])));
}

function repairCard({ repair, ledgers }) {
  if (!repair) return card("Repair", "", empty("No data"));
  const done = repair.peak - repair.marked;
  const facts = {
    Auditor: repair.auditor ?? badge("warning", "none"),
    "Delay after a loss": repair.delay ? duration(repair.delay) : "none",
    "Oldest in queue": date(repair.oldest_ms),
  };
  return card("Repair", badge(repair.enabled ? "enabled" : "disabled"),
    repair.marked
      ? [h("div.row.spread", h("b", `${counted(repair.marked, "ledger")} queued`), muted(`${number(done)} of ${number(repair.peak)} done`)),
        meter(done / repair.peak, "accent")]
      : h("p", ledgers.problems ? "The ledgers at risk are not in the queue." : "The queue is empty."),
    h("dl", Object.entries(facts).map(([name, value]) => [h("dt", name), h("dd", value)])));
}

// --- machines ---

function machines(data) {
  return [
    h("h1", "Machines"),
    card(counted(data.machines.length, "machine"), "", table(data.machines, [
      ["Machine", (m) => [h("b", m.name), " ", m.demoted && badge("warning", "demoted")]],
      ["Bookies", (m) => h("div.chips", m.bookies.map(({ id, state }) => badge(state, `${id} ${state}`)))],
    ], "No machines are known.")),
    data.voters.length > 0 && card("Voters of etcd", "", table(data.voters, [
      ["Address", (v) => h("b", v.address)],
      ["State", (v) => (v.error ? [badge("down"), " ", v.error] : badge("ok", "serving")), "payload"],
    ])),
    card("Running brokers", "", part(data.brokers, (brokers) => table(brokers, [
      ["Broker", (b) => h("b", String(b.id))],
      ["Namespace", (b) => b.namespace],
      ["Listeners", (b) => b.listeners.join(", "), "payload"],
    ], "No broker runs."))),
  ];
}

// --- bookies ---

const diskTone = (space) => (space.full ? "danger" : used(space) >= 0.9 ? "warning" : "");
const usage = (space) => space && [
  meter(used(space), diskTone(space) || "accent"),
  h("small.muted", `${percent(used(space))} of ${bytes(space.total)}, ${bytes(space.free)} free`),
];

function bookies(data) {
  const rows = worstFirst(data.bookies);
  const disks = rows.flatMap(({ id, disks }) => disks.map((disk) => ({ ...disk, id })));
  const unmeasured = rows.filter((bookie) => bookie.metrics_error);
  disks.sort((a, b) => b.full - a.full || Math.round(100 * used(b)) - Math.round(100 * used(a)));
  return [
    h("h1", "Bookies"),
    card(counted(rows.length, "bookie"), scanNote(data.status), table(rows, [
      ["Bookie", (b) => [h("b", b.id), " ", b.auditor && badge("auditor")]],
      ["State", (b) => [badge(b.state), " ", b.refilling && badge("refilling")]],
      ["Rack", (b) => b.rack],
      ["Engine", (b) => b.engine && [b.engine, h("div", h("small.muted", `version ${b.version}`))]],
      ["Ledger disks", (b) => usage(b.space)],
      ["Ledgers", (b) => link(number(b.ledgers), "ledgers", { bookie: b.id }), "number"],
      ["Adds/s", (b) => compact(b.traffic.adds), "number"],
      ["Reads/s", (b) => compact(b.traffic.reads), "number"],
      ["Add p99", (b) => latency(b.traffic.add_p99), "number"],
    ], "No bookies are known.")),
    disks.length > 0 && card("Directories", "Fullest first", table(disks, [
      ["Bookie", (d) => d.id],
      ["Kind", (d) => d.kind],
      ["Path", (d) => h("span.mono.payload", d.path)],
      ["State", (d) => badge(d.full ? "full" : "ok")],
      ["File system", usage],
    ])),
    unmeasured.length > 0 && card("Bookies without metrics", "", table(unmeasured, [
      ["Bookie", (b) => b.id],
      ["Reason", (b) => b.metrics_error, "payload"],
    ])),
  ];
}

// --- ledgers ---

const ledgerSearch = (data, parameters) => searchForm("ledgers", parameters, "Ledger id or custom metadata value", {
  health: [["", "Any health"], ["problem", "At risk"], ...PROBLEMS.map((name) => [name])],
  state: [["", "Any state"], ["open"], ["in_recovery", "in recovery"], ["closed"]],
  bookie: [["", "Any bookie"], ...data.bookies.map((id) => [id])],
});

const ledgers = (data, parameters) => [
  data.partial && h("p.error", "There are too many distinct metadata values to index, so matches may be missing."),
  card("Newest first", scanNote(data.status), table(data.ledgers, [
    ["Ledger", (l) => link(h("b", l.id), "ledger", { id: l.id })],
    ["Health", (l) => badge(l.health)],
    ["State", (l) => l.state && badge(l.state)],
    ["Ensemble / write / ack", (l) => l.quorums?.join(" / ")],
    ["Entries", (l) => number(l.entries), "number"],
    ["Size", (l) => bytes(l.length), "number"],
    ["Fragments", (l) => number(l.fragment_count), "number"],
    ["Created", (l) => date(l.created_ms), "number"],
  ], data.next ? "No match in this range of ids; continue on the next page." : "No ledger matches.")),
  pager("ledgers", parameters, data.next),
];

function ledger(data) {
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
    h("div.row", h("h1", `Ledger ${data.id}`), badge(data.state), badge(data.health)),
    h("div.tiles",
      tile("Entries", number(data.entries), data.entries == null && "known when the ledger is closed"),
      tile("Size", bytes(data.length), data.digest && `${data.digest} digests`),
      tile("Replication", data.quorums.join(" / "), "ensemble / write quorum / ack quorum"),
      tile("Created", ...date(data.created_ms).split(" "))),
    data.mark && card("Queued for repair", data.mark.worker ? `Locked by ${data.mark.worker}` : "Waiting for a worker",
      `Missing replicas: ${data.mark.missing.join(", ") || "none named"}`),
    card("Fragments", withCommands(`From the metadata. Check an entry with \`bookkeeper ledger why ${data.id} ENTRY\``),
      h("div.fragments", table(data.members, [["Bookie", member], ...columns]))),
    data.custom.length > 0 && card("Custom metadata", "", table(data.custom, [
      ["Key", ([key]) => key, "payload"],
      ["Value", ([, value]) => payload(value)],
    ])),
  ];
}

// --- streams ---

const streamSearch = (data, parameters) =>
  searchForm("streams", parameters, "Part of a stream's name", { namespace: data.namespaces.map((name) => [name]) });

function streamState(stream) {
  if (stream.error) return h("span.error", stream.error);
  if (stream.open && stream.owner == null) return badge("warning", "open, no writer");
  if (stream.writes === "blocked") return badge("danger", "too few bookies to write");
  if (stream.writes === "degraded") return badge("warning", "too few bookies to roll");
  return badge(stream.sealed ? "sealed" : stream.writes || "idle");
}

// Counting the open segment needs bookies. Without them, the metadata gives the completed segments.
const recordCount = ({ count, records, open }) => ("value" in count ? number(count.value) : number(records) + (open ? "+" : ""));

const streams = (data, parameters) => [
  card("By name", "", table(data.streams, [
    ["Stream", (s) => link(h("b", s.name), "stream", { namespace: parameters.namespace, name: s.name }), "payload"],
    ["State", streamState],
    ["Owner", (s) => s.owner],
    ["Segments", (s) => number(s.segment_count), "number"],
    ["Records", (s) => s.count && recordCount(s), "number"],
    ["Largest lag", (s) => s.lag && part(s.lag, number), "number"],
  ], parameters.q ? "No stream matches." : withCommands("No streams. Create one with `bookkeeper stream create NAME`"))),
  pager("streams", parameters, data.next),
];

const TRUNCATION = { partly: "partly truncated", truncated: "truncated" };

const stream = (data, parameters) => [
  h("div.row", h("h1", data.name), streamState(data)),
  h("div.tiles",
    tile("Owner", data.owner ?? NONE, "holder of the write lock"),
    tile("Segments", number(data.segment_count), `${number(data.offloaded_count)} offloaded`),
    tile("Records", recordCount(data), "value" in data.count ? "including the open segment" : "in completed segments")),
  h("div.split",
    card("Latest records", link("Browse and search →", "records", { namespace: parameters.namespace, name: data.name }),
      part(data.latest, (latest) => (latest.length ? latest.map(record) : empty("None")))),
    h("div.stack.top",
      card("Subscribers", "Slowest first", part(data.subscribers, ({ count, slowest }) => [
        table(slowest, [
          ["Name", (s) => s.name, "payload"],
          ["Position", (s) => link(s.position, "records", { namespace: parameters.namespace, name: data.name, from: s.position })],
          ["Lag", (s) => part(s.lag, number), "number"],
        ]),
        count > slowest.length && muted(`and ${number(count - slowest.length)} more`),
      ])),
      data.columns && card("Columns", "", table(data.columns, [
        ["Name", ([name]) => name, "payload"],
        ["Type", ([, type]) => type, "payload"],
      ])))),
  card("Segments", "Newest first", table(data.segments, [
    ["Segment", (s) => s.last_number ? `${s.number} to ${s.last_number}` : s.number],
    ["Ledger", (s) => s.ledger && link(s.ledger, "ledger", { id: s.ledger })],
    ["State", (s) => [s.records == null ? "open" : "completed", TRUNCATION[s.truncation], s.offloaded && "offloaded",
      s.compacted && "compacted"].filter(Boolean).map((state) => [badge(state), " "])],
    ["Records", (s) => number(s.records), "number"],
    ["Completed", (s) => date(s.completed_ms), "number"],
  ])),
  pager("stream", parameters, data.next),
];

// --- topics and consumer groups ---

const nameSearch = (view, noun) => (data, parameters) =>
  searchForm(view, parameters, `Part of a ${noun}'s name`, { namespace: data.namespaces.map((name) => [name]) });
const named = (view, name, { namespace }) => link(h("b", name || '""'), view, { namespace, name });

function topicState({ state, offline, partitions, compaction, listed }) {
  const online = offline ? badge("offline", `${number(offline)} of ${number(partitions)} offline`) : badge("ok", "online");
  return [state !== "ready" ? badge("warning", state) : listed ? online : badge("unused"), " ", compaction && badge("compacted", `compaction ${compaction}`)];
}

const topics = (data, parameters) => [
  card("By name", "", table(data.topics, [
    ["Topic", (t) => named("topic", t.name, parameters), "payload"],
    ["State", topicState],
    ["Partitions", (t) => number(t.partitions), "number"],
    ["Records", (t) => part(t.records, number), "number"],
  ], parameters.q ? "No topic matches." : withCommands("No topics. Create one with `bookkeeper topic create NAME`"))),
  pager("topics", parameters, data.next),
  card(counted(data.brokers.length, "broker"), "", table(data.brokers, [
    ["Node id", (b) => b.id],
    ["Address", (b) => b.address, "payload"],
    ["Partitions led", (b) => number(b.partitions), "number"],
  ], withCommands("No broker is running. Start one with `bookkeeper broker`"))),
];

const groupTable = (rows, parameters, ifEmpty) => table(rows, [
  ["Group", (g) => named("group", g.name, parameters), "payload"],
  ["Members", (g) => number(g.members), "number"],
  ["Topics", (g) => g.topics.join(", "), "payload"],
  ["Lag", (g) => part(g.lag, number), "number"],
  ["In uncommitted partitions", (g) => number(g.uncommitted), "number"],
], ifEmpty);

const columns = (...titles) => titles.map((title, index) => [title, (row) => row[index]]);
const storedBytes = (size) => [
  `${bytes(size.total)}${size.exact ? "" : "+"} before replication`,
  ...["truncated", "replaced", "held"].filter((reason) => size[reason]).map((reason) => `${bytes(size[reason])} ${reason}`),
].join(", ");
const heldBytes = (size, name) => bytes(Object.hasOwn(size.held_by, name) ? size.held_by[name] : 0);

const blockages = (found) => found.value?.length !== 0 && card("Open transactions",
  withCommands("Readers of committed records wait for these. See `bookkeeper transaction list`"),
  part(found, (rows) => table(rows, [
    ["Transactional id", (b) => b.transactional_id, "payload"],
    ["Stream", (b) => b.stream, "payload"],
    ["Last stable offset", (b) => number(b.offset), "number"],
    ["Records held back", (b) => number(b.records), "number"],
  ])));

const topic = (data, parameters) => [
  h("div.row", topicState(data), muted(part(data.bytes, storedBytes))),
  blockages(data.blockages),
  topicRecords(data.page, parameters),
  h("div.split",
    card(counted(data.partitions, "partition"), "", table(data.rows, [
      ["Partition", (p) => p.partition],
      ["Stream", (p) => link(p.stream, "stream", { namespace: parameters.namespace, name: p.stream }), "payload"],
      ["Leader", (p) => p.leader ?? (data.listed ? badge("offline") : null)],
      ["Start", (p) => part(p.offsets, ([start]) => number(start)), "number"],
      ["End", (p) => part(p.offsets, ([, end]) => number(end)), "number"],
    ])),
    card("Configurations", "In effect", part(data.settings, (rows) => table(rows, columns("Name", "Value", "Source"))))),
  pager("topic", parameters, data.next),
  h("div.split",
    card("Consumer groups", "Lag in this topic", part(data.groups, (rows) => groupTable(rows, parameters))),
    card("Subscribers", "Retention keeps their unread records", part(data.subscribers, (rows) => table(rows, [
      ["Name", ([name]) => name, "payload"],
      ["Partitions", ([, count]) => number(count), "number"],
      ["Holds", ([name]) => part(data.bytes, (size) => heldBytes(size, name)), "number"],
    ])))),
  card("ACLs", "", part(data.acls, (rows) => table(rows, columns("Principal", "Permission", "Operation", "Host", "Pattern")))),
];

const groups = (data, parameters) => [
  card("By name", "", groupTable(data.groups, parameters, parameters.q ? "No group matches." : "No consumer groups.")),
  pager("groups", parameters, data.next),
];

const group = (data, parameters) => [
  h("div.row", h("h1", data.name), badge(data.members ? "ok" : "empty", data.members ? "active" : "no members")),
  h("div.tiles",
    tile("Lag", part(data.lag, number), "records after the committed offsets"),
    data.uncommitted > 0 && tile("Not in the lag", number(data.uncommitted), "records in partitions without a commit"),
    tile("Members", number(data.members), [`${data.group_protocol} protocol`, data.protocol].filter(Boolean).join(", ")),
    tile("Generation", number(data.generation), date(data.rebalanced_ms))),
  card("Partitions", "", part(data.rows, (rows) => table(rows, [
    ["Topic", (p) => named("topic", p.topic, parameters), "payload"],
    ["Partition", (p) => p.partition],
    ["Member", (p) => p.member, "payload"],
    ["Committed", (p) => number(p.committed), "number"],
    ["End", (p) => number(p.end), "number"],
    ["Lag", (p) => number(p.lag), "number"],
  ]))),
  pager("group", parameters, data.next),
];

// --- space ---

const holders = ({ held_by }) => Object.entries(held_by).map(([name, size]) => `${name} (${bytes(size)})`).join(", ") || null;

const space = (data, parameters) => [
  card("By size", "before replication", table(data.rows, [
    ["Topic or stream", (row) => named(row.view, row.name, parameters), "payload"],
    ["Total", (row) => bytes(row.total) + (row.exact ? "" : "+"), "number"],
    ...["live", "truncated", "replaced", "held"].map((reason) => [sentence(reason), (row) => bytes(row[reason]), "number"]),
    ["By subscribers", holders, "payload"],
  ], parameters.q ? "No name matches." : "No topics or streams.")),
  pager("space", parameters, data.next),
];

export const VIEWS = {
  cluster: { tab: "cluster", render: cluster },
  machines: { tab: "machines", render: machines },
  bookies: { tab: "bookies", render: bookies },
  ledgers: { tab: "ledgers", render: ledgers, controls: ledgerSearch },
  ledger: { tab: "ledgers", render: ledger },
  streams: { tab: "streams", render: streams, controls: streamSearch },
  stream: { tab: "streams", render: stream },
  records: { tab: "streams", render: records, controls: recordSearch, fixed: ({ from, q }) => Boolean(from || q) },
  topics: { tab: "topics", render: topics, controls: nameSearch("topics", "topic") },
  topic: { tab: "topics", render: topic, controls: topicSearch, fixed: ({ from, q }) => Boolean(from || q) },
  groups: { tab: "groups", render: groups, controls: nameSearch("groups", "group") },
  group: { tab: "groups", render: group },
  space: { tab: "space", render: space, controls: nameSearch("space", "topic") },
};
