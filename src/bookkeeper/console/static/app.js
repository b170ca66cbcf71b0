// Routing, refresh and sign-in. The token stays in this tab's session storage and is sent only as a header.

import { badge, clock, duration, empty, fill } from "./dom.js";
import { VIEWS } from "./views.js";

const TIMEOUT_MS = 30000;
const $ = (id) => document.getElementById(id);

let interval = 5;
let paused = false;
let timer;
let request; // aborts the request in flight
let renderedAt; // of the current route

function route() {
  const [name, query] = location.hash.slice(1).split(/\?(.*)/s);
  return { name: Object.hasOwn(VIEWS, name) ? name : "cluster", query: new URLSearchParams(query) };
}

function navigate() {
  const tab = `#${VIEWS[route().name].tab}`;
  for (const a of document.querySelectorAll("nav a")) a.setAttribute("aria-current", a.hash === tab);
  renderedAt = null;
  $("sign-in").hidden = true;
  fill($("controls"));
  fill($("view"), empty("Loading…"));
  refresh();
}

async function refresh() {
  clearTimeout(timer);
  request?.abort();
  const own = (request = new AbortController());
  const deadline = setTimeout(() => own.abort(new Error("the request timed out")), TIMEOUT_MS);
  const { name, query } = route();
  const token = sessionStorage.getItem("token");
  try {
    const headers = token ? { Authorization: `Bearer ${token}` } : {};
    const response = await fetch(`api/${name}?${query}`, { headers, signal: own.signal });
    const body = await response.text();
    if (own !== request) return;
    if (response.status === 401) return signIn(token && "The token was not accepted.");
    if (response.headers.get("content-type") !== "application/json") throw new Error(body.trim().slice(0, 200));
    $("sign-out").hidden = !token;
    show(VIEWS[name], JSON.parse(body), Object.fromEntries(query));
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
  timer = setTimeout(() => (paused || document.hidden ? schedule() : update()), interval * 1000);
}

// A page of history does not change, and a search is costly: only the header is kept current.
async function update() {
  const { name, query } = route();
  if (!VIEWS[name].fixed?.(Object.fromEntries(query))) return refresh();
  const own = request;
  const token = sessionStorage.getItem("token");
  const options = { headers: token ? { Authorization: `Bearer ${token}` } : {}, signal: AbortSignal.timeout(TIMEOUT_MS) };
  const health = await fetch("api/bookies", options).then((r) => r.json()).then((data) => data.status.health, () => "offline");
  if (own !== request) return;
  showHealth(health);
  clearTimeout(timer);
  schedule();
}

function show(view, data, parameters) {
  const { status } = data;
  interval = status.interval;
  fill($("store"), status.store).title = status.store;
  showHealth(status.health);
  if (data.error && view.fixed && !$("controls").firstChild) fill($("controls"), view.controls(data, parameters));
  if (data.error) return showFailure(`Error: ${data.error}`);
  const age = status.age == null ? "" : ` The states of bookies and ledgers are ${duration(status.age)} old.`;
  showBanner(status.store_error && `Cannot read the metadata store: ${status.store_error}.${age}`);
  const copying = !getSelection().isCollapsed && $("view").contains(getSelection().anchorNode);
  const inUse = renderedAt && (copying || $("view").querySelector("details[open]"));
  fill($("pause"), paused || inUse ? "Resume" : "Pause");
  if (inUse) return;
  if (!renderedAt) fill($("controls"), view.controls?.(data, parameters));
  replaceView(view.render(data, parameters));
  renderedAt = Date.now();
  fill($("footer"), `BookKeeper ${status.version} · read-only · updated at ${clock(renderedAt)}`);
}

// Keeps the keyboard focus and the scroll positions of wide tables and long values.
function replaceView(content) {
  const all = (selector) => [...$("view").querySelectorAll(selector)];
  const focused = all("a").indexOf(document.activeElement);
  const offsets = all(".scroll, .value").map((box) => [box.scrollLeft, box.scrollTop]);
  fill($("view"), content);
  all(".scroll, .value").forEach((box, index) => box.scrollTo(...(offsets[index] ?? [0, 0])));
  all("a")[focused]?.focus({ preventScroll: true });
}

function showHealth(health) {
  if ($("health").textContent !== health) fill($("health"), badge(health));
  document.title = `BookKeeper: ${health}`;
}

function showBanner(message) {
  if ($("banner").textContent !== message) fill($("banner"), message);
  $("banner").hidden = !message;
  $("view").classList.toggle("stale", Boolean(message));
}

function showFailure(message) {
  showBanner(renderedAt ? `${message}. Showing data from ${clock(renderedAt)}.` : message);
  if (!renderedAt) fill($("view"), empty("No data"));
}

function signIn(message) {
  sessionStorage.removeItem("token");
  for (const id of ["controls", "view", "store", "health", "footer"]) fill($(id));
  showBanner(message);
  document.title = "BookKeeper";
  $("sign-out").hidden = true;
  $("sign-in").hidden = false;
  $("token").focus();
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
  paused = $("pause").textContent === "Pause";
  fill($("pause"), paused ? "Resume" : "Pause");
  if (!paused) {
    getSelection().removeAllRanges();
    for (const record of document.querySelectorAll("details")) record.open = false;
    refresh();
  }
};
document.onvisibilitychange = () => {
  if (document.hidden) document.title = "BookKeeper"; // a hidden tab is not refreshed
  else if (!paused) update();
};
window.onhashchange = navigate;
navigate();
