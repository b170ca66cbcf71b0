// The Cluster, Machines and Bookies views.

import { chart } from "./chart.js";
import {
  NONE, badge, bytes, card, claim, compact, counted, date, duration, empty, h, latency, link, meter, muted, number, part,
  sentence, tile, withCommands,
} from "./dom.js";
import { PROBLEMS, scanNote } from "./ledgers.js";
import { list } from "./lists.js";

const STATES = ["down", "unresponsive", "disk hangs", "read-only", "writable"];

const worstFirst = (bookies) => [...bookies].sort((a, b) => STATES.indexOf(a.state) - STATES.indexOf(b.state));
const used = (space) => (space.total ? 1 - space.free / space.total : 1);
const percent = (fraction) => `${Math.round(100 * fraction)}%`;

// --- cluster ---

export function cluster(data) {
  const { status, bookies, history } = data;
  const unmeasured = bookies.filter((bookie) => bookie.metrics_error);
  const chips = worstFirst(bookies).map(({ id, state }) =>
    link(badge(state, state === "writable" ? id : `${id} ${state}`), "ledgers", { bookie: id }));
  return [
    status.age != null && clusterTiles(data),
    h("div.split",
      h("div.stack.fill", findingsCard(data), riskCard(data)),
      h("div.stack", repairCard(data), data.tier && bucketCard(data.tier),
        card("Bookies", [`Checked ${duration(status.age)} ago · `, link("Details", "bookies")], h("div.chips", chips)))),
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
    tile("Writable bookies", link(`${count("writable")} of ${bookies.length}`, "bookies"), others || claim("none down"), others && "warning"),
    tile("Ledgers", link(number(ledgers.count) + more, "ledgers"), `${number(ledgers.open)} open`),
    tile("Ledgers at risk", link(number(ledgers.problems) + more, "ledgers", { health: "problem" }),
      more || status.scan_outdated ? "a scan is pending" : "missing replicas or metadata", ledgers.problems ? "warning" : ""),
    fullest
      ? tile("Fullest disk", percent(used(fullest)), `${bytes(fullest.free)} free on ${fullest.id}`, diskTone(fullest))
      : tile("Fullest disk", NONE, "no bookie responds"));
}

function findingsCard({ status, findings }) {
  const streams = status.streams_age == null ? "" : `; streams ${duration(status.streams_age)} ago`;
  return card("Findings", scanNote(status) + streams,
    status.health === "healthy" && h("p.verdict", claim("Nothing needs to be done.")),
    status.health === "checking" && empty("Checking the cluster…"),
    findings.map(finding));
}

function riskCard({ at_risk, named_ledgers, ledgers }) {
  const others = ledgers.problems - named_ledgers;
  const page = (row) => link(h("b", row.name), row.view, { namespace: row.namespace, name: row.name });
  return ledgers.problems > 0 && card("Data at risk", "", list("risk", at_risk, [
    ["Topic or stream", page, "payload", "name"],
    ["Worst problem", (row) => badge(row.health), "", "-risk"],
    ["Affected streams", (row) => row.streams, "payload", "streams"],
    ["Ledgers", (row) => link(number(row.ledgers_at_risk), "ledgers", { health: "problem", q: row.name }), "number", "ledgers_at_risk"],
  ], "No known topic or stream is affected."),
  others > 0 && muted(`${counted(others, "ledger")} at risk belong to no stream that the console has read.`));
}

function finding({ name, severity, what, advice }) {
  const ledgers = PROBLEMS.includes(name) && [" · ", link("Show ledgers", "ledgers", { health: name })];
  return h("div.finding", badge(severity),
    h("div", h("p", h(severity === "note" ? "span" : "b", sentence(what)), ledgers), advice && h("p.muted", withCommands(sentence(advice)))));
}

const STALE_POINT_SECONDS = 300;

function recoveryPoint({ recovery_point_age_seconds: age, incomplete_ledgers: incomplete }) {
  if (age == null) return badge("warning", "none");
  const text = `${duration(age)} old${incomplete ? ", incomplete" : ""}`;
  return incomplete || age > STALE_POINT_SECONDS ? badge("warning", text) : text;
}

