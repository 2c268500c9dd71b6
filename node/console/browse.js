// SQL for the rows of a table, page by page: sorted, filtered, and each with its identity, so that it can
// be changed. Names are quoted, values are parameters.

import { identifier } from './sql.js';
import { guess, isSame, isSameRow, plain } from './value.js';

/** Of a longer BLOB, `rowCheck` compares only the length. */
const MAX_COMPARED_BYTES = 1024;
const MAX_SHOWN_CHARS = 40;

/** @typedef {import('./value.js').Value} Value */
/** @typedef {import('./schema.js').Relation} Relation */
/** @typedef {import('./schema.js').Column} Column */
/** @typedef {{ sql: string, params: Value[] }} Statement */

/** `column`: empty for any. @typedef {{ column: string, operator: string, value: string }} Filter */

/** @type {Record<string, string>} */
export const OPERATORS = {
  contains: 'contains',
  is: 'is',
  isnot: 'is not',
  '=': 'is exactly',
  '<>': 'is not exactly',
  '<': 'is less than',
  '<=': 'is at most',
  '>': 'is greater than',
  '>=': 'is at least',
  null: 'is NULL',
  notnull: 'is not NULL',
  empty: 'is empty',
};

/**
 * Whether a filter compares with a value.
 * @param {string} operator
 */
export function takesValue(operator) {
  return !['null', 'notnull', 'empty'].includes(operator);
}

/** Names of a table's row number, unless a column has them. */
const ROW_IDS = ['rowid', '_rowid_', 'oid'];

/**
 * The expressions that identify a row; empty if there are none.
 * @param {Relation} relation
 * @returns {string[]}
 */
export function identity(relation) {
  if (relation.type === 'view' || relation.isVirtual) return [];
  if (/\bwithout\s+rowid\b[^)]*$/i.test(relation.sql)) {
    return relation.columns.filter(({ isKey }) => isKey).map(({ name }) => identifier(name));
  }
  const taken = new Set(relation.columns.map(({ name }) => name.toLowerCase()));
  return ROW_IDS.filter((name) => !taken.has(name)).slice(0, 1);
}

/**
 * Whether SQLite stores texts in a column as texts, whatever they look like.
 * @param {Column | undefined} column
 */
function keepsText(column) {
  return /char|clob|text/i.test(column?.type ?? '') && !/int/i.test(column?.type ?? '');
}

/**
 * What was typed for a column. SQLite turns it into the column's type, where that has one.
 * @param {Column | undefined} column
 * @param {string} text
 * @returns {Value}
 */
export function forColumn(column, text) {
  return column?.type && !/blob/i.test(column.type) ? text : guess(text);
}

/**
 * What was typed into a cell, as the column's type has it.
 * @param {Column | undefined} column
 * @param {string} text
 * @returns {Value}
 */
export function typed(column, text) {
  if (keepsText(column)) return text;
  return text === '' && column?.type ? null : guess(text);
}

/**
 * A warning if SQLite would store a value in a numeric column as another type; otherwise empty.
 * @param {Column | undefined} column
 * @param {Value} value
 */
export function typeWarning(column, value) {
  const type = column?.type ?? '';
  const isInteger = /int/i.test(type);
  if (!column || value === null || !(isInteger || /real|floa|doub|numeric|decimal/i.test(type))) return '';
  const stored = typeof value === 'string' ? guess(value.trim()) : value;
  if (typeof stored === 'bigint' || (typeof stored === 'number' && (!isInteger || Number.isInteger(stored)))) return '';
  const what = stored instanceof Uint8Array ? 'a BLOB' : `“${plain(stored).slice(0, 40)}”`;
  return `${column.name} is ${type.toUpperCase()}, but ${what} is not ${isInteger ? 'an integer' : 'a number'}.`;
}

/**
 * A GLOB pattern that matches a text in any case. LIKE and NOCASE fold only ASCII letters.
 * @param {string} text
 */
function caseless(text) {
  const parts = [...text].map((char) => {
    const upper = char.toUpperCase();
    // Sigma has two lowercase forms. A form of several characters, such as SS for ß, doesn't fit in a class.
    const forms = [char, char.toLowerCase(), upper, upper.toLowerCase(), ...(upper === 'Σ' ? ['ς'] : [])];
    const distinct = [...new Set(forms.filter((form) => [...form].length === 1))];
    return distinct.length > 1 || '*?['.includes(char) ? `[${distinct.join('')}]` : char;
  });
  return parts.join('');
}

