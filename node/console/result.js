// Results of statements as they come: rows in a grid, plans as a tree, errors in words.

import { yieldToBrowser } from './api.js';
import { showValue } from './cell.js';
import { button, fill, h } from './dom.js';
import { notify } from './dialog.js';
import { Grid } from './grid.js';
import { planTree } from './plan.js';
import { exportRows } from './save.js';
import { changesRows } from './sql.js';
import { compare, count } from './value.js';

/** @typedef {import('./value.js').Value} Value */
/** @typedef {import('./response.js').Summary} Summary */
/** @typedef {import('./grid.js').Order} Order */

/** More of one result isn't kept, in rows and about in bytes: the browser would run out of memory. */
const MAX_ROWS = 1_000_000;
const MAX_BYTES = 512 * 1024 * 1024;
/** About what a value takes beside its text or bytes. */
const CELL = 32;

/** One statement's result. */
export class Result {
  /**
   * @param {string} sql
   * @param {() => void} ongrown is called at most once a frame
   */
  constructor(sql, ongrown) {
    this.sql = sql;
    this.ongrown = ongrown;
    /** @type {string[] | null} */
    this.columns = null;
    /** @type {string[]} */
    this.types = [];
    /** @type {Value[][]} */
    this.rows = [];
    /** About how much memory they take. */
    this.bytes = 0;
    /** @type {Summary} */
    this.summary = {};
    /** @type {'running' | 'done' | 'failed' | 'cancelled'} */
    this.state = 'running';
    /** There were more rows than are kept. */
    this.isCut = false;
    this.isUpdateScheduled = false;
    /** Undoes what the statement has changed, if that can be done. @type {(() => void) | null} */
    this.undo = null;
  }

  /**
   * @param {string[]} columns
   * @param {string[]} types
   */
  begin(columns, types) {
    this.columns = columns;
    this.types = types;
    this.grown();
  }

  /**
   * Keeps a row.
   * @param {Value[]} row
   * @returns {boolean} whether more rows fit
   */
  add(row) {
    this.rows.push(row);
    this.grown();
    for (const value of row) {
      this.bytes += CELL + (typeof value === 'string' || value instanceof Uint8Array ? value.length : 0);
    }
    this.isCut = this.rows.length >= MAX_ROWS || this.bytes >= MAX_BYTES;
    return !this.isCut;
  }

  /** @param {Summary} summary */
  end(summary) {
    this.summary = summary;
    if (this.state === 'running') this.state = summary.error ? 'failed' : 'done';
    this.grown();
  }

  /** @param {string} message */
  fail(message) {
    this.end({ ...this.summary, error: message });
  }

  grown() {
    if (this.isUpdateScheduled) return;
    this.isUpdateScheduled = true;
    requestAnimationFrame(() => {
      this.isUpdateScheduled = false;
      this.ongrown();
    });
  }

  /** What came of it, in a few words. */
  get outcome() {
    const { error, rows_affected: changed } = this.summary;
    if (this.state === 'running') return this.columns ? `${count(this.rows.length, 'row')} so far…` : 'Running…';
    if (this.state === 'cancelled') return 'Cancelled';
    if (error) return 'Error';
    if (this.columns) return `${this.isCut ? 'First ' : ''}${count(this.rows.length, 'row')}`;
    return changed || changesRows(this.sql) ? `${count(changed ?? 0, 'row')} changed` : 'Done';
  }
}

/** Shows a result, and follows it while it grows. */
export class ResultView {
  /** @param {Result} result */
  constructor(result) {
    this.result = result;
    this.element = h('section', { class: 'result', 'aria-label': 'Result' });
    this.status = h('span', { class: 'status', role: 'status' });
    this.message = h('p', { class: 'error', role: 'alert', hidden: true });
    this.tools = h('span', { class: 'row-of-buttons' });
    this.undo = button('undo', 'Undo…', () => result.undo?.(), {
      hidden: true,
      title: 'Preview and undo these changes',
    });
    this.foot = h(
      'footer',
      { class: 'foot' },
      h('span', { class: 'row-of-buttons' }, this.status, this.undo),
      this.tools,
    );
    /** @type {Grid | null} */
    this.grid = null;
    /** The rows by which the grid goes, where it is sorted. @type {Value[][] | null} */
    this.sorted = null;
    fill(this.element, this.message, this.foot);
    this.update();
  }

