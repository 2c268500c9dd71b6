// What differs between two states of a database, in words and as tables of rows with old and new values.

import { button, h } from './dom.js';
import { shown } from './grid.js';
import { count, kindOf, literal } from './value.js';

/** The values of a row as literals of SQL; `null` where there was no such column. @typedef {(string | null)[]} Literals */
/** A changed row: its primary key as texts, and its values. @typedef {{ key: string[] | null, was: Literals | null, is: Literals | null }} ChangedRow */
/** How many rows of a table have changed. @typedef {{ table: string, inserted: number, updated: number, deleted: number, schema?: string }} Counts */

/**
 * A table that differs, or another object (`index`, `view`, `trigger`) with its SQL.
 * @typedef {object} Difference
 * @property {string} [table]
 * @property {string[]} columns
 * @property {number} inserted
 * @property {number} updated
 * @property {number} deleted
 * @property {ChangedRow[]} rows
 * @property {{ was: string | null, is: string | null }} [sql] if the table has another one
 * @property {string | null} [was]
 * @property {string | null} [is]
 */

/** How what happened to rows is called. @typedef {{ deleted: string, changed: string, added: string }} Words */

/** @type {Words} */
const DONE = { deleted: 'deleted', changed: 'updated', added: 'inserted' };
/** Of what undoing does. @type {Words} */
export const UNDONE = { deleted: 'removed', changed: 'reverted', added: 'restored' };

/** @param {{ was?: string | null, is?: string | null }} sql */
function became({ was, is }) {
  if (!was) return 'created';
  return is ? 'altered' : 'dropped';
}

/**
 * `12 deleted, 1 updated`
 * @param {{ inserted: number, updated: number, deleted: number, schema?: string, sql?: { was: string | null, is: string | null } }} counts
 * @param {Words} [words]
 */
export function describeCounts({ inserted, updated, deleted, schema, sql }, words = DONE) {
  const parts = [
    schema ?? (sql && became(sql)),
    deleted > 0 && `${deleted.toLocaleString('en')} ${words.deleted}`,
    updated > 0 && `${updated.toLocaleString('en')} ${words.changed}`,
    inserted > 0 && `${inserted.toLocaleString('en')} ${words.added}`,
  ];
  return parts.filter(Boolean).join(', ');
}

/**
 * The same, the other way round, without the rows that have one of these keys.
 * @param {Difference} difference
 * @param {string[][]} without
 * @param {number} [skipped] how many rows are left out, if `without` has only the first
 * @returns {Difference}
 */
export function inverted(difference, without, skipped = without.length) {
  const { inserted, updated, deleted, rows, sql } = difference;
  if (difference.table === undefined) return { ...difference, was: difference.is, is: difference.was };
  const isLeft = (/** @type {ChangedRow} */ { key }) => !without.some((one) => one.join('\n') === key?.join('\n'));
  const left = rows.filter(isLeft).map(({ key, was, is }) => ({ key, was: is, is: was }));
  const found = { ...difference, inserted: deleted, deleted: inserted, rows: left };
  if (sql) found.sql = { was: sql.is, is: sql.was };
  // Otherwise there are more rows than these, and only all together are counted.
  if (rows.length === inserted + updated + deleted) {
    found.inserted = left.filter(({ was }) => !was).length;
    found.deleted = left.filter(({ is }) => !is).length;
    found.updated = left.length - found.inserted - found.deleted;
  } else {
    const kinds = /** @type {const} */ (['inserted', 'updated', 'deleted']).filter((kind) => found[kind] > 0);
    if (kinds[0] && kinds.length === 1) found[kinds[0]] -= skipped;
  }
  return found;
}

/**
 * All that differs.
 * @param {Difference[]} differences
 * @param {((table: string, key: string[] | null) => void) | null} onundo undoes what was done to a table, or to one of its rows
 * @param {Words} [words]
 */
export function differenceList(differences, onundo, words = DONE) {
  if (differences.length === 0) return [h('p', { class: 'empty' }, 'No differences.')];
  return differences.map((one) => (one.table === undefined ? otherObject(one) : tableOf(one, onundo, words)));
}

/** @param {Difference} difference */
function otherObject(difference) {
  const [kind, name] = /** @type {[string, string]} */ (
    Object.entries(difference).find(([key]) => ['index', 'view', 'trigger'].includes(key)) ?? ['', '']
  );
  return h('section', { class: 'difference' }, h('h3', {}, `${kind} ${name} `, h('small', {}, became(difference))));
}

/**
 * @param {Difference} difference
 * @param {((table: string, key: string[] | null) => void) | null} onundo
 * @param {Words} words
 */
function tableOf(difference, onundo, words) {
  const { columns, rows, table = '' } = difference;
  const all = difference.inserted + difference.updated + difference.deleted;
  const canUndo = onundo !== null && all > 0 && !difference.sql;
  const heads = columns.map((name) => h('th', { scope: 'col' }, name));
  const list = h(
    'div',
    { class: 'wide', tabindex: 0, role: 'region', 'aria-label': `Changed rows of ${table}` },
    h(
      'table',
      { class: 'changed' },
      h('thead', {}, h('tr', {}, h('th', { scope: 'col' }, h('span', { class: 'unseen' }, 'Change')), ...heads)),
      h(
        'tbody',
        {},
        ...rows.map((row) => changedRow(row, canUndo && onundo ? (key) => onundo(table, key) : null, words)),
      ),
    ),
  );
  return h(
    'section',
    { class: 'difference' },
    h(
      'header',
      { class: 'bar' },
      h('h3', {}, table, ' ', h('small', {}, describeCounts(difference, words))),
      canUndo && button('undo', `Undo in ${table}`, () => onundo(table, null)),
    ),
    rows.length > 0 && list,
    rows.length < all &&
      h('p', { class: 'faint' }, `Showing the first ${count(rows.length, 'row')} of ${all.toLocaleString('en')}.`),
  );
}

/**
 * @param {ChangedRow} row
 * @param {((key: string[]) => void) | null} onundo
 * @param {Words} words
 */
function changedRow({ key, was, is }, onundo, words) {
  const kind = !was ? 'added' : is ? 'changed' : 'deleted';
  const cells = (was ?? is ?? []).map((_, at) => {
    const [before, after] = [was?.[at] ?? null, is?.[at] ?? null];
    if (was && is && before !== after) return h('td', {}, value('del', before), ' ', value('ins', after));
    return h('td', {}, value('span', is ? after : before));
  });
  const undo =
    onundo && key ? button('undo', `Undo ${words[kind]} row ${key.join(', ')}`, () => onundo(key), { bare: true }) : null;
  return h('tr', { class: `was-${kind}` }, h('th', { scope: 'row' }, undo, h('span', {}, words[kind])), ...cells);
}

/**
 * A value; there is none if the column was not there.
 * @param {'del' | 'ins' | 'span'} tag
 * @param {string | null} text
 */
function value(tag, text) {
  if (text === null) return h(tag, { class: 'faint' }, '–');
  const one = literal(text);
  return h(tag, { class: `is-${kindOf(one)}` }, shown(one));
}
