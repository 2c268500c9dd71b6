// Where one statement of an SQL text ends and the next begins, by the rules of `sqlite3_complete`, as the node has them
// (node/crates/server/src/sql/splitter.rs): at semicolons, but not those of strings, names, comments and the bodies of triggers.
// tests/console/statements.json has texts that both are tested with.

/** @typedef {'plain' | 'word' | 'dash' | 'slash' | 'line' | 'block' | 'star' | 'quote'} Lex */
/** @typedef {'nothing' | 'normal' | 'explain' | 'create' | 'trigger' | 'semicolon' | 'end'} Seen */

/** A statement's range in a text, without the space around it. @typedef {{ start: number, end: number }} Span */

/**
 * What has been seen after the next word: the table of `sqlite3_complete`, but for semicolons and white space.
 * @param {Seen} seen
 * @param {string} word in lower case
 * @returns {Seen}
 */
function after(seen, word) {
  switch (seen) {
    case 'nothing':
      if (word === 'explain') return 'explain';
      return word === 'create' ? 'create' : 'normal';
    case 'explain':
      if (word === 'create') return 'create';
      return ['explain', 'temp', 'temporary', 'trigger', 'end'].includes(word) ? 'normal' : 'explain';
    case 'create':
      if (word === 'temp' || word === 'temporary') return 'create';
      return word === 'trigger' ? 'trigger' : 'normal';
    case 'semicolon':
      return word === 'end' ? 'end' : 'trigger';
    case 'trigger':
    case 'end':
      return 'trigger';
    default:
      return 'normal';
  }
}

/**
 * Letters, digits, `_`, `$`, and all beyond ASCII.
 * @param {number} code
 */
export function isWordCode(code) {
  return (
    (code >= 97 && code <= 122) ||
    (code >= 65 && code <= 90) ||
    (code >= 48 && code <= 57) ||
    code === 95 ||
    code === 36 ||
    code >= 128
  );
}

/**
 * The end of the statement that begins at an offset: behind its semicolon, or the end of the text.
 * @param {string} text
 * @param {number} from
 */
function endOf(text, from) {
  /** @type {Lex} */
  let lex = 'plain';
  /** @type {Seen} */
  let seen = 'nothing';
  let quote = '';
  let word = 0;
  for (let at = from; at < text.length; at += 1) {
    const char = /** @type {string} */ (text[at]);
    const isWord = isWordCode(text.charCodeAt(at));
    if (lex === 'word') {
      if (isWord) continue;
      seen = after(seen, text.slice(word, at).toLowerCase());
    } else if (lex === 'dash' && char === '-') {
      lex = 'line';
      continue;
    } else if (lex === 'slash' && char === '*') {
      lex = 'block';
      continue;
    } else if (lex === 'dash' || lex === 'slash') {
      seen = after(seen, '-');
    } else if (lex === 'line') {
      if (char === '\n') lex = 'plain';
      continue;
    } else if (lex === 'block' || lex === 'star') {
      if (lex === 'star' && char === '/') lex = 'plain';
      else lex = char === '*' ? 'star' : 'block';
      continue;
    } else if (lex === 'quote') {
      if (char === quote) lex = 'plain';
      continue;
    }
    lex = 'plain';
    if (char === ';') {
      if (seen !== 'trigger' && seen !== 'semicolon') return at + 1;
      seen = 'semicolon';
    } else if (isWord) {
      lex = 'word';
      word = at;
    } else if (char === '-') {
      lex = 'dash';
    } else if (char === '/') {
      lex = 'slash';
    } else if ('\'"`['.includes(char)) {
      seen = after(seen, "'");
      lex = 'quote';
      quote = char === '[' ? ']' : char;
    } else if (!' \t\r\n\f'.includes(char)) {
      seen = after(seen, char);
    }
  }
  return text.length;
}

/** What the node trims. */
const SPACE = /\p{White_Space}/u;

/**
 * A part of a text without the space around it.
 * @param {string} text
 * @param {number} from
 * @param {number} to
 * @returns {Span}
 */
function trimmed(text, from, to) {
  let [start, end] = [from, to];
  while (start < end && SPACE.test(text.charAt(start))) start += 1;
  while (end > start && SPACE.test(text.charAt(end - 1))) end -= 1;
  return { start, end };
}

/**
 * The statements of a text, in order, each with its semicolon. The last may lack one.
 * @param {string} text
 * @returns {Span[]}
 */
export function split(text) {
  /** @type {Span[]} */
  const found = [];
  for (let from = 0; from < text.length;) {
    const to = endOf(text, from);
    const span = trimmed(text, from, to);
    if (span.start === span.end) break;
    found.push(span);
    from = to;
  }
  return found;
}

/**
 * The statement that a cursor is in: between two, the one before it if that ends on the same line, else the next.
 * @param {string} text
 * @param {number} cursor
 * @param {Span[]} [all] the statements, if they are known
 * @returns {Span | null}
 */
export function statementAt(text, cursor, all = split(text)) {
  const statements = all.filter(({ start, end }) => !isEmpty(text.slice(start, end)));
  const next = statements.findIndex(({ end }) => cursor <= end);
  const before = statements[next < 0 ? statements.length - 1 : next - 1] ?? null;
  const found = statements[next];
  if (!found || (before && cursor < found.start && !text.slice(before.end, cursor).includes('\n'))) return before;
  return found;
}

/**
 * Whether a text has nothing to run: only space, comments and semicolons.
 * @param {string} sql
 */
export function isEmpty(sql) {
  return sql.replace(/\/\*[^]*?(\*\/|$)|--.*(\n|$)|[\s;]/g, '') === '';
}
