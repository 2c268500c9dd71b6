// Changes of a table's cells that are yet to be saved. They go all in one transaction, or none of them does.

import { reason } from './api.js';
import { identity, rowCheck, typeWarning, update } from './browse.js';
import { fill, h } from './dom.js';
import { notify, openDialog, setReady } from './dialog.js';
import { shown } from './grid.js';
import { effectList, requireSameEffects, updateEffects } from './references.js';
import { count, isSame, isSameRow, json, kindOf } from './value.js';

/** @typedef {import('./value.js').Value} Value */
/** @typedef {import('./schema.js').Relation} Relation */
/**
 * An edited cell. `row` is its row as the user saw it, `keys` find that row, and `label` names it for the user.
 * @typedef {{ row: Value[], keys: Value[], label: string, column: string, before: Value, after: Value }} Edit
 */

const MAX_WARNINGS = 5;
/** Discarded edits that a notice lists. */
const MAX_LISTED = 10;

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
    else this.all.set(at, { ...(old ?? edit), after: edit.after });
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
   * Rows were read again. One that has changed may be another row now, so its edits can't be saved.
   * @param {Value[][]} rows
   */
  reloaded(rows) {
    const keys = identity(this.relation).length;
    const now = new Map(rows.map((row) => [name(row.slice(0, keys), ''), row]));
    const isStale = (/** @type {Edit} */ edit) => !isSameRow(edit.row, now.get(name(edit.keys, '')) ?? edit.row);
    this.discard(isStale, 'the rows have changed');
  }

  /**
   * The table's definition was read again.
   * @param {Relation} relation
   */
  redefined(relation) {
    if (relation.sql !== this.relation.sql) this.discard(() => true, 'its definition has changed');
    this.relation = relation;
  }

  /**
   * Removes edits, and lists them so that the user can make them again.
   * @param {(edit: Edit) => boolean} isStale
   * @param {string} why
   */
  discard(isStale, why) {
    const stale = [...this.all].filter(([, edit]) => isStale(edit));
    for (const [at] of stale) this.all.delete(at);
    this.steps = this.steps.filter(([at, old]) => !(old && isStale(old)) && !stale.some(([gone]) => gone === at));
    if (stale.length === 0) return;
    const listed = stale.slice(0, MAX_LISTED).map(([, { label, column, after }]) => `${column} to ${shown(after)} (${label})`);
    const all = `${count(stale.length, 'unsaved change')} to ${this.relation.name}`;
    notify(`Discarded ${all}, as ${why}: ${listed.join('; ')}${stale.length > MAX_LISTED ? '; …' : '.'}`, 'error');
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
    const checkRows = rowCheck(this.relation, [...new Set([...this.all.values()].map(({ row }) => row))]);
    const save = async () => {
      const verify = async (/** @type {import('./references.js').Query} */ query) => {
        await checkRows(query);
        requireSameEffects(effects, await find(query));
      };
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
