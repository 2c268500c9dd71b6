// A line chart over time. Its legend has the values at the cursor, or else the latest ones.
//
// Positions are percentages, and the lines are stretched, so that a chart fits any width without being redrawn.

import { dot, fill, h, svg } from './dom.js';

/**
 * @typedef {object} Series
 * @property {string} label
 * @property {(number | null)[]} values one per step, null where nothing was measured
 * @property {number} [colour] by default, its position in the chart
 */

/**
 * What all charts share.
 * @typedef {object} TimeAxis
 * @property {number} start in milliseconds since 1970
 * @property {number} step in milliseconds
 * @property {number} length in steps
 * @property {number} tick milliseconds between labels
 * @property {{ at: number, label: string }[]} leaders the step at which a node became the leader
 */

/** The number of `.series-N` in style.css. */
const COLOURS = 6;
/** How many characters fit across a plot on a phone. */
const NARROWEST = 42;

/**
 * @param {Series} series
 * @param {number} position
 */
const colourOf = ({ colour }, position) => `series-${(colour ?? position) % COLOURS}`;

export class Chart {
  /**
   * @param {string} title
   * @param {(value: number) => string} format
   * @param {(at: number | null) => void} oncursor gets the step that the user points at
   */
  constructor(title, format, oncursor) {
    this.format = format;
    /** @type {TimeAxis} */
    this.axis = { start: 0, step: 0, length: 0, tick: 0, leaders: [] };
    /** @type {Series[]} */
    this.series = [];
    /** @type {number | null} */
    this.at = null;
    /** The value at the upper edge. */
    this.top = 1;
    this.time = h('small', {});
    this.legend = h('ul', { class: 'legend' });
    this.cursor = svg('g', { class: 'cursor' });
    const move = (/** @type {number} */ at) => oncursor(Math.max(0, Math.min(this.axis.length - 1, Math.round(at))));
    const point = (/** @type {PointerEvent} */ event) => {
      const { left, width } = this.plot.getBoundingClientRect();
      move(((event.clientX - left) / width) * (this.axis.length - 1));
    };
    this.plot = h('div', {
      class: 'plot',
      role: 'img',
      'aria-label': `${title} over time; the arrow keys select a time`,
      tabindex: 0,
      onpointerdown: point,
      onpointermove: point,
      // A finger leaves when it is lifted, which is when its owner can read.
      onpointerleave: (/** @type {PointerEvent} */ event) => event.pointerType !== 'touch' && oncursor(null),
      onblur: () => this.at !== null && !document.querySelector('.plot:hover') && oncursor(null),
      onkeydown: (/** @type {KeyboardEvent} */ event) => {
        const by = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
        if (by) move((this.at ?? this.axis.length) + by);
      },
    });
    this.element = h('figure', { class: 'chart' }, h('figcaption', {}, h('h3', {}, title), this.time), this.legend, this.plot);
  }

