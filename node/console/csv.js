// A table's rows as CSV, out and in.

import { reason } from './api.js';
import { page } from './browse.js';
import { fill, h } from './dom.js';
import { nameField, notify, openDialog } from './dialog.js';
import { exportRows } from './save.js';
import { canUndo, commitOf, undo } from './undo.js';
import { count } from './value.js';

/** @typedef {import('./main.js').App} App */
/** @typedef {import('./schema.js').Relation} Relation */
/** @typedef {import('./value.js').Value} Value */
/**
 * What the node detects in a file.
 * @typedef {{ rows: number, index: number, new: boolean, columns: { name: string, type: string, commas: string | null }[], doubts: string[] }} Found
 */

/** More rows don't go through the page. */
const MAX_EXPORT_ROWS = 1_000_000;
/** How long reading them may take, in seconds. */
const EXPORT_TIMEOUT = 600;

/** Format options. By default the node detects them. @type {{ name: string, label: string, choices: [string, string][] }[]} */
const FORMAT_OPTIONS = [
  {
    name: 'encoding',
    label: 'Encoding',
    choices: [
      ['', 'UTF-8, or by byte-order mark'],
      ['utf-8', 'UTF-8'],
      ['utf-16le', 'UTF-16LE'],
      ['windows-1252', 'Western Europe (Windows-1252)'],
      ['windows-1250', 'Central Europe (Windows-1250)'],
      ['windows-1251', 'Cyrillic (Windows-1251)'],
      ['shift_jis', 'Japanese (Shift JIS)'],
      ['gb18030', 'Chinese (GB 18030)'],
    ],
  },
  {
    name: 'separator',
    label: 'Separator',
    choices: [
      ['', 'detect'],
      [',', 'comma'],
      [';', 'semicolon'],
      ['tab', 'tab'],
      ['|', 'vertical bar'],
    ],
  },
  {
    name: 'header',
    label: 'First line',
    choices: [
      ['', 'detect'],
      ['yes', 'column names'],
      ['no', 'data'],
    ],
  },
  {
    name: 'skip',
    label: 'Skip lines',
    choices: ['0', '1', '2', '3', '4', '5'].map((lines) => [lines, lines]),
  },
  {
    name: 'commas',
    label: 'Commas in numbers',
    choices: [
      ['', 'detect'],
      ['decimal', 'decimal separator (1,5)'],
      ['thousands', 'thousands separator (1,500)'],
    ],
  },
];
/** The flags of `quire db import` for these options. @type {Record<string, string>} */
const FLAGS = {
  encoding: 'Encoding',
  separator: 'Separator',
  header: 'First line',
  'no-header': 'First line',
  skip: 'Skip lines',
  'decimal-comma': 'Commas in numbers',
  'thousands-comma': 'Commas in numbers',
};

/**
 * Saves the rows that the filters let through.
 * @param {App} app
 * @param {Relation} relation
 * @param {import('./browse.js').Filter[]} filters
 * @param {{ column: number, isDown: boolean } | null} order
 */
export function exportTable(app, relation, filters, order) {
  exportRows(relation.name, async (signal) => {
    const { sql, params } = page({ ...relation, isVirtual: true }, filters, order, 0, MAX_EXPORT_ROWS);
    /** @type {string[]} */
    let names = [];
    /** @type {Value[][]} */
    const rows = [];
    let error = '';
    const work = { database: app.database, sql, params, timeout: EXPORT_TIMEOUT, signal };
    const summary = await app.api.run(work, {
      columns: (found) => (names = found),
      row: (row) => rows.push(row),
      end: (one) => {
        error = one.error ?? '';
      },
    });
    if (error || summary.error) throw new Error(error || summary.error);
    if (rows.length === MAX_EXPORT_ROWS) notify('Exported only the first million rows. Use quire shell --csv to export all.', 'error');
    return { names, rows };
  });
}

/** How an SQL script begins. A heading such as `update` is followed by a separator instead. */
const SCRIPT =
  /^(\.[a-z]|(begin|commit|vacuum|analyze)\s*(;\s*($|\n|[a-z]+ +\w)|\s\w)|(alter|create|delete|drop|insert|pragma|replace|savepoint|select|update|with) *[ \r\n]\s*[^\s,;|])/i;

/**
 * Whether a file holds rows, as opposed to a SQLite database or an SQL script.
 * @param {File} file
 */