/**
 * The condition of a filter. Its parameters are `?1` and `?2`.
 * @param {Relation} relation
 * @param {Filter} filter
 * @returns {Statement}
 */
function condition(relation, { column, operator, value }) {
  const columns = relation.columns.filter(({ name }) => column === '' || name === column);
  // The user is yet to type one.
  if (value === '' && takesValue(operator)) return { sql: '', params: [] };
  if (column !== '' && columns.length === 0)
    throw new Error(`${relation.name} has no column ${column}. Choose another column for this filter.`);
  // Numbers, and texts without case, compare exactly and can use an index.
  const hasCase = value.toLowerCase() !== value.toUpperCase() && typeof guess(value) === 'string';
  if (!hasCase && (operator === 'is' || operator === 'isnot'))
    return condition(relation, { column, operator: operator === 'is' ? '=' : '<>', value });
  const one = (/** @type {Column} */ of) => {
    const name = identifier(of.name);
    switch (operator) {
      case 'null':
        return `${name} IS NULL`;
      case 'notnull':
        return `${name} IS NOT NULL`;
      case 'empty':
        return `${name} = ''`;
      case 'contains':
      case 'is':
        return `CAST(${name} AS TEXT) GLOB ?1`;
      case 'isnot':
        return `CAST(${name} AS TEXT) NOT GLOB ?1`;
      // 5 and '5' are two values where a column has no type.
      case '=':
        return keepsText(of) ? `${name} = ?1` : `(${name} = ?1 OR ${name} = ?2)`;
      case '<>':
        return keepsText(of) ? `${name} <> ?1` : `(${name} <> ?1 AND ${name} <> ?2)`;
      default:
        return `${name} ${operator} ${keepsText(of) ? '?1' : '?2'}`;
    }
  };
  const sql = columns.map(one).join(['<>', 'isnot', 'notnull'].includes(operator) ? ' AND ' : ' OR ');
  if (!takesValue(operator)) return { sql, params: [] };
  if (operator === 'contains') return { sql, params: [`*${caseless(value)}*`] };
  if (operator === 'is' || operator === 'isnot') return { sql, params: [caseless(value)] };
  return { sql, params: sql.includes('?2') ? [value, guess(value)] : [value] };
}

/**
 * @param {Relation} relation
 * @param {Filter[]} filters
 * @returns {Statement}
 */
function where(relation, filters) {
  const all = filters.map((filter) => condition(relation, filter)).filter(({ sql }) => sql !== '');
  /** @type {Value[]} */
  const params = [];
  const parts = all.map((one) => {
    const before = params.length;
    params.push(...one.params);
    // Not what is in a name in quotes.
    return one.sql.replace(/("(?:[^"]|"")*")|\?(\d)/g, (_, name, number) => name ?? `?${before + Number(number)}`);
  });
  const sql = parts.length > 1 ? `(${parts.join(') AND (')})` : (parts[0] ?? '');
  return { sql: sql && ` WHERE ${sql}`, params };
}

/**
 * A page of rows. What identifies a row stands before its columns.
 * @param {Relation} relation
 * @param {Filter[]} filters
 * @param {{ column: number, isDown: boolean } | null} order
 * @param {number} from
 * @param {number} size
 * @returns {Statement}
 */
export function page(relation, filters, order, from, size) {
  const keys = identity(relation);
  const by = order
    ? [`${identifier(relation.columns[order.column]?.name ?? '')}${order.isDown ? ' DESC' : ''}`, ...keys]
    : keys;
  const { sql, params } = where(relation, filters);
  const sorted = by.length > 0 ? ` ORDER BY ${by.join(', ')}` : '';
  return {
    sql: `SELECT ${[...keys, '*'].join(', ')} FROM ${identifier(relation.name)}${sql}${sorted} LIMIT ${size} OFFSET ${from}`,
    params,
  };
}

/**
 * How many rows there are.
 * @param {Relation} relation
 * @param {Filter[]} filters
 * @returns {Statement}
 */
export function total(relation, filters) {
  const { sql, params } = where(relation, filters);
  return { sql: `SELECT count(*) FROM ${identifier(relation.name)}${sql}`, params };
}

/**
 * How many rows come before the one with this number, without a filter or an order; none where rows have no numbers.
 * @param {Relation} relation
 * @param {bigint} number
 * @returns {Statement | null}
 */
export function rowOffset(relation, number) {
  const [key] = identity(relation);
  if (!key || !ROW_IDS.includes(key)) return null;
  return { sql: `SELECT count(*) FROM ${identifier(relation.name)} WHERE ${key} < ?`, params: [number] };
}

