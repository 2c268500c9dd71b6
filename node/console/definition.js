// How a table is defined, and dialogs that change that: each shows its SQL, which is run as it stands there.

import { Failure } from './api.js';
import { button, fill, h } from './dom.js';
import { notify, openDialog } from './dialog.js';
import { coloured } from './editor.js';
import { referencesTo } from './references.js';
import { identifier } from './sql.js';
import { canUndo, commitOf, undo } from './undo.js';

/** @typedef {import('./main.js').App} App */
/** @typedef {import('./schema.js').Relation} Relation */

const TYPES = ['TEXT', 'INTEGER', 'REAL', 'BLOB', 'NUMERIC'];

/**
 * @param {App} app
 * @param {Relation} relation
 */
export function definitionOf(app, relation) {
  const canChange = app.api.may('execute') && !app.snapshot && relation.type === 'table' && !relation.isVirtual;
  const parts = (/** @type {string} */ title, /** @type {import('./schema.js').Part[]} */ all) =>
    all.length > 0 &&
    h(
      'section',
      {},
      h('h2', {}, title),
      ...all.map(({ name, sql }) =>
        h('div', {}, h('h3', {}, name), definition(sql ?? '-- created automatically for PRIMARY KEY or UNIQUE')),
      ),
    );
  const rows = relation.columns.map((column) =>
    h(
      'tr',
      {},
      h('th', { scope: 'row' }, column.name),
      h('td', {}, column.type || h('span', { class: 'faint' }, 'any')),
      h(
        'td',
        {},
        [column.isKey && 'primary key', column.isRequired && 'not null', column.isGenerated && 'generated']
          .filter(Boolean)
          .join(', '),
      ),
      h('td', {}, column.fallback === null ? '' : h('code', {}, column.fallback)),
      canChange &&
        h(
          'td',
          { class: 'actions' },
          button(null, 'Rename', () => renameColumn(app, relation, column.name), {
            'aria-label': `Rename ${column.name}`,
          }),
          button('trash', `Drop ${column.name}`, () => dropColumn(app, relation, column.name), { bare: true }),
        ),
    ),
  );
  const heads = ['Column', 'Type', 'Constraints', 'Default'].map((text) => h('th', { scope: 'col' }, text));
  return h(
    'div',
    { class: 'definition', tabindex: 0 },
    !!relation.fault && h('p', { class: 'error' }, relation.fault),
    canChange &&
      h(
        'div',
        { class: 'bar' },
        button('plus', 'Add column', () => addColumn(app, relation)),
        button(null, 'Rename table', () => renameTable(app, relation)),
        button('trash', 'Drop table', () => dropTable(app, relation)),
      ),
    h(
      'div',
      { class: 'wide' },
      h(
        'table',
        {},
        h(
          'thead',
          {},
          h('tr', {}, ...heads, canChange && h('th', { scope: 'col' }, h('span', { class: 'unseen' }, 'Actions'))),
        ),
        h('tbody', {}, ...rows),
      ),
    ),
    relation.references.length > 0 && foreignKeys(app, relation),
    h('section', {}, h('h2', {}, 'SQL'), definition(relation.sql)),
    parts('Indexes', relation.indexes),
    parts('Triggers', relation.triggers),
  );
}

/**
 * @param {App} app
 * @param {Relation} relation
 */
function foreignKeys(app, { references }) {
  const items = references.map(({ column, table, to, onDelete }) =>
    h(
      'li',
      {},
      h('code', {}, column),
      ' → ',
      button(null, table, () => app.openTable(table), { class: 'link' }),
      to !== null && ` (${to})`,
      onDelete !== 'NO ACTION' && `, on delete ${onDelete.toLowerCase()}`,
    ),
  );
  return h('section', {}, h('h2', {}, 'Foreign keys'), h('ul', {}, ...items));
}

/** @param {string} sql */
function definition(sql) {
  return h('pre', { class: 'sql-text' }, ...coloured(sql));
}

/**
 * @param {string} label
 * @param {string} value
 */
function field(label, value) {
  const input = h('input', { value, required: true, autocomplete: 'off', spellcheck: 'false' });
  return { input, element: h('label', { class: 'field' }, h('span', {}, label), input) };
}

/**
 * Prompts for a statement's parts, previews its SQL, and runs it.
 * @param {App} app
 * @param {{ title: string, content: import('./dom.js').Child[], action: string, isDangerous?: boolean, sql: () => string }} options
 * @param {() => unknown} done
 */
