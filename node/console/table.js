// The view of a table: its rows by page, which can be changed where they are, and how it is defined.

import { isCancelled, reason } from './api.js';
import { forColumn, identity, insert, page, rowOffset, total, typeWarning, typed } from './browse.js';
import { showValue } from './cell.js';
import { exportTable, importRows } from './csv.js';
import { definitionOf } from './definition.js';
import { deleteRows } from './delete.js';
import { button, fill, h, icon } from './dom.js';
import { notify, openDialog } from './dialog.js';
import { Edits } from './edits.js';
import { Filters } from './filters.js';
import { Grid } from './grid.js';
import { isSameName, keyColumns, keyLabel } from './references.js';
import { identifier } from './sql.js';
import { canUndo, commitOf, undo } from './undo.js';
import { count, plain } from './value.js';

/** @typedef {import('./main.js').App} App */
/** @typedef {import('./schema.js').Relation} Relation */
/** @typedef {import('./value.js').Value} Value */

const PAGE = 200;
/** How long counting all rows may take, in seconds. */
const COUNT_TIMEOUT = 5;
/** Longer texts are changed in a dialog. */
const LONG = 300;

export class TableView {
  /**
   * @param {App} app
   * @param {Relation} relation
   * @param {import('./browse.js').Filter[]} filters those to begin with
   */
  constructor(app, relation, filters) {
    this.app = app;
    this.relation = relation;
    this.database = app.database;
    this.keys = identity(relation).length;
    this.canChange = this.keys > 0 && app.api.may('execute') && !app.snapshot;
    // Unsaved edits don't apply to a snapshot.
    this.edits = app.snapshot ? new Edits(relation) : app.editsOf(relation);
    this.from = 0;
    /** @type {Value[][]} */
    this.rows = [];
    /** @type {import('./grid.js').Order | null} */
    this.order = null;
    /** @type {AbortController | null} */
    this.running = null;
    this.filters = new Filters(
      relation.columns.map(({ name }) => name),
      filters,
      () => this.applyFilters(),
    );
    this.status = h('span', { class: 'status', role: 'status' });
    this.message = h('p', { class: 'error', role: 'alert', hidden: true });
    this.back = button('chevron', 'Previous page', () => this.load(this.from - PAGE), { bare: true, class: 'back' });
    this.next = button('chevron', 'Next page', () => this.load(this.from + PAGE), { bare: true });
    this.body = h('div', { class: 'body-of-table' });
    this.unsaved = h('div', { class: 'bar unsaved', role: 'status', hidden: true });
    const tab = (/** @type {string} */ text, /** @type {boolean} */ isRows) =>
      h(
        'button',
        {
          type: 'button',
          role: 'tab',
          'aria-selected': String(isRows),
          onclick: (/** @type {MouseEvent} */ event) => this.turn(event, isRows),
        },
        text,
      );
    this.tabs = h(
      'span',
      { class: 'tabs', role: 'tablist', 'aria-label': 'Table views' },
      tab('Rows', true),
      tab('Definition', false),
    );
    this.element = h(
      'div',
      { class: 'view table' },
      h(
        'header',
        { class: 'bar title' },
        icon(relation.type),
        h('h1', {}, relation.name),
        this.tabs,
        !!app.snapshot &&
          canUndo(app) &&
          relation.type === 'table' &&
          button('undo', 'Restore these rows…', () => this.restoreRows(), { class: 'primary' }),
        button('sql', 'Query', () => app.openQuery(`SELECT * FROM ${identifier(relation.name)} LIMIT 100;`), {
          title: 'Query this table',
        }),
        button('download', 'Export…', () => exportTable(app, relation, this.filters.all, this.order), {
          title: 'Download the filtered rows as CSV or JSON',
        }),
        this.canChange &&
          button('upload', 'Import CSV', () => importRows(app, { table: relation.name }), { title: 'Insert rows from a CSV file' }),
      ),
      this.body,
    );
    this.grid = this.makeGrid();
    this.element.addEventListener('keydown', (event) => {
      if (event.key !== 's' || !(event.ctrlKey || event.metaKey) || this.edits.all.size === 0) return;
      event.preventDefault();
      this.review();
    });
    this.showRows();
    this.showUnsaved();
    this.load(0);
  }