export async function hasRows(file) {
  const name = file.name.replace(/\.gz$/i, '');
  if (/\.(csv|tsv|tab|psv)$/i.test(name)) return true;
  const [first, second] = new Uint8Array(await file.slice(0, 2).arrayBuffer());
  const stream = first === 0x1f && second === 0x8b ? file.stream().pipeThrough(new DecompressionStream('gzip')) : file.stream();
  const reader = stream.pipeThrough(new TextDecoderStream()).getReader();
  const { value: head = '' } = await reader.read().catch(() => ({ value: '' }));
  reader.cancel().catch(() => {});
  const text = head.replace(/^(\s|--.*|\/\*[^]*?(\*\/|$))*/, '');
  if (text === '' || text.startsWith('SQLite format 3') || SCRIPT.test(text)) return false;
  // The node explains what is wrong with a corrupt database or a misspelled script.
  return !/\.(sql|dump|db3?|sqlite3?)$/i.test(name) || /^[^\n(]*([,\t]|;\w)/.test(text);
}

/** The node's words for these are flags of `quire db import`. @param {string} text */
function labelled(text) {
  return text.replace(/--([a-z]+(?:-[a-z]+)?)/g, (flag, name) => {
    const label = FLAGS[name];
    return label ? `“${label}”` : flag;
  });
}

/**
 * Imports a text file in one transaction, into an existing table or a new one. The node detects the format.
 * @param {App} app
 * @param {{ table?: string, files?: FileList }} [preset] an existing table, or a file that was already chosen
 */
export function importRows(app, preset = {}) {
  let reading = new AbortController();
  const preview = h('div', { class: 'differences', role: 'status' });
  const file = h('input', { type: 'file', accept: '.csv,.tsv,.txt,.gz', 'aria-label': 'File', required: true });
  const database = nameField(app.database);
  const table = h('input', { value: preset.table ?? '', required: true, autocomplete: 'off', spellcheck: 'false' });
  const exists = () => app.databases.some(({ name }) => name === database.value);
  const formatOptions = FORMAT_OPTIONS.map(({ name, label, choices }) => {
    const options = choices.map(([value, text]) => h('option', { value }, text));
    return { name, label, select: h('select', {}, ...options) };
  });
  const send = async (/** @type {string} */ flag, /** @type {AbortSignal} */ signal) => {
    const query = new URLSearchParams({ db: database.value, table: table.value });
    for (const { name, select } of formatOptions) if (select.value !== '') query.set(name, select.value);
    const request = { method: 'POST', body: file.files?.[0] ?? null, signal };
    try {
      return await app.api.json(`/db/load/rows?${query}${flag}`, request);
    } catch (why) {
      throw new Error(labelled(reason(why)));
    }
  };
  const more = h(
    'details',
    {},
    h('summary', {}, 'Format options'),
    h('div', { class: 'fields' }, ...formatOptions.map(({ label, select }) => h('label', { class: 'field' }, label, select))),
  );
  const loadPreview = async () => {
    reading.abort();
    reading = new AbortController();
    const { signal } = reading;
    if (!file.files?.[0] || table.value === '') return;
    if (!exists()) {
      fill(preview, h('p', {}, `Database ${database.value} and table ${table.value} will be created.`));
      return;
    }
    fill(preview, h('p', { class: 'faint' }, 'Reading the file…'));
    try {
      /** @type {Found} */
      const found = await send('&preview', signal);
      const columns = found.columns.map(
        ({ name, type, commas }) => `${name}${found.new ? ` ${type}` : ''}${commas ? ` (${commas} commas)` : ''}`,
      );
      const outcome = found.new
        ? `Table ${table.value} will be created with ${count(found.rows, 'row')}`
        : `${count(found.rows, 'row')} will be added to ${table.value}`;
      fill(
        preview,
        h('p', {}, `${outcome}: ${columns.join(', ')}.`),
        ...found.doubts.map((doubt) => h('p', { class: 'busy' }, labelled(doubt))),
      );
      more.open ||= found.doubts.length > 0;
    } catch (why) {
      if (signal.aborted) return;
      fill(preview, h('p', { class: 'error' }, reason(why)));
      more.open = true;
    }
  };
  let suggested = '';
  const chosen = () => {
    if (preset.table === undefined && table.value === suggested) {
      suggested = (file.files?.[0]?.name ?? '').replace(/(\.\w{1,4})?(\.gz)?$/i, '');
      table.value = suggested;
    }
    loadPreview();
  };
  file.addEventListener('change', chosen);
  for (const control of [more, database, table]) control.addEventListener('change', loadPreview);
  const field = (/** @type {string} */ label, /** @type {HTMLElement} */ input) =>
    h('label', { class: 'field' }, h('span', {}, label), input);
  const dialog = openDialog(
    preset.table === undefined ? 'Import CSV as a table' : `Import into ${preset.table}`,
    [
      h('p', {}, 'Choose a CSV or other delimited text file. Its first line may hold the column names.'),
      field('File', file),
      ...(preset.table === undefined ? [field('Database', database), field('Table', table)] : []),
      preview,
      more,
    ],
    {
      text: 'Import',
      run: async (report, signal) => {
        reading.abort();
        report('Importing…');
        if (!exists()) {
          await app.api.request(`/db/create?${new URLSearchParams({ db: database.value })}`, { method: 'POST' });
          await app.readDatabases();
        }
        /** @type {Found} */
        const { rows, index, doubts } = await send('', signal);
        const commit = commitOf(database.value, BigInt(index));
        const undoing = commit && canUndo(app) ? { text: 'Undo…', run: () => undo(app, commit) } : undefined;
        notify([`Imported ${count(rows, 'row')} into ${table.value}.`, ...doubts.map(labelled)].join(' '), 'info', undoing);
        await app.setDatabase(database.value);
        const imported = app.schema?.relations.find(({ name }) => name.toLowerCase() === table.value.toLowerCase());
        if (preset.table === undefined && imported) app.openTable(imported.name);
      },
    },
  );
  dialog.addEventListener('close', () => reading.abort());
  if (preset.files) {
    file.files = preset.files;
    chosen();
  }
}