  /**
   * @param {TimeAxis} axis
   * @param {Series[]} series
   * @param {string} [empty] shown if there is no value
   */
  draw(axis, series, empty = 'Nothing was measured') {
    const greatest = Math.max(-1, ...series.map(({ values }) => Math.max(...values.map((value) => value ?? -1))));
    this.axis = axis;
    this.series = greatest < 0 ? [] : series;
    this.top = roundUp(greatest > 0 ? greatest : 10);
    const { top } = this;
    const levels = [0, 0.5, 1].flatMap((part) => {
      const y = `${100 - part * 100}%`;
      const label = greatest < 0 ? '' : part === 0 ? '0' : this.format(part * top);
      return [svg('line', { class: 'grid-line', x2: '100%', y1: y, y2: y }), svg('text', { class: 'level', x: -8, y }, label)];
    });
    const times = ticks(axis).flatMap((time) => {
      const x = this.x((time - axis.start) / axis.step);
      return [svg('line', { class: 'grid-line', x1: x, x2: x, y2: '100%' }), svg('text', { class: 'time', x, y: '100%', dy: 16 }, clock(time))];
    });
    const leaders = axis.leaders.flatMap(({ at, label }, n) => {
      const x = this.x(at);
      // The name ends at its line, unless it would reach the previous one.
      const hasRoom = (at - (axis.leaders[n - 1]?.at ?? 0)) / axis.length > (label.length + 3) / NARROWEST;
      const text = svg('text', { class: 'leader', x, dx: -4, y: -5 }, hasRoom ? `★ ${label}` : '');
      return [svg('line', { class: 'leader-change', x1: x, x2: x, y1: -14, y2: '100%' }), text];
    });
    const lines = svg(
      'svg',
      { viewBox: `0 ${-top} ${axis.length - 1} ${top}`, preserveAspectRatio: 'none', 'stroke-width': axis.length > 400 ? 1 : 1.6 },
      ...this.series.map((one, n) => svg('path', { class: `line ${colourOf(one, n)}`, d: path(one.values) })),
    );
    const note = svg('text', { class: 'time', x: '50%', y: '35%' }, greatest < 0 ? empty : '');
    fill(this.plot, svg('svg', { 'aria-hidden': 'true' }, ...levels, ...times, lines, ...leaders, note, this.cursor));
  }

  /** @param {number} at a step */
  x(at) {
    return `${(100 * at) / (this.axis.length - 1)}%`;
  }

  /** @param {number | null} at the step under the cursor */
  showValues(at) {
    this.at = at;
    const { start, step, length, leaders } = this.axis;
    const shown = at ?? length - 1;
    const x = this.x(shown);
    const points = this.series.map((one, n) => ({ label: one.label, value: one.values[shown] ?? null, colour: colourOf(one, n) }));
    const entry = (/** @type {typeof points[0]} */ { label, value, colour }) =>
      h('li', {}, dot(colour), label, h('b', {}, value === null ? '–' : this.format(value)));
    fill(this.legend, ...points.map(entry));
    const marks = points.flatMap(({ value, colour }) =>
      value === null ? [] : [svg('circle', { class: colour, cx: x, cy: `${100 - (100 * value) / this.top}%`, r: 3.5 })],
    );
    fill(this.cursor, ...(at === null ? [] : [svg('line', { x1: x, x2: x, y2: '100%' }), ...marks]));
    // A step can be narrower than a pixel.
    const distance = (/** @type {{ at: number }} */ change) => Math.abs(change.at - shown);
    const [near] = leaders.filter((change) => distance(change) <= length / 100).sort((one, other) => distance(one) - distance(other));
    fill(this.time, at !== null && `${clock(start + at * step, step < 60_000)}${near ? ` · new leader ${near.label}` : ''}`);
  }
}

/**
 * An SVG path that is interrupted at each gap. A value between two gaps is a dot.
 * @param {(number | null)[]} values
 */
export function path(values) {
  const follows = (/** @type {number} */ at) => typeof values[at - 1] === 'number';
  return values.map((value, at) => (value === null ? '' : follows(at) ? `L${at} ${-value}` : `M${at} ${-value}h0`)).join('');
}

/**
 * The times that get a label: round ones in the browser's time zone.
 * @param {TimeAxis} axis
 */
function ticks({ start, step, length, tick }) {
  const offset = new Date(start).getTimezoneOffset() * 60_000;
  const all = [];
  for (let time = Math.ceil((start - offset) / tick) * tick + offset; time <= start + (length - 1) * step; time += tick) all.push(time);
  return all;
}

/** @param {number} time */
function clock(time, withSeconds = false) {
  return new Date(time).toLocaleTimeString([], { hourCycle: 'h23', timeStyle: withSeconds ? 'medium' : 'short' });
}

/**
 * The next number that is round, as is its half.
 * @param {number} value
 */
function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return ([1, 2, 3, 4, 6, 8].find((step) => step * power >= value) ?? 10) * power;
}