  update() {
    const { result } = this;
    const { summary } = result;
    if (result.columns && !this.grid) this.showRows(result.columns);
    this.grid?.update();
    this.message.hidden = !summary.error;
    if (summary.error) fill(this.message, summary.error, hint(summary.error));
    const last = summary.last_insert_id ? `last insert rowid ${summary.last_insert_id}` : '';
    const time = summary.time === undefined ? '' : duration(Number(summary.time));
    const cut = result.isCut ? 'result truncated; use quire shell --csv to export all rows' : '';
    fill(this.status, [result.outcome, last, time, cut].filter(Boolean).join(' · '));
    this.undo.hidden = !result.undo;
    this.tools.hidden = result.state === 'running' || !result.columns;
  }

  /** @param {string[]} columns */
  showRows(columns) {
    const { result } = this;
    if (isPlan(columns)) {
      const tree = h('div', { class: 'plan' });
      this.element.prepend(tree);
      const show = () => fill(tree, planTree(result.rows));
      this.grid = /** @type {any} */ ({ update: show });
      return;
    }
    /** @type {import('./grid.js').Source} */
    const source = {
      label: 'Result rows',
      columns: columns.map((name, at) => ({ name, type: result.types[at] ?? '' })),
      length: () => result.rows.length,
      row: (at) => (this.sorted ?? result.rows)[at],
      order: null,
      onsort: (column) => this.sort(source, column),
      onopen: ({ row, column }) => showValue(columns[column] ?? '', source.row(row)?.[column] ?? null, null),
    };
    this.grid = new Grid(source);
    this.element.prepend(this.grid.element);
    const download = () => exportRows('result', async () => ({ names: columns, rows: this.sorted ?? result.rows }));
    fill(this.tools, button('download', 'Export…', download, { title: 'Download the rows as CSV or JSON' }));
  }

  /**
   * Sorts by a column: upwards, downwards, as it was.
   * @param {import('./grid.js').Source} source
   * @param {number} column
   */
  async sort(source, column) {
    if (this.result.state === 'running') {
      notify('Rows can be sorted when the query has finished.');
      return;
    }
    const { order } = source;
    source.order =
      order?.column !== column ? { column, isDown: false } : order.isDown ? null : { column, isDown: true };
    const sign = source.order?.isDown ? -1 : 1;
    await yieldToBrowser();
    this.sorted = source.order
      ? [...this.result.rows].sort((one, other) => sign * compare(one[column] ?? null, other[column] ?? null))
      : null;
    this.grid?.update();
  }
}

/** @param {string[]} columns */
function isPlan(columns) {
  return columns.join(' ') === 'id parent notused detail';
}

/** @param {number} seconds */
function duration(seconds) {
  return seconds < 1 ? `${(seconds * 1000).toFixed(seconds < 0.01 ? 1 : 0)} ms` : `${seconds.toFixed(1)} s`;
}

/**
 * The way out of an error, where the node's words don't have it.
 * @param {string} error
 */
function hint(error) {
  const hints = /** @type {[RegExp, string][]} */ ([
    [/transactions can't be begun/i, 'Remove BEGIN and COMMIT, and select “Transaction” instead.'],
    [/outcome unknown/i, 'The change may have been committed; check before you retry.'],
    [
      /attempt to (change|write)|readonly database|not a read/i,
      'Writing requires the execute permission, and isn’t possible in a snapshot.',
    ],
    [/leader not found/i, 'No leader: writes are unavailable. To read, set Consistency to “none (local replica)”.'],
    [
      /interrupted|timeout|took too long/i,
      'The statement timed out. Choose a longer Timeout.',
    ],
  ]);
  const found = hints.find(([pattern]) => pattern.test(error))?.[1];
  return found ? h('small', {}, found) : null;
}