  applyFilters() {
    this.storeFilters();
    return this.load(0);
  }

  /** Keeps the filters in the URL, so that they survive a reload. */
  storeFilters() {
    if (this.app.view === this) history.replaceState(null, '', this.app.tableHash(this.relation.name, this.filters.all));
  }

  makeGrid() {
    const { relation } = this;
    /** @type {import('./grid.js').Source} */
    const source = {
      label: `Rows of ${relation.name}`,
      columns: relation.columns,
      length: () => this.rows.length,
      row: (at) => this.rowAt(at),
      onsort: (column) => {
        const isSame = this.order?.column === column;
        this.order = isSame && this.order?.isDown ? null : { column, isDown: isSame };
        source.order = this.order;
        this.load(0);
      },
      onopen: ({ row, column }) => this.open(row, column),
      links: relation.columns.map(({ name }) => relation.references.find(({ column }) => column === name)?.table ?? ''),
      onfollow: ({ row, column }) => this.follow(row, column),
    };
    if (this.canChange) source.changing = this.changing();
    return new Grid(source);
  }

  /**
   * What a row has, with the changes that are yet to be saved.
   * @param {number} at
   */
  rowAt(at) {
    const row = this.rows[at];
    const values = row?.slice(this.keys);
    if (!row || !values || this.edits.all.size === 0) return values;
    const keys = row.slice(0, this.keys);
    return values.map((value, column) => {
      const edit = this.edits.get(keys, this.nameOf(column));
      return edit ? edit.after : value;
    });
  }

  /** @param {number} column */
  nameOf(column) {
    return this.relation.columns[column]?.name ?? '';
  }

  /** @returns {import('./grid.js').Changing} */
  changing() {
    const { columns } = this.relation;
    return {
      can: ({ row, column }) => row < this.rows.length && !columns[column]?.isGenerated,
      isLong: ({ row, column }) => {
        const value = this.rowAt(row)?.[column];
        return (
          value instanceof Uint8Array || (typeof value === 'string' && (value.length > LONG || /[\n\r]/.test(value)))
        );
      },
      isChanged: ({ row, column }) => {
        const keys = this.rows[row]?.slice(0, this.keys);
        return !!keys && !!this.edits.get(keys, this.nameOf(column));
      },
      put: ({ row, column }, text) =>
        this.put(this.rows[row] ?? [], column, text === null ? null : typed(columns[column], text)),
      undo: () => {
        this.edits.undo();
        this.showUnsaved();
      },
    };
  }

  /**
   * Puts another value into a cell, which is saved later.
   * @param {Value[]} row as it was read
   * @param {number} column
   * @param {Value} after
   */
  put(row, column, after) {
    const before = row[this.keys + column] ?? null;
    const { relation } = this;
    const key = keyColumns(relation).map((name) => {
      const at = relation.columns.findIndex((one) => one.name === name);
      return row[at < 0 ? 0 : this.keys + at] ?? null;
    });
    const keys = row.slice(0, this.keys);
    this.edits.put({ row, keys, label: keyLabel(relation, key), column: this.nameOf(column), before, after });
    this.showUnsaved();
  }

  /**
   * Shows a value in full.
   * @param {number} at
   * @param {number} column
   */
  open(at, column) {
    const row = this.rows[at] ?? [];
    const canStore = this.canChange && !this.relation.columns[column]?.isGenerated;
    showValue(
      this.nameOf(column),
      this.rowAt(at)?.[column] ?? null,
      // Other rows may have come meanwhile.
      canStore ? async (value) => this.put(row, column, value) : null,
    );
  }

  /**
   * Goes to the row that a foreign key names.
   * @param {number} row
   * @param {number} column
   */
  follow(row, column) {
    const reference = this.relation.references.find((one) => one.column === this.nameOf(column));
    const value = this.rowAt(row)?.[column] ?? null;
    const other = this.app.schema?.relations.find(({ name }) => name.toLowerCase() === reference?.table.toLowerCase());
    if (!reference || !other || value === null) return;
    const target = other.columns.find(({ name, isKey }) => (reference.to ? isSameName(name, reference.to) : isKey));
    const to = target?.name ?? reference.to ?? '';
    const operator = value === '' ? 'empty' : '=';
    this.app.openTable(other.name, [{ column: to, operator, value: plain(value) }]);
  }

