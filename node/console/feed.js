// Without an archive, the history is what the change feed of the node still keeps: the last commits with their rows. They can be
// seen, but not undone.

import { Failure } from './api.js';

/** @typedef {import('./api.js').Api} Api */
/** @typedef {import('./differences.js').Difference} Difference */
/** @typedef {Record<string, unknown>} Row */
/** @typedef {{ op: string, table: string, before?: Row | string | null, after?: Row | string | null }} Event */

/** Log entries to scan. */
const ENTRIES = 1000;
/** So many rows of each table in a commit are kept. */
const ROWS = 100;

/**
 * The last commits of a database, the newest first; `null` if the node keeps no feed of it.
 * @param {Api} api
 * @param {import('./databases.js').Database} database
 * @param {AbortSignal} signal
 * @returns {Promise<import('./history.js').Commit[] | null>}
 */
export async function recentCommits(api, database, signal) {
  const { name, index } = database;
  /** @type {import('./history.js').Commit[]} */
  const commits = [];
  const read = async (/** @type {number} */ from) => {
    const enough = new AbortController();
    const path = `/db/changes?${new URLSearchParams({ db: name, from: String(from) })}`;
    for await (const line of api.lines(path, AbortSignal.any([signal, enough.signal]))) {
      if (line.events) add(commits, line);
      // The feed never ends.
      if (line.index >= index && !line.more) break;
    }
    enough.abort();
  };
  try {
    await read(Math.max(0, index - ENTRIES));
  } catch (why) {
    if (!(why instanceof Failure)) throw why;
    if (why.oldest === null) return null;
    if (why.oldest < index) await read(why.oldest);
  }
  return commits;
}

/**
 * @param {import('./history.js').Commit[]} commits
 * @param {{ index: number, commit_timestamp: number, events: Event[] }} line a commit, or a part of one
 */
function add(commits, line) {
  let [commit] = commits;
  if (commit?.index !== line.index) {
    commit = { index: line.index, commit_timestamp: line.commit_timestamp, tables: [], differences: [] };
    commits.unshift(commit);
  }
  const differences = /** @type {Difference[]} */ (commit.differences);
  for (const event of line.events) {
    let table = differences.find((one) => one.table === event.table);
    if (!table) {
      table = { table: event.table, columns: [], inserted: 0, updated: 0, deleted: 0, rows: [] };
      differences.push(table);
    }
    take(table, event);
  }
  commit.tables = /** @type {import('./differences.js').Counts[]} */ (differences);
}

/**
 * @param {Difference} table
 * @param {Event} event
 */
function take(table, { op, before = null, after = null }) {
  if (op === 'SCHEMA') {
    table.sql = { was: /** @type {string | null} */ (before), is: /** @type {string | null} */ (after) };
    return;
  }
  table[op === 'INSERT' ? 'inserted' : op === 'DELETE' ? 'deleted' : 'updated'] += 1;
  if (table.rows.length >= ROWS) return;
  const [was, is] = /** @type {(Row | null)[]} */ ([before, after]);
  table.columns = Object.keys(is ?? was ?? {});
  const literals = (/** @type {Row | null | undefined} */ row) =>
    row ? table.columns.map((name) => (name in row ? written(row[name]) : null)) : null;
  table.rows.push({ key: null, was: literals(was), is: literals(is) });
}

/** @param {unknown} value */
function written(value) {
  if (value === null) return 'NULL';
  return typeof value === 'string' ? `'${value.replaceAll("'", "''")}'` : String(value);
}
