// Values for spreadsheets, which evaluate text that looks like a formula and convert text that looks like a number or a date.
// Quoting a field prevents neither; a leading apostrophe prevents both.

import { plain } from './value.js';

/** @typedef {import('./value.js').Value} Value */

/** Also the full-width signs, which East Asian versions accept. */
const FORMULA = /^[\s"]*[=+\-@＝＋－＠]/;
const MONTH = /\b(jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)(uary|ruary|ch|il|e|y|ust|t|tember|ober|ember)?(?![a-z])/gi;
/** Numbers, amounts, dates and times. */
const NUMERIC = /^[\s\d\p{Sc}.,:/%()+\-etz]*([ap]m)?\s*$/iu;
/** Spreadsheets round integers of more than 15 digits. */
const MAX_EXACT = 10n ** 15n - 1n;

/**
 * Whether a spreadsheet would store something other than this text.
 * @param {string} text
 */
function isConverted(text) {
  if (FORMULA.test(text) || /^['\t\r]|^\s*(true|false|#[A-Z/0]+[!?]?)\s*$/i.test(text)) return true;
  return text.length <= 400 && /\d/.test(text) && NUMERIC.test(text.replace(/(\d)(?=[a-z]{3})/gi, '$1 ').replace(MONTH, ''));
}

/**
 * A value as the text of a spreadsheet cell.
 * @param {Value} value
 */
export function spreadsheetText(value) {
  const needsPrefix =
    typeof value === 'string'
      ? isConverted(value)
      : typeof value === 'bigint' && (value > MAX_EXACT || value < -MAX_EXACT);
  return needsPrefix ? `'${value}` : plain(value);
}

/**
 * Rows as tab-separated text.
 * @param {Value[][]} rows
 * @param {(value: Value) => string} format
 */
export function tabSeparated(rows, format) {
  const quote = (/** @type {string} */ text) => (/[\t\n\r"]/.test(text) ? `"${text.replaceAll('"', '""')}"` : text);
  return rows.map((row) => row.map((value) => quote(format(value))).join('\t')).join('\n');
}

/**
 * Cells as clipboard text. A single cell is usually pasted somewhere else, so it stays as it is unless it could be a formula.
 * @param {Value[][]} rows
 */
export function clipboardText(rows) {
  const [value, ...others] = rows.flat();
  const hasFormula = typeof value === 'string' && value.split(/[\t\n\r]/).some((part) => FORMULA.test(part));
  return others.length === 0 && !hasFormula ? plain(value ?? null) : tabSeparated(rows, spreadsheetText);
}