function confirmStatement(app, { title, content, action, isDangerous = false, sql }, done) {
  const shown = h('div', {});
  const update = () => fill(shown, definition(sql()));
  const dialog = openDialog(title, [...content, shown], {
    text: action,
    isDangerous,
    run: async () => {
      const { database } = app;
      let error = '';
      const end = (/** @type {import('./response.js').Summary} */ summary) => {
        error ||= summary.error ?? '';
      };
      const summary = await app.api.run({ database, sql: sql() }, { columns: () => {}, row: () => {}, end });
      if (error || summary.error) throw new Failure(error || (summary.error ?? ''), 'other');
      await app.readSchema();
      await done();
      const commit = commitOf(database, summary.raft_index);
      if (isDangerous && commit && canUndo(app))
        notify('Dropped.', 'info', { text: 'Undo…', run: () => undo(app, commit) });
    },
  });
  dialog.addEventListener('input', update);
  update();
}

/**
 * @param {App} app
 * @param {Relation} relation
 */
function renameTable(app, { name }) {
  const { input, element } = field('New name', name);
  const sql = () => `ALTER TABLE ${identifier(name)} RENAME TO ${identifier(input.value)}`;
  confirmStatement(app, { title: `Rename ${name}`, content: [element], action: 'Rename', sql }, () => app.openTable(input.value));
}

/**
 * @param {App} app
 * @param {Relation} relation
 */
function dropTable(app, relation) {
  const { name } = relation;
  const children = new Set(referencesTo(app.schema, relation).map(({ child }) => child.name));
  children.delete(name);
  const content = [
    h('p', {}, 'The table and all of its rows, indexes and triggers will be deleted.'),
    children.size > 0 && h('p', { class: 'busy' }, `These tables have foreign keys to it: ${[...children].join(', ')}.`),
  ];
  const sql = () => `DROP TABLE ${identifier(name)}`;
  confirmStatement(app, { title: `Drop ${name}?`, content, action: 'Drop', isDangerous: true, sql }, () => {
    location.hash = '#query';
  });
}

/**
 * @param {App} app
 * @param {Relation} relation
 */
function addColumn(app, { name }) {
  const column = field('Name', '');
  const kind = types();
  const sql = () => `ALTER TABLE ${identifier(name)} ADD COLUMN ${identifier(column.input.value)} ${kind.value}`;
  const content = [column.element, h('label', { class: 'field' }, h('span', {}, 'Type'), kind)];
  confirmStatement(app, { title: `New column in ${name}`, content, action: 'Add', sql }, () => app.route());
}

/**
 * @param {App} app
 * @param {Relation} relation
 * @param {string} column
 */
function renameColumn(app, { name }, column) {
  const { input, element } = field('New name', column);
  const sql = () => `ALTER TABLE ${identifier(name)} RENAME COLUMN ${identifier(column)} TO ${identifier(input.value)}`;
  confirmStatement(app, { title: `Rename ${column}`, content: [element], action: 'Rename', sql }, () => app.route());
}

/**
 * @param {App} app
 * @param {Relation} relation
 * @param {string} column
 */
function dropColumn(app, { name }, column) {
  const content = [h('p', {}, `All values of ${column} in ${name} will be deleted.`)];
  const sql = () => `ALTER TABLE ${identifier(name)} DROP COLUMN ${identifier(column)}`;
  confirmStatement(app, { title: `Drop ${column}?`, content, action: 'Drop', isDangerous: true, sql }, () => app.route());
}

function types() {
  return h('select', { 'aria-label': 'Type' }, ...TYPES.map((type) => h('option', {}, type)));
}

/**
 * Makes a table.
 * @param {App} app
 */
export function createTable(app) {
  if (app.snapshot) {
    notify('This snapshot is read-only. Choose “Back to current data” first.');
    return;
  }
  const table = field('Name', '');
  const columns = h('div', { class: 'fields' });
  const add = () => {
    const name = h('input', {
      'aria-label': 'Column',
      placeholder: 'column',
      required: true,
      autocomplete: 'off',
      spellcheck: 'false',
    });
    columns.append(h('div', { class: 'bar column' }, name, types()));
    return name;
  };
  add();
  const sql = () => {
    const parts = [...columns.children].map((line) => {
      const [name, type] = [line.querySelector('input')?.value ?? '', line.querySelector('select')?.value ?? ''];
      return `  ${identifier(name || 'column')} ${type}`;
    });
    return `CREATE TABLE ${identifier(table.input.value || 'name')}(\n${['  id INTEGER PRIMARY KEY', ...parts].join(',\n')}\n)`;
  };
  const more = button('plus', 'Add column', () => {
    add().focus();
    // Updates the SQL preview.
    columns.dispatchEvent(new Event('input', { bubbles: true }));
  });
  const content = [
    table.element,
    h('p', { class: 'faint' }, 'The table gets an integer primary key, id. Other columns:'),
    columns,
    more,
  ];
  confirmStatement(app, { title: 'New table', content, action: 'Create', sql }, () => app.openTable(table.input.value));
}