/**
 * Finds one row by what identifies it.
 * @param {Relation} relation
 */
function only(relation) {
  return identity(relation)
    .map((key) => `${key} IS ?`)
    .join(' AND ');
}

/**
 * Gives columns of a row other values, if they still have those that they had.
 * @param {Relation} relation
 * @param {{ column: string, before: Value, after: Value }[]} edits
 * @param {Value[]} keys
 * @returns {Statement}
 */
export function update(relation, edits, keys) {
  const set = edits.map(({ column }) => `${identifier(column)} = ?`).join(', ');
  const had = edits.map(({ column }) => ` AND ${identifier(column)} IS ?`).join('');
  return {
    sql: `UPDATE ${identifier(relation.name)} SET ${set} WHERE ${only(relation)}${had}`,
    params: [...edits.map(({ after }) => after), ...keys, ...edits.map(({ before }) => before)],
  };
}

/**
 * The condition that selects rows. Its parameters are numbered, so a statement can repeat it.
 * @param {Relation} relation
 * @param {Value[][]} rows the identity of each
 * @returns {Statement}
 */
export function matchRows(relation, rows) {
  const tuples = rows.map((row, at) => `(${row.map((_, column) => `?${at * row.length + column + 1}`).join(', ')})`);
  return { sql: `(${identity(relation).join(', ')}) IN (VALUES ${tuples.join(', ')})`, params: rows.flat() };
}

/**
 * Returns a check that fails if rows are no longer as the user saw them. Their identity proves nothing: a migration renumbers
 * rows, and a new row may get the number of a deleted one. But an app may also keep updating a column, so the check fails
 * only once for each column, and shows its new value.
 * @param {Relation} relation
 * @param {Value[][]} rows as `page` has read them
 * @returns {(query: import('./references.js').Query) => Promise<void>}
 */
export function rowCheck(relation, rows) {
  const keys = identity(relation);
  const { sql, params } = matchRows(relation, rows.map((row) => row.slice(0, keys.length)));
  const names = [...keys, ...relation.columns.map(({ name }) => identifier(name))];
  // Writers wait while the rows are read.
  const columns = names.map((name, at) =>
    at < keys.length ? name : `iif(typeof(${name}) = 'blob' AND length(${name}) > ${MAX_COMPARED_BYTES}, length(${name}), ${name})`,
  );
  const abridged = (/** @type {Value} */ value) =>
    value instanceof Uint8Array && value.length > MAX_COMPARED_BYTES ? BigInt(value.length) : value;
  /** @type {Set<string>} */
  const reported = new Set();
  return async (query) => {
    const found = await query(`SELECT ${columns.join(', ')} FROM ${identifier(relation.name)} WHERE ${sql}`, params);
    /** @type {Map<string, string>} */
    const changed = new Map();
    for (const row of rows) {
      const now = found.find((other) => isSameRow(row.slice(0, keys.length), other.slice(0, keys.length)));
      if (!now) throw new Error('Nothing was saved: another client deleted one of these rows. Reload the table, or discard its changes.');
      for (const [at, name] of names.entries()) {
        const value = now[at] ?? null;
        if (at >= keys.length && !reported.has(name) && !isSame(abridged(row[at] ?? null), value))
          changed.set(name, `${name} is now ${plain(value).slice(0, MAX_SHOWN_CHARS)}`);
      }
    }
    for (const name of changed.keys()) reported.add(name);
    if (changed.size > 0)
      throw new Error(
        `Nothing was saved: another client changed or replaced these rows (${[...changed.values()].join(', ')}). ` +
          'If they are still the right ones, confirm again.',
      );
  };
}

/**
 * Deletes rows.
 * @param {Relation} relation
 * @param {Value[][]} rows the identity of each
 * @returns {Statement}
 */
export function remove(relation, rows) {
  const { sql, params } = matchRows(relation, rows);
  return { sql: `DELETE FROM ${identifier(relation.name)} WHERE ${sql}`, params };
}

/**
 * @param {Relation} relation
 * @param {Map<string, Value>} values by column; the others get their defaults
 * @returns {Statement}
 */
export function insert(relation, values) {
  const table = identifier(relation.name);
  if (values.size === 0) return { sql: `INSERT INTO ${table} DEFAULT VALUES`, params: [] };
  const names = [...values.keys()].map(identifier).join(', ');
  return {
    sql: `INSERT INTO ${table}(${names}) VALUES(${[...values].map(() => '?').join(', ')})`,
    params: [...values.values()],
  };
}
