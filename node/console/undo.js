// Undoes what was changed, after showing what that means. It takes an archive.

import { Failure, reason } from './api.js';
import { UNDONE, differenceList, inverted } from './differences.js';
import { button, fill, h } from './dom.js';
import { notify, openDialog, setReady } from './dialog.js';
import { restore } from './restore.js';
import { count, listItem } from './value.js';

/** @typedef {import('./main.js').App} App */
/** @typedef {import('./differences.js').Difference} Difference */

/**
 * What is to be undone: all that was changed after the entry `from`, up to `to`, which is now by default.
 * @typedef {object} UndoRange
 * @property {string} database
 * @property {string} from
 * @property {string} [to]
 * @property {string[]} [tables] only in these
 * @property {string[] | null} [key] only the row with this primary key
 * @property {boolean} [isForced] overrides the node's checks
 */

/**
 * What an undo does to a table.
 * @typedef {object} TableResult
 * @property {string} table
 * @property {number} rows how many are reverted
 * @property {number} kept how many are skipped
 * @property {string[][]} kept_keys
 * @property {{ key: string[], reason: string }[]} skipped the first of those
 */

/** `notes` describe changes other than rows, such as a recreated index. @typedef {{ tables: TableResult[], notes: string[], changes: boolean }} UndoResult */

/** Rows of each table that the preview shows. */
const PREVIEW_ROWS = 20;

/** @param {UndoRange} undoing */
export function rangeOf({ database, from, to, tables, key, isForced }) {
  const query = new URLSearchParams({ db: database, from });
  if (to) query.set('to', to);
  if (tables) query.set('tables', tables.map(listItem).join(','));
  for (const part of key ?? []) query.append('key', part);
  if (isForced) query.set('force', '');
  return query;
}

/**
 * Whether the user can undo things here.
 * @param {App} app
 */
export function canUndo({ api }) {
  return !!api.session.has_archive && api.may('execute') && api.may('query');
}

/**
 * What a commit has done, for `undo`.
 * @param {string} database
 * @param {bigint | undefined} index its log entry
 * @returns {UndoRange | null}
 */
export function commitOf(database, index) {
  return index ? { database, from: String(index - 1n), to: String(index) } : null;
}

/**
 * Shows what would be undone, and does it on confirmation.
 * @param {App} app
 * @param {UndoRange} undoing
 */
export async function undo(app, undoing) {
  const { api } = app;
  const preview = h('div', { class: 'differences' }, h('p', { class: 'faint', role: 'status' }, 'Loading the preview…'));
  const path = `/db/revert/rows?${rangeOf(undoing)}`;
  const own = (/** @type {UndoResult} */ { tables }) => tables.filter((table) => app.isOwn(table));
  const dialog = openDialog('Undo these changes?', [preview], {
    text: 'Undo',
    run: async (report) => {
      report('Undoing…');
      /** @type {UndoResult} */
      const result = await api.json(`${path}&all_requests`, { method: 'POST' });
      const skipped = total(own(result), 'kept');
      const rest = skipped > 0 ? `, ${skipped.toLocaleString('en')} skipped` : '';
      notify(`Undo complete: ${count(total(own(result), 'rows'), 'row')} reverted${rest}. ${result.notes.join(' ')}`.trim());
      await app.reload();
    },
  });
  dialog.classList.add('broad');
  setReady(dialog, false);
  try {
    /** @type {[{ differences: Difference[] }, UndoResult]} */
    const [{ differences }, result] = await Promise.all([
      api.json(`/db/diff?${rangeOf(undoing)}&paired&limit=${PREVIEW_ROWS}`),
      api.json(`${path}&preview`, { method: 'POST' }),
    ]);
    const [tables, notes] = [own(result), result.notes];
    const changes = differences.flatMap((one) => {
      const table = tables.find(({ table: name }) => name === one.table);
      return table && table.rows > 0 ? [inverted(one, table.kept_keys, table.kept)] : [];
    });
    const hasEffect = result.changes;
    const rows = total(tables, 'rows');
    const nothing = total(tables, 'kept') > 0 ? 'Nothing can be undone: every row would be skipped.' : 'There is nothing to undo.';
    fill(
      preview,
      hasEffect
        ? h('p', {}, rows > 0 && `${count(rows, 'row')} will be reverted. `, 'The undo is a new commit, which you can undo too.')
        : h('p', { class: 'error' }, nothing),
      ...notes.map((note) => h('p', {}, note)),
      ...tables.filter(({ kept }) => kept > 0).map(skippedRows),
      ...(changes.length > 0 ? differenceList(changes, null, UNDONE) : []),
    );
    setReady(dialog, hasEffect);
  } catch (why) {
    const { code, table, canForce } = why instanceof Failure ? why : { code: '', table: '', canForce: false };
    const instead = (/** @type {string} */ text, /** @type {() => unknown} */ run) =>
      h(
        'p',
        {},
        button('undo', text, () => {
          dialog.close();
          run();
        }),
      );
    const target = { database: undoing.database, index: undoing.from, when: 'its state before this change', table };
    fill(
      preview,
      h('p', { class: 'error' }, reason(why)),
      canForce &&
        instead(code === 'foreign_key' ? 'Undo and ignore foreign keys…' : 'Undo anyway…', () =>
          undo(app, { ...undoing, isForced: true }),
        ),
      code === 'altered' && api.may('load') && instead(`Restore table ${table}…`, () => restore(app, target)),
    );
  }
}

/**
 * @param {TableResult[]} tables
 * @param {'rows' | 'kept'} field
 */
function total(tables, field) {
  return tables.reduce((sum, table) => sum + table[field], 0);
}

/**
 * Names the rows that the undo leaves unchanged, and why.
 * @param {TableResult} result
 */
function skippedRows({ table, kept, skipped }) {
  const heads = ['Row key', 'Reason'].map((text) => h('th', { scope: 'col' }, text));
  const rows = skipped.map((row) => h('tr', {}, h('th', { scope: 'row' }, row.key.join(', ')), h('td', {}, row.reason)));
  return h(
    'section',
    { class: 'difference skipped' },
    h('h3', { class: 'busy' }, `${count(kept, 'row')} of ${table} will be skipped`),
    h(
      'div',
      { class: 'wide', tabindex: 0, role: 'region', 'aria-label': `Skipped rows of ${table}` },
      h('table', {}, h('thead', {}, h('tr', {}, ...heads)), h('tbody', {}, ...rows)),
    ),
    rows.length < kept && h('p', { class: 'faint' }, `Showing the first ${count(rows.length, 'row')}.`),
  );
}
