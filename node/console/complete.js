// What can come next in a statement: columns of its tables, tables, keywords, functions.

import { FUNCTIONS, KEYWORDS, identifier, tokens, unquoted } from './sql.js';
import { statementAt } from './split.js';

/** @typedef {import('./schema.js').Schema} Schema */
/** @typedef {import('./schema.js').Relation} Relation */
/** @typedef {import('./sql.js').Token} Token */
/** @typedef {'column' | 'table' | 'view' | 'keyword' | 'function'} ItemKind */
/** @typedef {{ text: string, label: string, kind: ItemKind, detail: string }} Item */
/** @typedef {{ start: number, items: Item[] }} Completion `start`: where the word begins that an item replaces */

const MAX_ITEMS = 50;
/** Words after which a table is named. */
const BEFORE_TABLES = new Set(['FROM', 'JOIN', 'INTO', 'UPDATE', 'TABLE', 'ON', 'REFERENCES']);
const ENDS_ALIAS = new Set([
  'ON',
  'USING',
  'WHERE',
  'JOIN',
  'LEFT',
  'RIGHT',
  'FULL',
  'INNER',
  'CROSS',
  'NATURAL',
  'GROUP',
  'ORDER',
  'LIMIT',
  'SET',
  'VALUES',
  'SELECT',
  'UNION',
  'EXCEPT',
  'INTERSECT',
  'INDEXED',
  'NOT',
  'WINDOW',
  'HAVING',
  'RETURNING',
  'DEFAULT',
]);

/**
 * @param {string} text
 * @param {number} cursor
 * @param {Schema | null} schema
 * @param {boolean} isExplicit also where nothing has been typed yet
 * @returns {Completion | null}
 */
export function complete(text, cursor, schema, isExplicit) {
  const span = statementAt(text, cursor);
  // Space behind a statement without a semicolon belongs to it.
  const isIn = span && cursor >= span.start && (cursor <= span.end || text[span.end - 1] !== ';');
  const from = isIn ? span.start : cursor;
  const statement = text.slice(from, Math.max(cursor, isIn ? span.end : 0));
  const at = cursor - from;
  const all = tokens(statement);
  const before = all.filter(({ start }) => start < at);
  const last = before[before.length - 1];
  const isInside = last && last.end >= at;
  if (isInside && (last.kind === 'comment' || last.kind === 'number')) return null;
  // One that ends right here is over.
  if (isInside && last.kind === 'string' && (last.end > at || !isClosed(statement, last))) return null;
  const isWord =
    isInside && (last.kind === 'word' || (last.kind === 'name' && (last.end > at || !isClosed(statement, last))));
  const word = isWord ? last : null;
  const typed = word ? unquoted(statement, { ...word, end: at }).toLowerCase() : '';
  const previous = before[before.length - (word ? 2 : 1)];
  const isAfterDot = !!previous && statement.slice(previous.start, previous.end) === '.';
  // A single letter is often an alias.
  if (typed.length < 2 && !isExplicit && !isAfterDot) return null;

  const relations = schema?.relations ?? [];
  const named = mentioned(statement, all, relations);
  /** @type {Item[]} */
  let items;
  if (isAfterDot) {
    const qualifier = before[before.length - (word ? 3 : 2)];
    const name = qualifier ? unquoted(statement, qualifier).toLowerCase() : '';
    const relation = named.get(name) ?? relations.find((one) => one.name.toLowerCase() === name);
    items = relation ? columnsOf([relation]) : [];
  } else {
    const isLower = !!typed && statement.slice(word?.start, at) === typed;
    const wantsTable = !!previous && BEFORE_TABLES.has(statement.slice(previous.start, previous.end).toUpperCase());
    const columns = columnsOf([...new Set(named.values())]);
    const tables = relations.map((relation) => item(relation.name, relation.type, relation.type));
    const words = [...KEYWORDS].map((keyword) => plainItem(isLower ? keyword.toLowerCase() : keyword, 'keyword'));
    const functions = FUNCTIONS.map((name) => plainItem(name, 'function'));
    if (!previous) items = [...words, ...tables];
    else items = wantsTable ? [...tables, ...columns, ...words] : [...columns, ...tables, ...words, ...functions];
  }
  const found = ranked(items, typed);
  const isDone = found[0]?.label.toLowerCase() === typed && !isExplicit;
  return found.length === 0 || isDone ? null : { start: word ? from + word.start : cursor, items: found };
}

/**
 * @param {string} text
 * @param {Token} name
 */
function isClosed(text, name) {
  const first = text.charAt(name.start);
  return name.end > name.start + 1 && text[name.end - 1] === (first === '[' ? ']' : first);
}

/**
 * Those that begin with what was typed; then those that contain it.
 * @param {Item[]} items
 * @param {string} typed
 */
function ranked(items, typed) {
  const begins = items.filter(({ label }) => label.toLowerCase().startsWith(typed));
  const contains =
    typed.length < 2
      ? []
      : items.filter(({ label, kind }) => {
          return kind !== 'keyword' && kind !== 'function' && label.toLowerCase().indexOf(typed) > 0;
        });
  /** @type {Set<string>} */
  const seen = new Set();
  const isNew = (/** @type {Item} */ { kind, label }) => !seen.has(`${kind} ${label}`) && seen.add(`${kind} ${label}`);
  return [...begins, ...contains].filter(isNew).slice(0, MAX_ITEMS);
}

/**
 * @param {string} name
 * @param {ItemKind} kind
 * @param {string} detail
 * @returns {Item}
 */
function item(name, kind, detail) {
  return { text: identifier(name), label: name, kind, detail };
}

/**
 * @param {string} word
 * @param {'keyword' | 'function'} kind
 * @returns {Item}
 */
function plainItem(word, kind) {
  return { text: kind === 'function' ? `${word}(` : word, label: word, kind, detail: kind };
}

/** @param {Relation[]} relations */
function columnsOf(relations) {
  return relations.flatMap((relation) =>
    relation.columns.map((column) => {
      return item(
        column.name,
        'column',
        `${column.type.toLowerCase()} ${relations.length > 1 ? `· ${relation.name}` : ''}`.trim(),
      );
    }),
  );
}

/**
 * The tables of a statement, by name and by alias, in lower case.
 * @param {string} statement
 * @param {Token[]} all
 * @param {Relation[]} relations
 * @returns {Map<string, Relation>}
 */
function mentioned(statement, all, relations) {
  /** @type {Map<string, Relation>} */
  const found = new Map();
  const known = new Map(relations.map((relation) => [relation.name.toLowerCase(), relation]));
  const text = (/** @type {Token | undefined} */ token) => (token ? unquoted(statement, token) : '');
  all.forEach((token, at) => {
    const relation = token.kind === 'word' || token.kind === 'name' ? known.get(text(token).toLowerCase()) : undefined;
    if (!relation || text(all[at + 1]) === '.') return;
    found.set(relation.name.toLowerCase(), relation);
    const next = all[at + 1 + Number(text(all[at + 1]).toUpperCase() === 'AS')];
    if (next && (next.kind === 'name' || (next.kind === 'word' && !ENDS_ALIAS.has(text(next).toUpperCase())))) {
      found.set(text(next).toLowerCase(), relation);
    }
  });
  return found;
}
