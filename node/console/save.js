// Exports rows as files: CSV for spreadsheets, and CSV and JSON that preserve every value.

import { yieldToBrowser } from './api.js';
import { openDialog } from './dialog.js';
import { h } from './dom.js';
import { spreadsheetText } from './spreadsheet.js';
import { json, plain } from './value.js';

/** @typedef {import('./value.js').Value} Value */
/** @typedef {keyof typeof FORMATS} Format */

const FORMATS = {
  spreadsheet: ['CSV for spreadsheets', 'Text that looks like a formula, number or date gets a leading apostrophe.'],
  csv: ['Exact CSV', 'Unchanged values, for importing again. A spreadsheet may run text in it as a formula.'],
  json: ['JSON', 'Unchanged values, as an array of objects.'],
};

/** Rows between two pauses. */
const STEP = 5000;

/**
 * A field of CSV, as `quire shell` writes and reads it: NULL is nothing, the empty text `""`, a BLOB `x'…'`.
 * @param {Value} value
 */
function csvField(value) {
  if (value === null) return '';
  const text = plain(value);
  if (value instanceof Uint8Array) return text;
  // Also what would read as a BLOB, and what has a meaning at the beginning of a file.
  const mustBeQuoted = text === '' || /[,"\n\r\0]|x'|^[ \ufeff]|^sep=| $/i.test(text);
  return mustBeQuoted ? `"${text.replaceAll('"', '""')}"` : text;
}

/**
 * A field of CSV for spreadsheets. Text is always quoted, as they may also split at semicolons and tabs.
 * @param {Value} value
 */
function spreadsheetField(value) {
  const text = spreadsheetText(value);
  return typeof value === 'string' ? `"${text.replaceAll('"', '""')}"` : text;
}

/**
 * Names for the columns of a row that is an object: a second `id` becomes `id:2`.
 * @param {string[]} names
 */
function distinct(names) {
  /** @type {Set<string>} */
  const taken = new Set();
  return names.map((name) => {
    let one = name;
    for (let number = 2; taken.has(one); number += 1) one = `${name}:${number}`;
    taken.add(one);
    return one;
  });
}

/**
 * A result as text, piece by piece.
 * @param {Format} format JSON is an array of objects, with BLOBs as arrays of bytes, as the HTTP API takes them
 * @param {string[]} names
 * @param {Value[][]} rows
 * @returns {Generator<string>}
 */
export function* written(format, names, rows) {
  if (format !== 'json') {
    // Without the byte-order mark, Excel assumes a legacy encoding.
    const [mark, field, end] = format === 'csv' ? ['', csvField, '\n'] : ['\ufeff', spreadsheetField, '\r\n'];
    const line = (/** @type {Value[]} */ row) => row.map(field).join(',') + end;
    yield mark + line(names);
    for (let at = 0; at < rows.length; at += STEP) {
      yield rows
        .slice(at, at + STEP)
        .map(line)
        .join('');
    }
    return;
  }
  const keys = distinct(names).map((name) => JSON.stringify(name));
  const object = (/** @type {Value[]} */ row) => `{${row.map((value, at) => `${keys[at]}:${json(value)}`).join(',')}}`;
  yield '[';
  for (let at = 0; at < rows.length; at += STEP) {
    yield (
      (at > 0 ? ',\n' : '') +
      rows
        .slice(at, at + STEP)
        .map(object)
        .join(',\n')
    );
  }
  yield ']\n';
}

/**
 * Asks for a format, and downloads rows in it without blocking the page.
 * @param {string} file its name without an extension
 * @param {(signal: AbortSignal) => Promise<{ names: string[], rows: Value[][] }>} read
 */
export function exportRows(file, read) {
  const choices = Object.entries(FORMATS).map(([value, [label, hint]], at) =>
    h(
      'label',
      { class: 'choice' },
      h('input', { type: 'radio', name: 'format', value, checked: at === 0 }),
      h('span', {}, label, h('small', {}, hint)),
    ),
  );
  const group = h('div', { class: 'fields', role: 'radiogroup', 'aria-label': 'Format' }, ...choices);
  openDialog(`Export ${file}`, [group], {
    text: 'Download',
    run: async (report, signal) => {
      const format = /** @type {Format} */ (group.querySelector(':checked')?.getAttribute('value'));
      report('Exporting…');
      const { names, rows } = await read(signal);
      const parts = [];
      for (const piece of written(format, names, rows)) {
        parts.push(new Blob([piece]));
        await yieldToBrowser();
        signal.throwIfAborted();
      }
      save(parts, `${file}.${format === 'json' ? 'json' : 'csv'}`);
    },
  });
}

/**
 * Has the browser save a file.
 * @param {BlobPart[]} parts
 * @param {string} name
 */
export function save(parts, name) {
  const address = URL.createObjectURL(new Blob(parts, { type: 'application/octet-stream' }));
  const link = h('a', { href: address, download: name.replace(/[/\\]/g, '_') });
  link.click();
  // The browser has to have begun.
  setTimeout(() => URL.revokeObjectURL(address), 60_000);
}
