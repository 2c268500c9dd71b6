// The cluster's commits, latency and lag over time, and its apps' responses, as the node has recorded them. The charts share
// one cursor.

import { reason } from './api.js';
import { Chart } from './chart.js';
import { button, fill, h } from './dom.js';
import { nodeName } from './members.js';
import { readSettings, writeSettings } from './store.js';

/** @typedef {(number | null)[]} Values */

/**
 * @typedef {object} History as `/metrics/history` has it
 * @property {number} start
 * @property {number} step_ms
 * @property {Values} commits_per_second
 * @property {Values} latency_p50_ms
 * @property {Values} latency_p99_ms
 * @property {Record<string, Values>} lag_ms by node id
 * @property {Values} archive_lag_ms
 * @property {Record<string, Values>} [responses_per_second] by status class; empty unless an app has a proxy
 * @property {Values} [response_p50_ms]
 * @property {Values} [response_p99_ms]
 * @property {Record<string, number>} leader_changes the new leader's id, by step
 * @property {Record<string, string>} names by node id
 */

/** The ranges, with the minutes between two labels of the time axis. */
const RANGES = new Map([['5m', 1], ['1h', 15], ['6h', 60], ['24h', 240]]);
/** The status classes, with their colours. Others than 2xx and 5xx get a line only once they occur. */
const STATUS_CLASSES = [
  { name: '1xx', colour: 5 },
  { name: '2xx', colour: 0, isAlwaysShown: true },
  { name: '3xx', colour: 3 },
  { name: '4xx', colour: 1 },
  { name: '5xx', colour: 4, isAlwaysShown: true },
  { name: 'none', label: 'no response', colour: 2 },
];
/** How often the node takes a sample, in milliseconds. */
const REFRESH_INTERVAL = 5000;

/** @param {number} value */
const number = (value) => value.toLocaleString('en', value < 100 ? { maximumSignificantDigits: 2 } : { maximumFractionDigits: 0 });

/** @param {number} ms */
function duration(ms) {
  if (ms < 1000) return `${number(ms)} ms`;
  return ms < 600_000 ? `${number(ms / 1000)} s` : `${number(ms / 60_000)} min`;
}

export class Plots {
  /** @param {import('./api.js').Api} api */
  constructor(api) {
    this.api = api;
    /** The step under the cursor. @type {number | null} */
    this.at = null;
    this.requestedAt = -Infinity;
    const oncursor = (/** @type {number | null} */ at) => this.showValues(at);
    this.charts = {
      commits: new Chart('Commits per second', number, oncursor),
      latency: new Chart('Commit latency', duration, oncursor),
      lag: new Chart('Replication lag', duration, oncursor),
      archive: new Chart('Archive lag', duration, oncursor),
    };
    /** They are on the page only if an app has a proxy. */
    this.appCharts = {
      responses: new Chart('App responses per second', number, oncursor),
      latency: new Chart('App response latency', duration, oncursor),
    };
    this.grid = h('div', { class: 'charts' }, ...Object.values(this.charts).map(({ element }) => element));
    this.ranges = h('div', { class: 'tabs', role: 'group', 'aria-label': 'Time range' });
    this.ranges.append(...[...RANGES.keys()].map((range) => button(null, range, () => this.select(range))));
    this.error = h('span', { class: 'error' });
    this.element = h(
      'section',
      {},
      h('header', { class: 'bar' }, h('h2', {}, 'Metrics'), this.error, this.ranges),
      this.grid,
    );
    const { range } = readSettings();
    this.range = RANGES.has(range) ? range : '5m';
  }

  /** @param {string} range */
  select(range) {
    writeSettings({ range });
    [this.range, this.at, this.requestedAt] = [range, null, -Infinity];
    this.update();
  }

  /** Reads the history again, if there can be a new sample. */
  async update() {
    const now = performance.now();
    if (now - this.requestedAt < REFRESH_INTERVAL) return;
    this.requestedAt = now;
    const { range } = this;
    for (const one of this.ranges.children) one.setAttribute('aria-pressed', String(one.textContent === range));
    try {
      const history = await this.api.json(`/metrics/history?range=${range}`);
      // The response to a later request may have come first.
      if (this.requestedAt !== now) return;
      this.draw(history);
      fill(this.error);
    } catch (why) {
      fill(this.error, `Not up to date. ${reason(why)}`);
    }
  }

  /** @param {History} history */
  draw(history) {
    const label = (/** @type {string | number} */ id) => nodeName(history.names, id);
    const axis = {
      start: history.start,
      step: history.step_ms,
      length: history.commits_per_second.length,
      tick: (RANGES.get(this.range) ?? 1) * 60_000,
      leaders: Object.entries(history.leader_changes).map(([at, id]) => ({ at: Number(at), label: label(id) })),
    };
    const { commits, latency, lag, archive } = this.charts;
    commits.draw(axis, [{ label: 'all nodes', values: history.commits_per_second }]);
    const quantiles = [{ label: 'p50', values: history.latency_p50_ms }, { label: 'p99', values: history.latency_p99_ms }];
    latency.draw(axis, quantiles, 'No commit was measured');
    const nodes = Object.entries(history.lag_ms).map(([id, values]) => ({ label: label(id), values }));
    lag.draw(axis, nodes.sort((one, other) => one.label.localeCompare(other.label, 'en', { numeric: true })));
    archive.draw(axis, [{ label: 'upload', values: history.archive_lag_ms }], this.api.session.has_archive ? undefined : 'No archive');
    this.drawResponses(axis, history);
    this.showValues(this.at);
  }

  /**
   * @param {import('./chart.js').TimeAxis} axis
   * @param {History} history
   */
  drawResponses(axis, { responses_per_second: rates = {}, response_p50_ms: p50 = [], response_p99_ms: p99 = [] }) {
    const { responses, latency } = this.appCharts;
    if (Object.keys(rates).length === 0) {
      responses.element.remove();
      latency.element.remove();
      return;
    }
    if (!responses.element.parentElement) this.grid.prepend(responses.element, latency.element);
    const classes = STATUS_CLASSES.map((one) => ({ label: one.name, values: rates[one.name] ?? [], ...one }));
    responses.draw(axis, classes.filter(({ isAlwaysShown, values }) => isAlwaysShown || values.some(Boolean)));
    latency.draw(axis, [{ label: 'p50', values: p50 }, { label: 'p99', values: p99 }], 'No request was measured');
  }

  /** @param {number | null} at */
  showValues(at) {
    this.at = at;
    const charts = [...Object.values(this.charts), ...Object.values(this.appCharts)];
    for (const chart of charts) if (chart.axis.length > 0) chart.showValues(at);
  }
}
