// Routing, refresh and sign-in. The token stays in this tab's session storage and is sent only as a header.

import { bookies, cluster, machines } from "./cluster.js";
import { badge, clock, duration, empty, fill, go, h, route, sentence } from "./dom.js";
import { ledger, ledgerSearch, ledgers } from "./ledgers.js";
import { nameSearch } from "./lists.js";
import { patch, rememberFocus } from "./patch.js";
import { recordSearch, records, topicSearch } from "./records.js";
import { space, stream, streams } from "./streams.js";
import { group, groups, topic, topics } from "./topics.js";

const TIMEOUT_MS = 30000;
const SCROLL_PAUSE_MS = 150; // browsers limit how often the history may be changed

// Each view renders the JSON of api/NAME. `controls` is rendered once, so that a refresh does not disturb typing.
// A page of history does not change, and a search is costly, so such a view is not refreshed once it has its records.
const isHistory = ({ from, before, q }) => Boolean(from || before || q);
const VIEWS = {
  cluster: { tab: "cluster", render: cluster },
  machines: { tab: "machines", render: machines },
  bookies: { tab: "bookies", render: bookies },
  ledgers: { tab: "ledgers", render: ledgers, controls: ledgerSearch },
  ledger: { tab: "ledgers", render: ledger },
  streams: { tab: "streams", render: streams, controls: nameSearch("streams", "Part of a name or owner") },
  stream: { tab: "streams", render: stream },
  records: { tab: "streams", render: records, controls: recordSearch, isFixed: isHistory },
  topics: { tab: "topics", render: topics, controls: nameSearch("topics", "Part of a name") },
  topic: { tab: "topics", render: topic, controls: topicSearch, isFixed: isHistory },
  groups: { tab: "groups", render: groups, controls: nameSearch("groups", "Part of a name or topic") },
  group: { tab: "groups", render: group },
  space: { tab: "space", render: space, controls: nameSearch("space", "Part of a name or subscriber") },
};

const $ = (id) => document.getElementById(id);
const viewName = () => (Object.hasOwn(VIEWS, route().name) ? route().name : "cluster");

let interval = 5;
let paused = false;
let timer;
let scrollTimer;
let request; // aborts the request in flight
let shown = null; // the view on the screen: its subject, when it was rendered, and with which health
let isCurrent = false; // whether that view is the one of the address
let refreshAt = 0; // until then, only the header is kept current

const subject = () => JSON.stringify([viewName(), ...["namespace", "name", "id", "whole"].map((key) => route().parameters[key])]);

function navigate() {
  const tab = `#${VIEWS[viewName()].tab}`;
  for (const a of document.querySelectorAll("nav a")) a.setAttribute("aria-current", a.hash === tab);
  $("sign-in").hidden = true;
  clearTimeout(scrollTimer);
  isCurrent = false;
  refreshAt = 0;
  if (shown?.subject !== subject()) clear(empty("Loading…")); // another page or order of the same lists keeps its place
  $("view").classList.add("loading");
  update();
}

function clear(content) {
  shown = null;
  isCurrent = false;
  fill($("controls"));
  fill($("view"), content);
}

async function update() {
  clearTimeout(timer);
  request?.abort();
  const own = (request = new AbortController());
  const deadline = setTimeout(() => own.abort(new Error("the request timed out")), TIMEOUT_MS);
  const needsView = !isCurrent || (!paused && Date.now() >= refreshAt);
  const path = needsView ? `${viewName()}?${new URLSearchParams(route().parameters)}` : "status";
  const token = sessionStorage.getItem("token");
  try {
    const headers = token ? { Authorization: `Bearer ${token}` } : {};
    const response = await fetch(`api/${path}`, { headers, signal: own.signal });
    const body = await response.text();
    if (own !== request) return;
    if (response.status === 401) return signIn(token && "The token was not accepted.");
    if (response.status === 403) return refuse(body.trim().slice(0, 300));
    if (response.headers.get("content-type") !== "application/json") throw new Error(body.trim().slice(0, 300));
    $("sign-out").hidden = !token;
    const data = JSON.parse(body);
    if (needsView) show(data);
    showStatus(data);
  } catch (error) {
    if (own !== request) return;
    showHealth("offline");
    showFailure(`No data from the console's server: ${error.message}`);
  } finally {
    clearTimeout(deadline);
  }
  schedule();
}

function schedule() {
  timer = setTimeout(() => document.hidden || update(), interval * 1000);
}

