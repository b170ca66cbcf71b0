// Tables that can be sorted, filtered and paged. The address holds their state, so Back and reload keep it.

import { NONE, attributes, empty, go, h, here, link, muted, number, route, sentence } from "./dom.js";

const PAGE_SIZE = 25;
const SHORT = 5; // a list of this length needs no filter

const valueAt = (row, path) => path.split(".").reduce((value, key) => value?.[key], row);
const textOf = (value) => (value instanceof Object ? Object.values(value).map(textOf).join("\n") : String(value ?? ""));
const compare = (a, b) => (typeof a === "string" ? a.localeCompare(b, "en", { numeric: true }) : a - b);

// What `listing.py` does for long lists, for one that the server sends whole.
function localPage(rows, { q = "", sort = "", start = 0 }) {
  let found = rows.filter((row) => textOf(row).toLowerCase().includes(q.trim().toLowerCase()));
  if (sort) {
    const value = (row) => valueAt(row, sort.replace(/^-/, ""));
    const sign = sort.startsWith("-") ? -1 : 1;
    const known = found.filter((row) => value(row) != null).sort((a, b) => sign * compare(value(a), value(b)));
    found = [...known, ...found.filter((row) => value(row) == null)];
  }
  const lastPage = Math.floor(Math.max(found.length - 1, 0) / PAGE_SIZE) * PAGE_SIZE;
  const first = Number(start) < found.length ? Number(start) : lastPage;
  return { rows: found.slice(first, first + PAGE_SIZE), total: found.length, start: first, size: PAGE_SIZE, sort };
}

// Columns are [title, row => content, class, sort key]. `heading` renders a column's title.
export function table(rows, columns, ifEmpty = "None", heading = ([title]) => title) {
  if (!rows.length) return empty(ifEmpty);
  const cell = (row, [title, content, kind = ""]) =>
    attributes(h(`td.${kind}`, content(row) ?? NONE), typeof title === "string" ? { "data-title": title } : {});
  const head = h("tr", columns.map((column) => h(`th.${column[2] ?? ""}`, heading(column))));
  const body = rows.map((row) => h("tr", columns.map((column) => cell(row, column))));
  return h("div.scroll", h("table", h("thead", head), h("tbody", body)));
}

// `source` is a page from the server, or all rows. `name` prefixes the list's parameters, and is empty for the list that
// a `searchForm` filters. The first click sorts numbers, and keys with a minus sign, in descending order.
export function list(name, source, columns, ifEmpty = "None") {
  const key = (parameter) => (name ? `${name}.${parameter}` : parameter);
  const given = (parameter) => route().parameters[key(parameter)];
  const query = given("q") ?? "";
  const page = Array.isArray(source) ? localPage(source, { q: query, sort: given("sort"), start: given("start") }) : source;

  function heading([title, , kind, sortKey]) {
    if (!sortKey) return title;
    const column = sortKey.replace(/^-/, "");
    const arrow = { [column]: " ↑", [`-${column}`]: " ↓" }[page.sort];
    const isDescending = arrow ? page.sort === column : kind === "number" || sortKey !== column;
    const href = here({ [key("sort")]: isDescending ? `-${column}` : column, [key("start")]: null });
    return attributes(h(arrow ? "a.sorted" : "a", title, arrow), { href, "data-key": key(column) });
  }

  const hasFilter = name && (query || page.total == null || page.total > SHORT);
  return h("div.list",
    hasFilter && filterForm(key("q"), key("start"), query),
    table(page.rows, columns, query ? "Nothing matches." : ifEmpty, heading),
    pager(page, key("start")));
}

export const field = (name, value, placeholder) =>
  attributes(h("input"), { name, type: "search", value, placeholder, "aria-label": placeholder, "data-key": name });

function filterForm(queryKey, startKey, query) {
  const input = field(queryKey, query, "Filter");
  const form = h("form.filter", input);
  form.onsubmit = (event) => {
    event.preventDefault();
    input.defaultValue = input.value;
    go(here({ [queryKey]: input.value, [startKey]: null }));
  };
  return form;
}

// A `total` of null means that an unknown number of rows follows.
function pager({ total, start, size }, startKey) {
  const hasNext = total == null || start + size < total;
  if (!start && !hasNext) return null;
  const to = (label, first) => attributes(h("a", label), { href: here({ [startKey]: first }), "data-key": startKey + label });
  const range = `${number(start + 1)} to ${number(hasNext ? start + size : total)}`;
  return h("div.row.spread.pager",
    h("span", start > 0 && to("← Previous", Math.max(start - size, 0))),
    muted(total == null ? `${range}; more follow` : `${range} of ${number(total)}`),
    h("span", hasNext && to("Next →", start + size)));
}

// `choices` maps a parameter to its [value, label] pairs.
export function searchForm(view, parameters, placeholder, choices) {
  const selects = Object.entries(choices).map(([name, options]) => {
    const chosen = parameters[name] ?? options[0]?.[0] ?? "";
    if (!options.some(([value]) => value === chosen)) options.push([chosen]);
    const select = h("select", options.map(([value, label = value]) => attributes(h("option", label), { value })));
    select.value = chosen;
    select.onchange = () => form.requestSubmit();
    return attributes(select, { name, "aria-label": name, "data-key": name });
  });
  const form = h("form.row", h("h1", sentence(view)), selects, field("q", parameters.q ?? "", placeholder), h("button", "Search"));
  form.onsubmit = (event) => {
    event.preventDefault();
    go(here({ ...Object.fromEntries(new FormData(form)), start: null }));
  };
  return form;
}

export const nameSearch = (view, placeholder) => (data, parameters) =>
  searchForm(view, parameters, placeholder, data.namespaces ? { namespace: data.namespaces.map((name) => [name]) } : {});

// A link to a page in the current namespace.
export const named = (view, name, label = h("b", name || '""')) => link(label, view, { namespace: route().parameters.namespace, name });
