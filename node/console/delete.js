// Deletes rows of a table with foreign keys enforced, after showing every row that this affects.

import { reason } from './api.js';
import { identity, remove, rowCheck } from './browse.js';
import { openDialog, setReady } from './dialog.js';
import { fill, h } from './dom.js';
import { deleteEffects, effectList, requireSameEffects } from './references.js';
import { count } from './value.js';

/** @typedef {import('./references.js').Effect} Effect */

/**
 * @param {import('./main.js').App} app
 * @param {import('./schema.js').Relation} relation
 * @param {import('./value.js').Value[][]} rows as the user saw them, each after its identity
 * @param {(text: string, index: bigint) => Promise<unknown>} ondeleted
 */
export async function deleteRows(app, relation, rows, ondeleted) {
  const { api, database } = app;
  const preview = h('div', { class: 'differences', role: 'status' }, h('p', { class: 'faint' }, 'Checking foreign keys…'));
  const identities = rows.map((row) => row.slice(0, identity(relation).length));
  /** @type {Effect[]} */
  let effects = [];
  const checkRows = rowCheck(relation, rows);
  const find = (/** @type {import('./references.js').Query} */ query) => deleteEffects(query, app.schema, relation, identities);
  const dialog = openDialog(`Delete ${count(rows.length, 'row')}?`, [preview], {
    text: 'Delete',
    isDangerous: true,
    run: async () => {
      const verify = async (/** @type {import('./references.js').Query} */ query) => {
        await checkRows(query);
        requireSameEffects(effects, await find(query));
      };
      const { index } = await api.transaction(database, [remove(relation, identities)], verify);
      const deleted = effects.filter(({ kind }) => kind === 'selected' || kind === 'deleted');
      await ondeleted(`Deleted ${deleted.map((one) => `${count(one.rows, 'row')} of ${one.table}`).join(', ')}.`, index);
    },
  });
  setReady(dialog, false);
  try {
    // Another client may have added a table that refers to this one.
    await app.readSchema();
    effects = await find((sql, params) => api.rows(database, sql, params));
    const changed = effects.filter(({ kind }) => kind !== 'blocking').map(({ table }) => table);
    const triggers = (app.schema?.relations ?? [])
      .filter(({ name }) => changed.includes(name))
      .flatMap((table) => table.triggers.map(({ name }) => name));
    const isBlocked = effects.some(({ kind }) => kind === 'blocking');
    fill(
      preview,
      effectList(effects),
      triggers.length > 0 && h('p', { class: 'faint' }, `Triggers may change other rows: ${triggers.join(', ')}.`),
      isBlocked && h('p', { class: 'error' }, 'A foreign key forbids this delete. Delete or change the referencing rows first.'),
    );
    // A trigger may remove the referencing rows, so SQLite decides.
    setReady(dialog, !isBlocked || triggers.length > 0);
  } catch (why) {
    fill(preview, h('p', { class: 'error' }, reason(why)));
  }
}
