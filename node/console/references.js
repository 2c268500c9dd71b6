// Finds the rows that foreign keys tie to a delete or to a change of a key, so that the user sees them first. It only reads:
// SQLite applies the actions when the change runs.

import { identity, matchRows } from './browse.js';
import { h } from './dom.js';
import { shown } from './grid.js';
import { identifier } from './sql.js';
import { count } from './value.js';

/** @typedef {import('./value.js').Value} Value */
/** @typedef {import('./schema.js').Relation} Relation */
/** @typedef {import('./schema.js').Schema} Schema */
/** @typedef {(sql: string, params: Value[]) => Promise<Value[][]>} Query */
/**
 * `from` are the child's columns, `to` the parent's.
 * @typedef {{ child: Relation, parent: Relation, from: string[], to: string[], onDelete: string, onUpdate: string }} ForeignKey
 */

/**
 * What a change does to some rows of one table.
 * @typedef {object} Effect
 * @property {string} table
 * @property {'selected' | 'deleted' | 'updated' | 'blocking'} kind
 * @property {string} text what happens to the rows
 * @property {number} rows
 * @property {string[]} keys of the first rows
 */

/** Rows that an effect names. */
const MAX_KEYS = 10;

/**
 * The foreign keys that refer to a table.
 * @param {Schema | null} schema
 * @param {Relation} parent
 * @returns {ForeignKey[]}
 */
export function referencesTo(schema, parent) {
  const primaryKey = primaryKeyOf(parent);
  return (schema?.relations ?? []).flatMap((child) => {
    const columns = child.references.filter(({ table }) => isSameName(table, parent.name));
    const firsts = columns.filter(({ id }, at) => id !== columns[at - 1]?.id);
    return firsts.flatMap(({ id, onDelete, onUpdate }) => {
      const parts = columns.filter((part) => part.id === id);
      const to = parts.map((part, at) => part.to ?? primaryKey[at] ?? '');
      // SQLite reports such a key as a mismatch when the change runs.
      if (!to.every((name) => parent.columns.some((column) => isSameName(column.name, name)))) return [];
      return [{ child, parent, from: parts.map(({ column }) => column), to, onDelete, onUpdate }];
    });
  });
}

/**
 * SQLite ignores the case of ASCII letters only.
 * @param {string} one
 * @param {string} other
 */
export function isSameName(one, other) {
  const fold = (/** @type {string} */ name) => name.replace(/[A-Z]/g, (letter) => letter.toLowerCase());
  return fold(one) === fold(other);
}

/** @param {Relation} relation */
function primaryKeyOf({ columns }) {
  const keys = columns.filter(({ isKey }) => isKey).sort((one, other) => one.keyPosition - other.keyPosition);
  return keys.map(({ name }) => name);
}

/**
 * The columns by which users know a row: the primary key, or else the rowid.
 * @param {Relation} relation
 */
export function keyColumns(relation) {
  const names = primaryKeyOf(relation);
  return names.length > 0 ? names : identity(relation);
}

/**
 * `id = 42`
 * @param {Relation} relation
 * @param {Value[]} values of its `keyColumns`
 */
export function keyLabel(relation, values) {
  return keyColumns(relation)
    .map((name, at) => `${name} = ${shown(values[at] ?? null)}`)
    .join(', ');
}

/**
 * @param {string} alias
 * @param {string[]} expressions
 */
const qualified = (alias, expressions) => expressions.map((one) => `${alias}.${one}`).join(', ');

/**
 * Joins parent `p` and child `c`. The parent is on the left, as its collation decides.
 * @param {ForeignKey} key
 */
const joinCondition = ({ from, to }) =>
  `(${qualified('p', to.map(identifier))}) = (${qualified('c', from.map(identifier))})`;

/**
 * Counts the rows `c` that meet a condition, and names the first ones.
 * @param {Query} query
 * @param {{ prefix: string, params: Value[] }} context a WITH clause, and all parameters
 * @param {Relation} relation
 * @param {string} condition
 * @param {Pick<Effect, 'kind' | 'text'>} outcome
 * @returns {Promise<Effect>}
 */
async function findEffect(query, { prefix, params }, relation, condition, outcome) {
  const keys = qualified('c', keyColumns(relation).map(identifier));
  const from = `${identifier(relation.name)} c WHERE ${condition}`;
  const rows = await query(`${prefix} SELECT count(*) OVER (), ${keys} FROM ${from} ORDER BY ${keys} LIMIT ${MAX_KEYS}`, params);
  const labels = rows.map((row) => keyLabel(relation, row.slice(1)));
  return { table: relation.name, ...outcome, rows: Number(rows[0]?.[0] ?? 0), keys: labels };
}

/**
 * What an action, other than a cascading delete, does to the child rows.
 * @param {ForeignKey} key
 * @param {string} action
 * @returns {Pick<Effect, 'kind' | 'text'>}
 */
function outcomeOf({ from, parent }, action) {
  const value = { CASCADE: 'the new key', 'SET NULL': 'NULL', 'SET DEFAULT': 'its default' }[action];
  if (value) return { kind: 'updated', text: `${from.join(', ')} will be set to ${value}` };
  return { kind: 'blocking', text: `blocked by the reference from ${from.join(', ')} to ${parent.name}` };
}

/**
 * What deleting rows does, beginning with those rows.
 * @param {Query} query
 * @param {Schema | null} schema
 * @param {Relation} relation
 * @param {Value[][]} rows the identity of each
 * @returns {Promise<Effect[]>}
 */