function bucketCard(tier) {
  const size = (amount, ledgers) => (tier.is_complete ? `${bytes(amount)} in ${counted(ledgers, "ledger")}` : NONE);
  const ownership = tier.contested ? "contested" : tier.ownership;
  const facts = {
    Address: tier.url,
    Ownership: ownership === "owner" ? "this cluster" : badge("warning", ownership),
    "Recovery point": recoveryPoint(tier),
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
      : h("p", ledgers.problems ? "The ledgers at risk are not in the queue." : claim("The queue is empty.")),
    h("dl", Object.entries(facts).map(([name, value]) => [h("dt", name), h("dd", value)])));
}

// --- machines ---

export const machines = (data) => [
  h("h1", "Machines"),
  card("Machines", counted(data.machines.length, "machine"), list("machines", data.machines, [
    ["Machine", (m) => [h("b", m.name), " ", m.demoted && badge("warning", "demoted")], "", "name"],
    ["Bookies", (m) => h("div.chips", m.bookies.map(({ id, state }) => badge(state, `${id} ${state}`))), "", "bookies.length"],
  ], "No machines are known.")),
  data.voters.length > 0 && card("Voters of etcd", "", list("voters", data.voters, [
    ["Address", (v) => h("b", v.address), "", "address"],
    ["State", (v) => (v.error ? [badge("down"), " ", v.error] : badge("ok", "serving")), "payload", "error"],
  ])),
  card("Running brokers", "", part(data.brokers, (brokers) => list("brokers", brokers, [
    ["Broker", (b) => h("b", String(b.id)), "", "id"],
    ["Namespace", (b) => b.namespace, "", "namespace"],
    ["Listeners", (b) => b.listeners.join(", "), "payload", "listeners.0"],
  ], "No broker runs."))),
];

// --- bookies ---

const diskTone = (space) => (space.full ? "danger" : used(space) >= 0.9 ? "warning" : "");
const usage = (space) => space && [
  meter(used(space), diskTone(space) || "accent"),
  h("small.muted", `${percent(used(space))} of ${bytes(space.total)}, ${bytes(space.free)} free`),
];

export function bookies(data) {
  const rows = worstFirst(data.bookies).map((b) => ({ ...b, rank: STATES.indexOf(b.state), used: b.space && used(b.space) }));
  const disks = rows.flatMap(({ id, disks }) => disks.map((disk) => ({ ...disk, id, used: used(disk) })));
  const unmeasured = rows.filter((bookie) => bookie.metrics_error);
  disks.sort((a, b) => b.full - a.full || Math.round(100 * b.used) - Math.round(100 * a.used));
  return [
    h("h1", counted(rows.length, "bookie")),
    card("Bookies", `Checked ${duration(data.status.age)} ago; ${scanNote(data.status)}`, list("bookies", rows, [
      ["Bookie", (b) => [h("b", b.id), " ", b.auditor && badge("auditor")], "", "id"],
      ["State", (b) => [badge(b.state), " ", b.refilling && badge("refilling")], "", "rank"],
      ["Rack", (b) => b.rack, "", "rack"],
      ["Engine", (b) => b.engine && [b.engine, h("div", h("small.muted", `version ${b.version}`))], "", "version"],
      ["Ledger disks", (b) => usage(b.space), "", "-used"],
      ["Ledgers", (b) => link(number(b.ledgers), "ledgers", { bookie: b.id }), "number", "ledgers"],
      ["Adds/s", (b) => compact(b.traffic.adds), "number", "traffic.adds"],
      ["Reads/s", (b) => compact(b.traffic.reads), "number", "traffic.reads"],
      ["Add p99", (b) => latency(b.traffic.add_p99), "number", "traffic.add_p99"],
    ], "No bookies are known.")),
    disks.length > 0 && card("Directories", "", list("directories", disks, [
      ["Bookie", (d) => d.id, "", "id"],
      ["Kind", (d) => d.kind, "", "kind"],
      ["Path", (d) => h("span.mono.payload", d.path), "", "path"],
      ["State", (d) => badge(d.full ? "full" : "ok"), "", "-full"],
      ["File system", usage, "", "-used"],
    ])),
    unmeasured.length > 0 && card("Bookies without metrics", "", list("unmeasured", unmeasured, [
      ["Bookie", (b) => b.id, "", "id"],
      ["Reason", (b) => b.metrics_error, "payload", "metrics_error"],
    ])),
  ];
}