  /** Shows the unsaved changes. */
  showUnsaved() {
    const { edits } = this;
    this.unsaved.hidden = edits.all.size === 0;
    this.grid.later();
    if (this.unsaved.hidden) return;
    const after = (/** @type {() => void} */ work) => () => {
      work();
      this.showUnsaved();
      this.grid.element.focus();
    };
    fill(
      this.unsaved,
      h('span', {}, `Unsaved: ${edits.summary}. `, h('b', {}, edits.warnings.at(-1))),
      button('check', 'Save…', () => this.review(), {
        class: 'primary',
        title: 'Review and save the changes (Ctrl+S)',
      }),
      button(
        'undo',
        'Undo last edit',
        after(() => edits.undo()),
        { title: 'Ctrl+Z' },
      ),
      button(
        'cross',
        'Discard all',
        after(() => edits.clear()),
      ),
    );
  }

  /** Shows the unsaved changes, and saves them on confirmation. */
  review() {
    this.edits.review(this.app, async (index) => {
      const { summary } = this.edits;
      this.edits.clear();
      this.showUnsaved();
      this.offerUndo(`Saved ${summary}.`, index);
      await this.load(this.from, true);
      this.grid.element.focus();
    });
  }

  /**
   * Reports a change, and offers to undo it.
   * @param {string} text
   * @param {bigint | undefined} index its log entry
   */
  offerUndo(text, index) {
    const { app } = this;
    const done = commitOf(this.database, index);
    notify(text, 'info', done && canUndo(app) ? { text: 'Undo…', run: () => undo(app, done) } : undefined);
  }

  /** Restores all of the table's rows from the snapshot. */
  restoreRows() {
    const { app, relation } = this;
    if (app.snapshot) undo(app, { database: this.database, from: app.snapshot.index, tables: [relation.name] });
  }

  /**
   * @param {MouseEvent} event
   * @param {boolean} isRows
   */
  turn(event, isRows) {
    for (const tab of this.tabs.children) tab.setAttribute('aria-selected', String(tab === event.currentTarget));
    if (isRows) this.showRows();
    else fill(this.body, definitionOf(this.app, this.relation));
  }

  showRows() {
    const { canChange } = this;
    fill(
      this.body,
      h(
        'div',
        { class: 'bar' },
        this.filters.element,
        button('refresh', 'Reload', () => this.load(this.from, true), { bare: true }),
        canChange && button('plus', 'Add row', () => this.add()),
        canChange && button('trash', 'Delete rows', () => this.drop(), { title: 'Delete the selected rows' }),
      ),
      this.message,
      this.grid.element,
      this.unsaved,
      h('footer', { class: 'foot' }, this.status, h('span', { class: 'row-of-buttons' }, this.back, this.next)),
    );
  }

  /**
   * Shows the rows from there on.
   * @param {number} from
   * @param {boolean} [isSame] the same rows as before, so the selection is kept
   */
  async load(from, isSame = false) {
    this.running?.abort();
    const running = new AbortController();
    this.running = running;
    const { api } = this.app;
    const { relation } = this;
    const start = Math.max(0, from);
    try {
      // One row more tells whether there is a next page.
      const { sql, params } = page(relation, this.filters.all, this.order, start, PAGE + 1);
      const { names, rows } = await api.result(this.database, sql, params, running.signal);
      if (running.signal.aborted) return;
      if (JSON.stringify(names.slice(this.keys)) !== JSON.stringify(relation.columns.map(({ name }) => name)))
        throw new Error(`The columns of ${relation.name} have changed. Reload the page.`);
      const hasMore = rows.length > PAGE;
      this.grid.typing.finish();
      this.from = start;
      this.rows = rows.slice(0, PAGE);
      this.edits.reloaded(this.rows);
      this.showUnsaved();
      this.grid.source.first = start + 1;
      this.grid.update();
      this.grid.go(isSame ? this.grid.active : { row: 0, column: this.grid.active.column }, false);
      this.message.hidden = true;
      this.back.disabled = start === 0;
      this.next.disabled = !hasMore;
      const shown =
        this.rows.length === 0
          ? 'No rows'
          : `Rows ${(start + 1).toLocaleString('en')} to ${(start + this.rows.length).toLocaleString('en')}`;
      fill(this.status, hasMore || start > 0 ? `${shown}, counting…` : `${count(this.rows.length, 'row')}`);
      if (hasMore || start > 0) fill(this.status, `${shown} of ${await this.count(running.signal)}`);
    } catch (why) {
      if (isCancelled(why) || running.signal.aborted) return;
      this.message.hidden = false;
      fill(this.message, reason(why));
      await this.followSchema();
    }
  }