export async function deleteEffects(query, schema, relation, rows) {
  const tables = [schema?.relations.find(({ name }) => name === relation.name) ?? relation];
  /** @type {ForeignKey[]} */
  const keys = [];
  // The list grows while it is traversed.
  for (const table of tables) {
    for (const key of referencesTo(schema, table)) {
      keys.push(key);
      if (key.onDelete === 'CASCADE' && !tables.includes(key.child)) tables.push(key.child);
    }
  }
  // One recursive query lists each deleted row once, by table number and identity, whatever cycles the keys form.
  const slots = Array.from({ length: Math.max(...tables.map((table) => identity(table).length)) }, (_, at) => `k${at}`);
  const slotsOf = (/** @type {Relation} */ table) => qualified('d', slots.slice(0, identity(table).length));
  const entry = (/** @type {Relation} */ table) =>
    [tables.indexOf(table), ...slots.map((_, at) => (identity(table)[at] ? `c.${identity(table)[at]}` : 'NULL'))].join(', ');
  const children = (/** @type {ForeignKey} */ key) =>
    `quire_deleted d JOIN ${identifier(key.parent.name)} p ON d.t = ${tables.indexOf(key.parent)} ` +
    `AND (${qualified('p', identity(key.parent))}) = (${slotsOf(key.parent)}) ` +
    `JOIN ${identifier(key.child.name)} c ON ${joinCondition(key)}`;
  const [root = relation] = tables;
  const selected = matchRows(root, rows);
  const steps = [
    `SELECT ${entry(root)} FROM ${identifier(root.name)} c WHERE ${selected.sql}`,
    ...keys.filter(({ onDelete }) => onDelete === 'CASCADE').map((key) => `SELECT ${entry(key.child)} FROM ${children(key)}`),
  ];
  const prefix = `WITH RECURSIVE quire_deleted(t, ${slots.join(', ')}) AS (${steps.join(' UNION ')})`;
  const context = { prefix, params: selected.params };
  const isDeleted = (/** @type {Relation} */ table) =>
    `(${qualified('c', identity(table))}) IN (SELECT ${slotsOf(table)} FROM quire_deleted d WHERE d.t = ${tables.indexOf(table)})`;

  const effects = [await findEffect(query, context, root, selected.sql, { kind: 'selected', text: 'will be deleted' })];
  for (const table of keys.length > 0 ? tables : []) {
    const condition = table === root ? `${isDeleted(table)} AND NOT (${selected.sql})` : isDeleted(table);
    effects.push(await findEffect(query, context, table, condition, { kind: 'deleted', text: 'will also be deleted' }));
  }
  for (const key of keys.filter(({ onDelete }) => onDelete !== 'CASCADE')) {
    const id = qualified('c', identity(key.child));
    const survives = tables.includes(key.child) ? ` AND NOT ${isDeleted(key.child)}` : '';
    const condition = `(${id}) IN (SELECT ${id} FROM ${children(key)})${survives}`;
    effects.push(await findEffect(query, context, key.child, condition, outcomeOf(key, key.onDelete)));
  }
  return effects.filter((effect) => effect.rows > 0);
}

/**
 * What editing cells does to the rows that refer to them.
 * @param {Query} query
 * @param {Schema | null} schema
 * @param {Relation} relation
 * @param {import('./edits.js').Edit[]} edits
 * @returns {Promise<Effect[]>}
 */
export async function updateEffects(query, schema, relation, edits) {
  /** @type {Effect[]} */
  const effects = [];
  /**
   * @param {ForeignKey} key
   * @param {import('./browse.js').Statement} parents the condition for the rows whose key changes
   * @param {string[]} path the keys that led here, which ends cycles
   */
  const follow = async (key, { sql, params }, path) => {
    const name = JSON.stringify([key.child.name, key.from, key.parent.name]);
    if (path.includes(name)) return;
    const id = qualified('c', identity(key.child));
    const changed = `(SELECT ${key.to.map(identifier).join(', ')} FROM ${identifier(key.parent.name)} c WHERE ${sql}) p`;
    const condition = `(${id}) IN (SELECT ${id} FROM ${changed} JOIN ${identifier(key.child.name)} c ON ${joinCondition(key)})`;
    const effect = await findEffect(query, { prefix: '', params }, key.child, condition, outcomeOf(key, key.onUpdate));
    if (effect.rows === 0) return;
    effects.push(effect);
    for (const next of effect.kind === 'updated' ? referencesTo(schema, key.child) : []) {
      const isChanged = next.to.some((to) => key.from.some((from) => isSameName(from, to)));
      if (isChanged) await follow(next, { sql: condition, params }, [...path, name]);
    }
  };
  for (const key of referencesTo(schema, relation)) {
    const rows = edits.filter(({ column }) => key.to.some((to) => isSameName(to, column))).map(({ keys }) => keys);
    if (rows.length > 0) await follow(key, matchRows(relation, rows), []);
  }
  return effects;
}

/**
 * Fails unless a change still has the effects that the user has confirmed.
 * @param {Effect[]} confirmed
 * @param {Effect[]} current
 */
export function requireSameEffects(confirmed, current) {
  if (JSON.stringify(confirmed) !== JSON.stringify(current))
    throw new Error('Nothing was changed: the affected rows differ from this preview. Close it and try again.');
}

/** @param {Effect[]} effects */
export function effectList(effects) {
  const items = effects.map(({ table, kind, text, rows, keys }) =>
    h(
      'li',
      { class: `effect-${kind}` },
      h('b', {}, `${count(rows, 'row')} of ${table}`),
      kind === 'selected' || kind === 'deleted' ? ` ${text}` : `: ${text}`,
      h('small', {}, keys.join('; '), rows > keys.length && `; and ${(rows - keys.length).toLocaleString('en')} more`),
    ),
  );
  return items.length > 0 && h('ul', { class: 'effects' }, ...items);
}