function show(data) {
  const [view, { parameters }] = [VIEWS[viewName()], route()];
  const restoreFocus = rememberFocus(document.querySelector("main"));
  if (data.error && !$("controls").firstChild) fill($("controls"), view.controls?.(data, parameters));
  if (data.error) return;
  const content = h("div", view.render(data, parameters));
  if (isCurrent) {
    patch($("view"), content, shown.time);
  } else {
    const top = history.state?.top ?? (shown ? scrollY : 0);
    fill($("controls"), view.controls?.(data, parameters));
    fill($("view"), [...content.children]);
    scrollTo(0, top);
  }
  restoreFocus();
  $("view").classList.remove("loading");
  isCurrent = true;
  shown = { subject: subject(), time: Date.now(), health: data.status.health };
  const isFinal = view.isFixed?.(parameters) && !data.page?.error;
  refreshAt = isFinal ? Infinity : Date.now() + (data.page?.error ? 0 : data.pause * 1000);
  fill($("footer"), `BookKeeper ${data.status.version} · read-only · ${isFinal ? "read" : "updated"} at ${clock(shown.time)}`);
}

function showStatus({ status, error }) {
  interval = status.interval;
  fill($("store"), status.store).title = status.store;
  showHealth(status.health);
  if (error) return showFailure(`Error: ${error}`);
  const isOutdated = status.health !== shown.health && refreshAt !== Infinity;
  if (isOutdated) refreshAt = 0;
  const age = status.age == null ? "" : ` The states of bookies and ledgers are ${duration(status.age)} old.`;
  if (status.store_error) showBanner(`Cannot read the metadata store: ${status.store_error}.${age}`);
  else if (paused) showBanner(`Paused. Showing data from ${clock(shown.time)}.`, "paused");
  else showBanner("");
  if (isOutdated) $("view").classList.add("stale");
}

function showHealth(health) {
  if ($("health").textContent !== health) fill($("health"), badge(health));
  document.title = `BookKeeper: ${health}`;
}

function showBanner(message, kind = "") {
  if ($("banner").textContent !== message) fill($("banner"), message);
  $("banner").className = kind;
  $("banner").hidden = !message;
  $("view").classList.toggle("stale", Boolean(message));
}

// The next update asks for the view again, unless it has records that do not change.
function showFailure(message) {
  if (refreshAt !== Infinity) refreshAt = 0;
  if (!isCurrent) {
    shown = null;
    fill($("view"), empty("No data"));
  }
  showBanner(shown ? `${message}. Showing data from ${clock(shown.time)}.` : message);
}

function refuse(reason) {
  clear(empty("No access"));
  showHealth("refused");
  showBanner(sentence(reason));
  schedule();
}

function signIn(message) {
  sessionStorage.removeItem("token");
  clear();
  for (const id of ["store", "health", "footer"]) fill($(id));
  showBanner(message);
  document.title = "BookKeeper";
  $("sign-out").hidden = true;
  $("sign-in").hidden = false;
  $("token").focus();
}

function rememberPlace() {
  if (isCurrent) history.replaceState({ top: scrollY }, "");
}

$("sign-in").onsubmit = (event) => {
  event.preventDefault();
  sessionStorage.setItem("token", $("token").value.trim());
  $("token").value = "";
  navigate();
};
$("sign-out").onclick = () => {
  sessionStorage.removeItem("token");
  navigate();
};
$("pause").onclick = () => {
  paused = !paused;
  fill($("pause"), paused ? "Resume" : "Pause");
  if (refreshAt !== Infinity) refreshAt = 0;
  update();
};
document.onvisibilitychange = () => {
  if (document.hidden) {
    document.title = "BookKeeper"; // a hidden tab is not refreshed
  } else {
    showHealth("checking");
    $("view").classList.add("stale");
    update();
  }
};
document.onclick = (event) => {
  rememberPlace();
  const target = event.target.closest("a")?.hash;
  if (target === location.hash && !event.ctrlKey && !event.metaKey) go(target);
};
document.addEventListener("submit", rememberPlace, true);
window.onscroll = () => {
  clearTimeout(scrollTimer);
  scrollTimer = setTimeout(rememberPlace, SCROLL_PAUSE_MS);
};
window.onpagehide = rememberPlace;
window.onhashchange = navigate;
history.scrollRestoration = "manual"; // the browser would try before the view has arrived
navigate();
