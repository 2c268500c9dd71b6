// Changes of a table's cells that are yet to be saved. They go all in one transaction, or none of them does.

import { reason } from './api.js';
import { typeWarning, update } from './browse.js';
import { fill, h } from './dom.js';
import { openDialog, setReady } from './dialog.js';
import { shown } from './grid.js';
import { effectList, requireSameEffects, updateEffects } from './references.js';
import { compare, count, json, kindOf } from './value.js';

/** @typedef {import('./value.js').Value} Value */
/** @typedef {import('./schema.js').Relation} Relation */
/** An edited cell. `keys` identify its row, and `label` names it for the user. @typedef {{ keys: Value[], label: string, column: string, before: Value, after: Value }} Edit */

const MAX_WARNINGS = 5;

export class Edits {
  /** @param {Relation} relation */
  constructor(relation) {
    this.relation = relation;
    /** By row and column, in the order in which they were made first. @type {Map<string, Edit>} */
    this.all = new Map();
    /** What each change has replaced, to take it back. @type {[string, Edit | undefined][]} */
    this.steps = [];
  }

  /**
   * @param {Value[]} keys
   * @param {string} column
   */
  get(keys, column) {
    return this.all.get(name(keys, column));
  }

  /** @param {Edit} edit */
  put(edit) {
    const at = name(edit.keys, edit.column);
    const old = this.all.get(at);
    const before = old ? old.before : edit.before;
    if (isSame(old ? old.after : before, edit.after)) return;
    this.steps.push([at, old]);
    if (isSame(before, edit.after)) this.all.delete(at);
    else this.all.set(at, { ...edit, before });
  }

  /** Takes the last change back. */
  undo() {
    const step = this.steps.pop();
    if (!step) return;
    const [at, old] = step;
    if (old) this.all.set(at, old);
    else this.all.delete(at);
  }

  /**
   * The row was reloaded: its values may have changed, which the user sees before saving.
   * @param {Value[]} keys
   * @param {(column: string) => Value} valueOf
   */
  refresh(keys, valueOf) {
    for (const column of this.relation.columns) {
      const edit = this.get(keys, column.name);
      if (edit) this.all.set(name(keys, column.name), { ...edit, before: valueOf(column.name) });
    }
  }

  clear() {
    this.all.clear();
    this.steps = [];
  }

  /** The changes of each row. @returns {Edit[][]} */
  get rows() {
    /** @type {Map<string, Edit[]>} */
    const rows = new Map();
    for (const edit of this.all.values()) {
      const row = name(edit.keys, '');
      rows.set(row, [...(rows.get(row) ?? []), edit]);
    }
    return [...rows.values()];
  }

  /** How many there are, in words. */
  get summary() {
    return `${count(this.all.size, 'change')} in ${count(this.rows.length, 'row')}`;
  }

  /** One statement for each row, which finds it only if the values are still those that the user saw. */
  get statements() {
    return this.rows.map((edits) => update(this.relation, edits, /** @type {Edit} */ (edits[0]).keys));
  }

  /** Warnings for values that don't have their column's type. */
  get warnings() {
    const all = [...this.all.values()].map(({ column, after }) =>
      typeWarning(
        this.relation.columns.find((one) => one.name === column),
        after,
      ),
    );
    return [...new Set(all)].filter(Boolean);
  }

  /**
   * Shows all changes and the rows that refer to them, and saves on confirmation.
   * @param {import('./main.js').App} app
   * @param {(index: bigint) => Promise<unknown>} onsaved
   */
  async review(app, onsaved) {
    const { api, database } = app;
    const related = h('div', { class: 'differences', role: 'status' });
    /** @type {import('./references.js').Effect[]} */
    let effects = [];
    const find = (/** @type {import('./references.js').Query} */ query) =>
      updateEffects(query, app.schema, this.relation, [...this.all.values()]);
    const save = async () => {
      const verify = async (/** @type {import('./references.js').Query} */ query) =>
        requireSameEffects(effects, await find(query));
      await onsaved((await api.transaction(database, this.statements, verify)).index);
    };
    const value = (/** @type {'del' | 'ins'} */ tag, /** @type {Value} */ of) =>
      h('td', {}, h(tag, { class: `is-${kindOf(of)}` }, shown(of)));
    const rows = this.rows
      .flat()
      .map(({ label, column, before, after }) =>
        h(
          'tr',
          {},
          h('th', { scope: 'row' }, label),
          h('td', {}, column),
          value('del', before),
          value('ins', after),
        ),
      );
    const heads = ['Row', 'Column', 'Old value', 'New value'].map((text) => h('th', { scope: 'col' }, text));
    const dialog = openDialog(
      `Save ${this.summary}?`,
      [
        h('p', {}, `These changes to ${this.relation.name} will be saved in one transaction.`),
        h(
          'div',
          { class: 'wide limited', tabindex: 0, role: 'region', 'aria-label': 'Changes' },
          h('table', { class: 'changed' }, h('thead', {}, h('tr', {}, ...heads)), h('tbody', {}, ...rows)),
        ),
        ...this.warnings.slice(0, MAX_WARNINGS).map((text) => h('p', { class: 'busy' }, text)),
        related,
      ],
      { text: 'Save', run: save },
    );
    dialog.classList.add('broad');
    setReady(dialog, false);
    try {
      effects = await find((sql, params) => api.rows(database, sql, params));
    } catch (why) {
      fill(related, h('p', { class: 'error' }, reason(why)));
      return;
    }
    fill(related, effectList(effects));
    // Other edits or a trigger may resolve a blocking reference, so SQLite decides.
    setReady(dialog, true);
    /** @type {HTMLElement | null} */ (dialog.querySelector('[type=submit]'))?.focus();
  }
}

/**
 * @param {Value[]} keys
 * @param {string} column
 */
function name(keys, column) {
  return `[${keys.map(json).join(',')}]${column}`;
}

/**
 * @param {Value} one
 * @param {Value} other
 */
function isSame(one, other) {
  return kindOf(one) === kindOf(other) && compare(one, other) === 0;
}
