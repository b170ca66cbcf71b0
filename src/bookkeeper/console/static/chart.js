// Line charts over time. A value that was not measured is a gap, not a zero.

import { attributes, card, clock, empty, fill, h } from "./dom.js";

const WIDTH = 290, HEIGHT = 140, LEFT = 44, TOP = 6, BOTTOM = 120;
const TONES = ["accent", "second"];

const svg = (tag, values, ...children) =>
  fill(attributes(document.createElementNS("http://www.w3.org/2000/svg", tag), values), children);

function axisLimit(maximum) {
  const unit = 10 ** Math.floor(Math.log10(maximum || 2));
  return unit * [2, 3, 4, 6, 8, 10].find((step) => step * unit >= maximum * 0.999);
}

function measuredRuns(points, key) {
  const runs = [[]];
  for (const point of points) {
    if (point[key] != null) runs.at(-1).push(point);
    else runs.push([]);
  }
  return runs.filter((run) => run.length);
}

// `series` maps keys of the points to their labels.
export function chart(title, points, series, format) {
  const keys = Object.keys(series);
  const values = points.flatMap((point) => keys.map((key) => point[key]).filter((value) => value != null));
  if (points.length < 2 || !values.length) return card(title, "", empty("No measurements"));
  const [start, end, limit] = [points[0].time, points.at(-1).time, axisLimit(Math.max(...values))];
  const x = (point) => LEFT + ((WIDTH - LEFT) * (point.time - start)) / (end - start || 1);
  const y = (value) => BOTTOM - ((BOTTOM - TOP) * value) / limit;
  const [legend, time, cursor] = [h("div.row.legend"), h("span"), svg("line", { class: "cursor", y1: TOP, y2: BOTTOM })];
  const plot = svg(
    "svg",
    { class: "chart", viewBox: `0 0 ${WIDTH} ${HEIGHT}`, role: "img", "aria-label": title },
    [0, limit / 2, limit].map((value) => [
      svg("line", { x1: LEFT, x2: WIDTH, y1: y(value), y2: y(value) }),
      svg("text", { x: LEFT - 6, y: y(value) + 3, "text-anchor": "end" }, format(value)),
    ]),
    svg("text", { x: LEFT, y: HEIGHT - 4 }, clock(start)),
    svg("text", { x: WIDTH, y: HEIGHT - 4, "text-anchor": "end" }, clock(end)),
    keys.map((key, index) =>
      measuredRuns(points, key).map((run) => {
        const line = `M${run.map((point) => `${x(point)} ${y(point[key])}`).join("L")}h0`;
        const area = `${line}V${BOTTOM}H${x(run[0])}Z`;
        return svg("g", { class: TONES[index] }, svg("path", { class: "area", d: area }), svg("path", { class: "line", d: line }));
      }),
    ),
    cursor,
  );
  function select(hovered) {
    const point = hovered ?? points.at(-1);
    fill(legend, keys.map((key, index) => h(`span.${TONES[index]}`, `${series[key]} `, h("b", format(point[key])))));
    fill(time, hovered && clock(point.time));
    attributes(cursor, { x1: x(point), x2: x(point), opacity: hovered ? 1 : 0 });
  }
  plot.onpointermove = (event) => {
    const box = plot.getBoundingClientRect();
    select(points.find((point) => x(point) >= ((event.clientX - box.left) / box.width) * WIDTH));
  };
  plot.onpointerleave = () => select();
  select();
  return card(title, time, legend, plot);
}
