// What the browser keeps between two visits: texts, the history of statements, settings. Each tab has its own texts, which
// survive a reload; a new tab begins with those that were last changed anywhere.

/** @typedef {{ id: number, name: string, text: string }} Sheet a text in the editor */
/** @typedef {{ sheets: Sheet[], current: number }} Workspace all texts of a tab, and the id of the one that is shown */
/** @typedef {{ sql: string, database: string, at: number, outcome: string, isError: boolean }} RecentStatement a statement that was run */
/** @typedef {{ theme: 'system' | 'light' | 'dark', level: import('./api.js').Level, database: string, range: string }} Settings */

const PREFIX = 'quire.console.';
const MAX_RECENT = 300;
/** Statements that are longer are kept as their beginning. */
const MAX_RECENT_LENGTH = 20_000;

/**
 * @template T
 * @param {Storage} storage
 * @param {string} key
 * @returns {T | null}
 */
function read(storage, key) {
  try {
    return JSON.parse(storage.getItem(PREFIX + key) ?? 'null');
  } catch {
    return null;
  }
}

/**
 * @param {Storage} storage
 * @param {string} key
 * @param {unknown} value
 * @returns {boolean} whether it fit
 */
function write(storage, key, value) {
  try {
    storage.setItem(PREFIX + key, JSON.stringify(value));
    return true;
  } catch {
    return false;
  }
}

/** @returns {Workspace} */
export function readWorkspace() {
  /** @type {Workspace | null} */
  const workspace = read(sessionStorage, 'desk') ?? read(localStorage, 'desk');
  const sheets = (workspace?.sheets ?? []).filter((sheet) => typeof sheet?.text === 'string' && Number.isInteger(sheet.id));
  if (sheets.length === 0) return { sheets: [{ id: 1, name: 'Query 1', text: '' }], current: 1 };
  const current = sheets.find((sheet) => sheet.id === workspace?.current) ?? sheets[0];
  return { sheets, current: /** @type {Sheet} */ (current).id };
}

/**
 * @param {Workspace} workspace
 * @returns {boolean} whether a reload will find it
 */
export function writeWorkspace(workspace) {
  write(localStorage, 'desk', workspace);
  return write(sessionStorage, 'desk', workspace);
}

/** The statements that were run, the newest first. @returns {RecentStatement[]} */
export function readRecent() {
  return read(localStorage, 'past') ?? [];
}

/** @param {RecentStatement[]} all */
export function writeRecent(all) {
  let kept = all.slice(0, MAX_RECENT).map((statement) => ({ ...statement, sql: statement.sql.slice(0, MAX_RECENT_LENGTH) }));
  while (!write(localStorage, 'past', kept) && kept.length > 0) kept = kept.slice(0, kept.length >> 1);
}

/**
 * Adds a statement; one that was run before moves to the top.
 * @param {RecentStatement} statement
 */
export function remember(statement) {
  writeRecent([statement, ...readRecent().filter((old) => old.sql !== statement.sql || old.database !== statement.database)]);
}

/** @returns {Settings} */
export function readSettings() {
  return {
    theme: 'system',
    level: 'weak',
    database: '',
    range: '',
    ...read(localStorage, 'settings'),
  };
}

/** @param {Partial<Settings>} changes */
export function writeSettings(changes) {
  write(localStorage, 'settings', { ...readSettings(), ...changes });
}
