// SVG time series charts of the last hour.
import { el, setText, svg } from "./dom.js";
import { formatTime } from "./format.js";

// In seconds. Points that are more than maxPointGap apart are not connected by a line.
const minute = 60,
  maxPointGap = 12;
const padding = { top: 10, right: 8, bottom: 22, left: 54 };

/**
 * Chart plots points of the form {time, values: {column: value}}. Each series is {column, name,
 * color, area}, where color selects the CSS class "c-" + color. The y-axis runs from 0 to at least
 * minYRange. limit is an optional function that returns the value of a horizontal threshold line.
 * A series with optional: true is left out of the legend while all of its values are 0.
 */
export class Chart {
  constructor({ title, series, stacked = false, format, minYRange = 1, limit }) {
    Object.assign(this, {
      title,
      series,
      stacked,
      format,
      minYRange,
      limit,
      points: [],
      cursorIndex: null,
    });

    this.legend = series.map((s) => {
      const value = el("b", {}, "–");
      return {
        value,
        element: el(
          "span",
          { class: "legend-item" },
          el("i", { class: "c-" + s.color }),
          s.name + " ",
          value,
        ),
      };
    });

    this.cursorLabel = el("span", { class: "legend-item" });
    this.plot = svg("svg", { class: "plot", tabindex: "0", role: "img", "aria-label": title });
    this.element = el(
      "figure",
      { class: "card chart" },
      el(
        "figcaption",
        {},
        el("h3", {}, title),
        ...this.legend.map((item) => item.element),
        this.cursorLabel,
      ),
      this.plot,
    );

    this.plot.addEventListener("pointermove", (event) =>
      this.moveCursorTo(
        (event.clientX - this.plot.getBoundingClientRect().left - padding.left) /
          this.size.innerWidth,
      ),
    );
    this.plot.addEventListener("pointerleave", () => {
      this.cursorIndex = null;
      this.render();
    });
    this.plot.addEventListener("blur", () => {
      this.cursorIndex = null;
      this.render();
    });
    this.plot.addEventListener("keydown", (event) => this.handleKey(event));
    new ResizeObserver(() => this.render()).observe(this.plot);
  }

  /** size has the pixel dimensions of the plot. The inner dimensions exclude the padding. */
  get size() {
    const box = this.plot.getBoundingClientRect();
    return {
      innerWidth: Math.max(10, box.width - padding.left - padding.right),
      innerHeight: Math.max(10, box.height - padding.top - padding.bottom),
      width: box.width,
      height: box.height,
    };
  }

  /** moveCursorTo selects the point nearest to a position from 0 (left edge) to 1 (right edge). */
  moveCursorTo(position) {
    if (!this.points.length) return;
    const time = this.startTime + position * (this.endTime - this.startTime);
    let nearest = 0;
    this.points.forEach((p, i) => {
      if (Math.abs(p.time - time) < Math.abs(this.points[nearest].time - time)) nearest = i;
    });
    this.cursorIndex = nearest;
    this.render();
  }

  handleKey(event) {
    const lastIndex = this.points.length - 1;
    const step = {
      ArrowLeft: -1,
      ArrowRight: 1,
      PageUp: -12,
      PageDown: 12,
      Home: -Infinity,
      End: Infinity,
    }[event.key];
    if (event.key === "Escape") this.cursorIndex = null;
    else if (step && lastIndex >= 0)
      this.cursorIndex = Math.min(lastIndex, Math.max(0, (this.cursorIndex ?? lastIndex) + step));
    else return;

    event.preventDefault();
    this.render();
  }

  /** update replaces the chart's points. now is the current time in Unix seconds. */
  update(points, now) {
    // Keep the cursor at the same timestamp, although its index changes as old points expire.
    if (this.cursorIndex !== null && this.points[this.cursorIndex]) {
      const time = this.points[this.cursorIndex].time;
      this.cursorIndex = points.findIndex((p) => p.time === time);
      if (this.cursorIndex < 0) this.cursorIndex = null;
    }

    // update runs every second. Skip rendering unless there is a new point or the time axis has
    // moved by at least one pixel.
    if (
      this.rendered &&
      points.at(-1)?.time === this.rendered.lastPointTime &&
      now - this.endTime < (this.endTime - this.startTime) / this.rendered.width
    )
      return;

    this.points = points;
    this.endTime = now;
    const oldestAge = points.length ? now - points[0].time : 0;
    const timeRange = oldestAge > 14 * minute ? 60 * minute : 15 * minute;
    this.startTime = now - timeRange;
    this.render();
  }

