// SQL as text: its tokens, its keywords, names as they are written in it.

import { isWordCode } from './split.js';

/** @typedef {'word' | 'name' | 'string' | 'number' | 'comment' | 'sign'} TokenKind */
/** @typedef {{ kind: TokenKind, start: number, end: number }} Token */

export const KEYWORDS = new Set(
  `
  ABORT ACTION ADD AFTER ALL ALTER ALWAYS ANALYZE AND AS ASC ATTACH AUTOINCREMENT BEFORE BEGIN BETWEEN BY
  CASCADE CASE CAST CHECK COLLATE COLUMN COMMIT CONFLICT CONSTRAINT CREATE CROSS CURRENT CURRENT_DATE
  CURRENT_TIME CURRENT_TIMESTAMP DATABASE DEFAULT DEFERRABLE DEFERRED DELETE DESC DETACH DISTINCT DO DROP EACH
  ELSE END ESCAPE EXCEPT EXCLUDE EXCLUSIVE EXISTS EXPLAIN FAIL FILTER FIRST FOLLOWING FOR FOREIGN FROM FULL
  GENERATED GLOB GROUP GROUPS HAVING IF IGNORE IMMEDIATE IN INDEX INDEXED INITIALLY INNER INSERT INSTEAD
  INTERSECT INTO IS ISNULL JOIN KEY LAST LEFT LIKE LIMIT MATCH MATERIALIZED NATURAL NO NOT NOTHING NOTNULL NULL
  NULLS OF OFFSET ON OR ORDER OTHERS OUTER OVER PARTITION PLAN PRAGMA PRECEDING PRIMARY QUERY RAISE RANGE
  RECURSIVE REFERENCES REGEXP REINDEX RELEASE RENAME REPLACE RESTRICT RETURNING RIGHT ROLLBACK ROW ROWS
  SAVEPOINT SELECT SET TABLE TEMP TEMPORARY THEN TIES TO TRANSACTION TRIGGER UNBOUNDED UNION UNIQUE UPDATE USING
  VACUUM VALUES VIEW VIRTUAL WHEN WHERE WINDOW WITH WITHOUT
`
    .trim()
    .split(/\s+/),
);

export const FUNCTIONS = `
  abs avg char coalesce concat concat_ws count date datetime format glob group_concat hex ifnull iif instr json
  json_array json_extract json_group_array json_group_object json_object julianday last_insert_rowid length like lower
  ltrim max min nullif printf quote random randomblob replace round row_number rtrim sign strftime substr sum time total
  trim typeof unicode unixepoch upper zeroblob
`
  .trim()
  .split(/\s+/);

/**
 * A name as SQL has it: quoted where it must be.
 * @param {string} name
 */
export function identifier(name) {
  const isPlain = /^[A-Za-z_][A-Za-z0-9_]*$/.test(name) && !KEYWORDS.has(name.toUpperCase());
  return isPlain ? name : `"${name.replaceAll('"', '""')}"`;
}

const CLOSING = { "'": "'", '"': '"', '`': '`', '[': ']' };

/**
 * The tokens of a text, without the space between them.
 * @param {string} text
 * @returns {Token[]}
 */
export function tokens(text) {
  /** @type {Token[]} */
  const found = [];
  for (let at = 0; at < text.length;) {
    const char = /** @type {string} */ (text[at]);
    /** @type {TokenKind} */
    let kind = 'sign';
    let end = at + 1;
    if (char <= ' ') {
      at += 1;
      continue;
    }
    if (text.startsWith('--', at)) {
      kind = 'comment';
      end = text.indexOf('\n', at);
    } else if (text.startsWith('/*', at)) {
      kind = 'comment';
      end = text.indexOf('*/', at + 2);
      if (end >= 0) end += 2;
    } else if (char in CLOSING) {
      kind = char === "'" ? 'string' : 'name';
      end = closes(text, at, CLOSING[/** @type {keyof typeof CLOSING} */ (char)]);
    } else if (isWordCode(text.charCodeAt(at))) {
      while (end < text.length && isWordCode(text.charCodeAt(end))) end += 1;
      kind = /\d/.test(char) ? 'number' : 'word';
      if (kind === 'number' && text[end] === '.') {
        end += 1;
        while (end < text.length && isWordCode(text.charCodeAt(end))) end += 1;
      }
    }
    if (end < 0) end = text.length;
    found.push({ kind, start: at, end });
    at = end;
  }
  return found;
}

/**
 * Where a quoted token ends; a doubled quote belongs to it.
 * @param {string} text
 * @param {number} start
 * @param {string} quote
 */
function closes(text, start, quote) {
  let end = text.indexOf(quote, start + 1);
  while (end >= 0 && quote !== ']' && text[end + 1] === quote) end = text.indexOf(quote, end + 2);
  return end < 0 ? -1 : end + 1;
}

/**
 * The name in a token, without its quotes.
 * @param {string} text
 * @param {Token} token
 */
export function unquoted(text, token) {
  const raw = text.slice(token.start, token.end);
  if (token.kind !== 'name') return raw;
  const quote = raw[0] === '[' ? ']' : raw.charAt(0);
  const inner = raw.slice(1, raw.endsWith(quote) && raw.length > 1 ? -1 : undefined);
  return quote === ']' ? inner : inner.replaceAll(quote + quote, quote);
}

/**
 * The word that a statement begins with, in small letters.
 * @param {string} sql
 */
function firstWord(sql) {
  const first = tokens(sql.slice(0, 10_000)).find(({ kind }) => kind === 'word');
  return first ? sql.slice(first.start, first.end).toLowerCase() : '';
}

/**
 * Whether a statement changes which tables and columns there are.
 * @param {string} sql
 */
export function changesSchema(sql) {
  return ['create', 'drop', 'alter'].includes(firstWord(sql));
}

/**
 * Whether a statement that returns no columns is one that changes rows.
 * @param {string} sql
 */
export function changesRows(sql) {
  return ['insert', 'update', 'delete', 'replace', 'with'].includes(firstWord(sql));
}
