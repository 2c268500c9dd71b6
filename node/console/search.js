// The filters of History: their form, their encoding in the URL, and which commits they match.

import { button, h } from './dom.js';

/** @typedef {import('./differences.js').Counts} Counts */
/** Empty values match everything. Times are ISO 8601. @typedef {Record<typeof FIELDS[number], string>} Search */

const FIELDS = /** @type {const} */ (['table', 'key', 'kind', 'min', 'from', 'to']);
const KINDS = { '': 'any', delete: 'deletes', update: 'updates', insert: 'inserts', schema: 'schema changes' };
/** A commit that deletes this many rows of a table is highlighted. */
const LARGE_DELETION = 100;
/** Delay between the last key and the search, in milliseconds. */
const DEBOUNCE = 350;

/**
 * @param {string} query of a URL
 * @returns {Search}
 */
export function parseSearch(query) {
  const params = new URLSearchParams(query);
  const search = /** @type {Search} */ (Object.fromEntries(FIELDS.map((name) => [name, params.get(name) ?? ''])));
  if (!Object.hasOwn(KINDS, search.kind)) search.kind = '';
  if (!(Number(search.min) > 0)) search.min = '';
  for (const end of /** @type {const} */ (['from', 'to'])) if (!(Date.parse(search[end]) >= 0)) search[end] = '';
  return search;
}

/** @param {Search} search */
export function formatSearch(search) {
  return String(new URLSearchParams(Object.entries(search).filter(([, value]) => value !== '')));
}

/**
 * Whether a commit dropped a table.
 * @param {Counts & { sql?: { is: string | null } }} counts
 */
const isDropped = ({ schema, sql }) => schema === 'dropped' || sql?.is === null;

/** @param {Counts} counts */
export function isLargeDeletion(counts) {
  return counts.deleted >= LARGE_DELETION || isDropped(counts);
}

/**
 * Whether a commit passes all filters except the row key, which the node applies.
 * @param {import('./history.js').Commit} commit
 * @param {Search} search
 */
export function matches({ commit_timestamp: time, tables, dropped }, { table, kind, min, from, to }) {
  // Comparisons with an empty bound, NaN, are false. The last second counts in full.
  if (time < Date.parse(from) || time > Date.parse(to) + 999) return false;
  const own = tables.filter((one) => table === '' || one.table.toLowerCase() === table.toLowerCase());
  if (kind === 'schema') return !!dropped || own.some((one) => one.schema || 'sql' in one);
  // The rows of a dropped table aren't counted, so it passes any minimum.
  if ((kind === '' || kind === 'delete') && (dropped || own.some(isDropped))) return true;
  if (kind === '' && min === '') return table === '' || own.length > 0;
  const rows = own.map(
    ({ inserted, updated, deleted }) =>
      ({ insert: inserted, update: updated, delete: deleted })[kind] ?? inserted + updated + deleted,
  );
  return rows.reduce((sum, one) => sum + one, 0) >= Math.max(1, Number(min));
}

/**
 * A time as a `datetime-local` field takes it.
 * @param {string} iso
 */
export function localTime(iso) {
  const date = new Date(iso);
  return iso && new Date(date.getTime() - date.getTimezoneOffset() * 60_000).toISOString().slice(0, 19);
}

/**
 * @param {Search} initial
 * @param {string[]} tables suggestions; the name of a dropped table can be typed
 * @param {boolean} hasKeys whether commits can be searched by row key
 * @param {(search: Search) => void} onchange
 */
export function searchForm(initial, tables, hasKeys, onchange) {
  const fields = {
    table: h('input', { list: 'history-tables', placeholder: 'any', autocomplete: 'off', spellcheck: 'false' }),
    key: h('input', {
      placeholder: 'any',
      autocomplete: 'off',
      title: 'Primary key value. For a key of several columns, choose the table and separate the values with commas.',
    }),
    kind: h('select', {}, ...Object.entries(KINDS).map(([value, text]) => h('option', { value }, text))),
    min: h('input', { type: 'number', min: 1, placeholder: '1' }),
    from: h('input', { type: 'datetime-local', step: 1 }),
    to: h('input', { type: 'datetime-local', step: 1 }),
  };
  const isTime = (/** @type {string} */ name) => name === 'from' || name === 'to';
  const show = (/** @type {Search} */ search) => {
    for (const name of FIELDS) fields[name].value = isTime(name) ? localTime(search[name]) : search[name];
  };
  let timer = 0;
  const apply = () => {
    clearTimeout(timer);
    const values = FIELDS.map((name) => {
      const { value } = fields[name];
      return [name, isTime(name) ? (new Date(value).toJSON() ?? '') : value];
    });
    if (form.isConnected) onchange(parseSearch(String(new URLSearchParams(values))));
  };
  const preset = (/** @type {string} */ query) => () => {
    show(parseSearch(query));
    apply();
  };
  const labels = { table: 'Table', key: 'Row key', kind: 'Change type', min: 'Minimum rows', from: 'From', to: 'To' };
  const form = h(
    'div',
    {
      class: 'bar history-filters',
      role: 'search',
      'aria-label': 'Filter commits',
      oninput: () => {
        clearTimeout(timer);
        timer = setTimeout(apply, DEBOUNCE);
      },
    },
    ...FIELDS.map((name) => (hasKeys || name !== 'key') && h('label', {}, h('span', {}, labels[name]), fields[name])),
    h('datalist', { id: 'history-tables' }, ...tables.map((value) => h('option', { value }))),
    button('warning', 'Large deletions', preset(`kind=delete&min=${LARGE_DELETION}`), {
      title: `Find commits that deleted at least ${LARGE_DELETION} rows or dropped a table`,
    }),
    button('cross', 'Clear filters', preset('')),
  );
  show(initial);
  return form;
}
