// A small chart of how a number went.

import { h, svg } from './dom.js';

const WIDTH = 600;
const HEIGHT = 90;

/**
 * @param {{ at: number, rate: number }[]} points
 * @param {number} capacity how many fit
 * @param {string} label what it shows, for screen readers
 */
export function chart(points, capacity, label) {
  const top = scale(Math.max(1, ...points.map(({ rate }) => rate)));
  const x = (/** @type {number} */ at) => WIDTH - (points.length - 1 - at) * (WIDTH / (capacity - 1));
  const y = (/** @type {number} */ rate) => HEIGHT - (rate / top) * (HEIGHT - 4);
  const line = points
    .map(({ rate }, at) => `${at === 0 ? 'M' : 'L'}${x(at).toFixed(1)} ${y(rate).toFixed(1)}`)
    .join('');
  const grid = [0.5, 1].map((part) => svg('path', { class: 'grid-line', d: `M0 ${y(part * top)}H${WIDTH}` }));
  const area =
    points.length > 1
      ? [
          svg('path', { class: 'area', d: `${line}V${HEIGHT}H${x(0).toFixed(1)}z` }),
          svg('path', { class: 'line', d: line }),
        ]
      : [];
  // The lines are stretched to the width of the page; the numbers aren't.
  const lines = svg(
    'svg',
    { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: 'none', 'aria-hidden': 'true' },
    ...grid,
    ...area,
  );
  const numbers = [1, 0.5].map((part) => h('span', {}, (part * top).toLocaleString('en')));
  return h('div', { class: 'chart', role: 'img', 'aria-label': label }, lines, ...numbers);
}

/**
 * The next round number.
 * @param {number} value
 */
function scale(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return ([1, 2, 5, 10].find((step) => step * power >= value) ?? 10) * power;
}