  /** Opens the table again if another client has changed its definition. */
  async followSchema() {
    const { app, relation } = this;
    await app.readSchema();
    const now = app.schema?.relations.find(({ name }) => name === relation.name);
    if (app.view === this && JSON.stringify(now) !== JSON.stringify(relation)) app.route();
  }

  /**
   * All rows that the filter lets through, if counting them doesn't take long.
   * @param {AbortSignal} signal
   */
  async count(signal) {
    const { sql, params } = total(this.relation, this.filters.all);
    const late = AbortSignal.timeout(COUNT_TIMEOUT * 1000);
    try {
      const [row] = await this.app.api.rows(this.database, sql, params, AbortSignal.any([signal, late]));
      return Number(row?.[0] ?? 0).toLocaleString('en');
    } catch (why) {
      if (signal.aborted) throw why;
      return 'many';
    }
  }

  /**
   * Goes to the row with this number, in another order or without the filter if they hide it.
   * @param {bigint} number
   */
  async reveal(number) {
    const before = rowOffset(this.relation, number);
    if (!before) return;
    const find = () => this.rows.findIndex(([key]) => String(key) === String(number));
    if (find() < 0) {
      const late = AbortSignal.timeout(COUNT_TIMEOUT * 1000);
      const [row] = await this.app.api.rows(this.database, before.sql, before.params, late);
      this.filters.set([]);
      this.storeFilters();
      this.order = null;
      this.grid.source.order = null;
      const at = Number(row?.[0] ?? 0);
      await this.load(at - (at % PAGE));
    }
    if (find() >= 0) this.grid.go({ row: find(), column: 0 }, false);
  }

  /** Asks for the values of a new row. */
  add() {
    const fields = this.relation.columns
      .filter(({ isGenerated }) => !isGenerated)
      .map((column) => {
        /** @type {HTMLInputElement} */
        const field = h('input', {
          autocomplete: 'off',
          placeholder: column.fallback ?? placeholder(column),
          oninput: () => fill(warning, field.value !== '' && typeWarning(column, field.value)),
        });
        const warning = h('small', { class: 'busy', role: 'status' });
        return { column, field, warning };
      });
    openDialog(
      `New row in ${this.relation.name}`,
      [
        h('p', { class: 'faint' }, 'Empty fields get the column’s default value.'),
        h(
          'div',
          { class: 'fields' },
          ...fields.map(({ column, field, warning }) => {
            return h(
              'label',
              { class: 'field' },
              h('span', {}, column.name, ' ', h('small', {}, column.type.toLowerCase())),
              field,
              warning,
            );
          }),
        ),
      ],
      {
        text: 'Add',
        run: async () => {
          const values = new Map(
            fields
              .filter(({ field }) => field.value !== '')
              .map(({ column, field }) => [column.name, forColumn(column, field.value)]),
          );
          const { index, rowid } = await this.app.api.transaction(this.database, [insert(this.relation, values)]);
          this.offerUndo('Added 1 row.', index);
          await this.load(this.from, true);
          // The row is committed, even if it can't be shown.
          await this.reveal(rowid).catch(() => notify(`The new row has rowid ${rowid}.`));
        },
      },
    );
  }

  /** Deletes the selected rows. */
  drop() {
    const [first, last] = this.grid.selected;
    const rows = this.rows.slice(first.row, last.row + 1);
    if (rows.length === 0) {
      notify('Select the rows to delete first.');
      return;
    }
    deleteRows(this.app, this.relation, rows, (text, index) => {
      this.offerUndo(text, index);
      return this.load(this.from, true);
    });
  }
}

/**
 * What a new row gets in a column without a default.
 * @param {import('./schema.js').Column} column
 */
function placeholder(column) {
  if (column.isKey && /^integer$/i.test(column.type)) return 'automatic';
  return column.isRequired ? 'required' : 'NULL';
}