  render() {
    const size = this.size,
      points = this.points;
    if (!this.endTime || size.width < 60) return;
    this.rendered = { lastPointTime: points.at(-1)?.time, width: size.innerWidth };

    const plottedValue = (p, i) =>
      this.stacked
        ? this.series.slice(0, i + 1).reduce((sum, s) => sum + (p.values[s.column] ?? 0), 0)
        : (p.values[this.series[i].column] ?? 0);
    let maxValue = this.minYRange;
    for (const p of points)
      if (p.time >= this.startTime)
        for (let i = 0; i < this.series.length; i++)
          maxValue = Math.max(maxValue, plottedValue(p, i));
    const { axisMax, ticks } = computeYAxis(maxValue);

    const x = (time) =>
      padding.left + ((time - this.startTime) / (this.endTime - this.startTime)) * size.innerWidth;
    const y = (value) =>
      padding.top + size.innerHeight - (Math.min(value, axisMax) / axisMax) * size.innerHeight;

    const axisElements = ticks.flatMap((tick) => [
      svg("line", {
        class: "grid",
        x1: padding.left,
        x2: padding.left + size.innerWidth,
        y1: y(tick),
        y2: y(tick),
      }),
      svg(
        "text",
        { x: padding.left - 7, y: y(tick) + 4, "text-anchor": "end" },
        this.format(tick, true),
      ),
    ]);

    const labelInterval =
      (size.innerWidth < 380 ? 2 : 1) *
      (this.endTime - this.startTime > 20 * minute ? 15 * minute : 5 * minute);
    for (
      let time = Math.ceil(this.startTime / labelInterval) * labelInterval;
      time <= this.endTime;
      time += labelInterval
    ) {
      if (x(time) < padding.left + 14 || x(time) > padding.left + size.innerWidth - 14) continue;
      axisElements.push(
        svg(
          "text",
          { x: x(time), y: size.height - 5, "text-anchor": "middle" },
          formatTime(time * 1000),
        ),
      );
    }

    const segments = splitAtGaps(points.filter((p) => p.time >= this.startTime));
    const shapes = [];
    for (let i = this.series.length - 1; i >= 0; i--) {
      const series = this.series[i];
      const isAllZero = !points.some((p) => p.values[series.column] > 0);
      this.legend[i].element.hidden = isAllZero && Boolean(series.optional);
      if (isAllZero) continue;
      for (const segment of segments) {
        const line = segment
          .map(
            (p, n) =>
              (n ? "L" : "M") + x(p.time).toFixed(1) + " " + y(plottedValue(p, i)).toFixed(1),
          )
          .join("");
        if (series.area) {
          const baseline =
            this.stacked && i > 0
              ? [...segment]
                  .reverse()
                  .map(
                    (p) => "L" + x(p.time).toFixed(1) + " " + y(plottedValue(p, i - 1)).toFixed(1),
                  )
                  .join("")
              : `L${x(segment.at(-1).time).toFixed(1)} ${y(0)}L${x(segment[0].time).toFixed(1)} ${y(0)}`;
          shapes.push(
            svg("path", {
              class: `area ${this.stacked ? "stacked" : ""} c-${series.color}`,
              d: line + baseline + "Z",
            }),
          );
        }
        if (!this.stacked) shapes.push(svg("path", { class: "trace c-" + series.color, d: line }));
      }
    }

    if (this.limit && this.limit() <= axisMax)
      shapes.push(
        svg("line", {
          class: "limit",
          x1: padding.left,
          x2: padding.left + size.innerWidth,
          y1: y(this.limit()),
          y2: y(this.limit()),
        }),
      );

    const selected = points[this.cursorIndex ?? points.length - 1];
    if (this.cursorIndex !== null && selected)
      shapes.push(
        svg("line", {
          class: "cursor",
          x1: x(selected.time),
          x2: x(selected.time),
          y1: padding.top,
          y2: padding.top + size.innerHeight,
        }),
      );

    if (!points.length)
      axisElements.push(
        svg(
          "text",
          {
            x: padding.left + size.innerWidth / 2,
            y: padding.top + size.innerHeight / 2 + 4,
            "text-anchor": "middle",
          },
          "Data will appear in a few seconds.",
        ),
      );

    this.plot.replaceChildren(...axisElements, ...shapes);
    this.series.forEach((s, i) =>
      setText(this.legend[i].value, selected ? this.format(selected.values[s.column] ?? 0) : "–"),
    );
    setText(
      this.cursorLabel,
      this.cursorIndex !== null && selected ? "at " + formatTime(selected.time * 1000) : "",
    );
    this.plot.setAttribute("aria-label", this.ariaLabel(selected));
  }

  /** ariaLabel describes the selected point and the peak of each series for screen readers. */
  ariaLabel(selected) {
    if (!selected) return this.title + ": no data yet.";
    const peak = (column) =>
      this.points.reduce((max, p) => Math.max(max, p.values[column] ?? 0), 0);
    return (
      `${this.title}, ${this.cursorIndex === null ? "now" : "at " + formatTime(selected.time * 1000)}: ` +
      this.series
        .map(
          (s) =>
            `${s.name} ${this.format(selected.values[s.column] ?? 0)} (peak ${this.format(peak(s.column))})`,
        )
        .join(", ") +
      "."
    );
  }
}

/** splitAtGaps splits points into continuous segments. Gaps occur while the node is not running. */
function splitAtGaps(points) {
  const segments = [];
  for (const point of points) {
    const segment = segments.at(-1);
    if (segment && point.time - segment.at(-1).time <= maxPointGap) segment.push(point);
    else segments.push([point]);
  }
  return segments;
}

/**
 * computeYAxis returns a round axis maximum of at least maxValue, and ticks that divide the axis
 * into two to four round steps.
 */
function computeYAxis(maxValue) {
  const magnitude = 10 ** Math.floor(Math.log10(maxValue / 3));
  const step =
    [1, 2, 2.5, 5, 10]
      .map((factor) => factor * magnitude)
      .find((candidate) => candidate * 3.9 >= maxValue) ?? 10 * magnitude;
  const stepCount = Math.max(2, Math.ceil(maxValue / step));
  return {
    axisMax: stepCount * step,
    ticks: Array.from({ length: stepCount + 1 }, (_, i) => i * step),
  };
}
