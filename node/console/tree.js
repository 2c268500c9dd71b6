// What is in the database, at a glance: tables and views, and below each its columns, indexes and triggers.

import { importRows } from './csv.js';
import { createTable } from './definition.js';
import { button, fill, h, icon } from './dom.js';
import { count } from './value.js';

/** @typedef {import('./main.js').App} App */
/** @typedef {import('./schema.js').Relation} Relation */

/** More are found with the filter. */
const MAX_TABLES = 500;

export class Tree {
  /** @param {App} app */
  constructor(app) {
    this.app = app;
    /** Names of what is open. @type {Set<string>} */
    this.open = new Set();
    /** @type {HTMLSelectElement} */
    this.databases = h('select', { 'aria-label': 'Database', onchange: () => app.setDatabase(this.databases.value) });
    this.filter = h('input', {
      type: 'search',
      placeholder: 'Filter tables and columns',
      'aria-label': 'Filter tables and columns',
      oninput: () => this.update(),
    });
    this.list = h('ul', { class: 'tree', 'aria-label': 'Tables and views' });
    this.status = h('p', { class: 'faint', role: 'status' });
    this.element = h(
      'aside',
      { class: 'side', id: 'side', 'aria-label': 'Database' },
      h(
        'div',
        { class: 'bar' },
        icon('database'),
        this.databases,
        button('refresh', 'Reload', () => app.reload(), { bare: true }),
        app.api.may('execute') && button('plus', 'New table', () => createTable(app), { bare: true }),
        app.api.may('execute') && button('upload', 'New table from a CSV file', () => importRows(app), { bare: true }),
      ),
      this.filter,
      this.list,
      this.status,
    );
  }

  /** Redraws the databases and the schema. */
  update() {
    const { database, databases, schema, shownTable } = this.app;
    const names = [...new Set([database, ...databases.filter(({ internal }) => !internal).map(({ name }) => name)])].sort();
    fill(this.databases, ...names.map((name) => h('option', { value: name, selected: name === database }, name)));
    const wanted = this.filter.value.toLowerCase();
    const has = (/** @type {string} */ name) => name.toLowerCase().includes(wanted);
    const relations = (schema?.relations ?? []).filter(
      // Shadow tables appear only when searched for.
      ({ name, columns, isShadow }) =>
        isShadow ? wanted !== '' && has(name) : has(name) || columns.some((column) => has(column.name)),
    );
    // Not while it is in use: the focus would be lost.
    const focused = document.activeElement instanceof HTMLElement ? document.activeElement.dataset.key : undefined;
    fill(
      this.list,
      ...relations.slice(0, MAX_TABLES).map((relation) => this.item(relation, relation.name === shownTable, wanted)),
    );
    if (focused)
      /** @type {HTMLElement | null} */ (this.list.querySelector(`[data-key="${CSS.escape(focused)}"]`))?.focus();
    const more = relations.length > MAX_TABLES ? `${count(relations.length - MAX_TABLES, 'more table')}: use the filter` : '';
    fill(
      this.status,
      this.app.schemaError ||
        more ||
        (schema && relations.length === 0 ? (wanted ? 'No matches.' : 'No tables yet.') : ''),
    );
    this.status.classList.toggle('error', !!this.app.schemaError);
  }

  /**
   * @param {Relation} relation
   * @param {boolean} isShown
   * @param {string} wanted
   */
  item(relation, isShown, wanted) {
    const { name, type, columns, indexes, triggers } = relation;
    // Found by a column, which is to be seen.
    const isOpen = this.open.has(name) || (wanted !== '' && !name.toLowerCase().includes(wanted));
    const toggle = button(
      'chevron',
      `Columns of ${name}`,
      () => {
        if (!this.open.delete(name)) this.open.add(name);
        this.update();
      },
      { bare: true, 'aria-expanded': String(isOpen), 'data-key': `toggle ${name}` },
    );
    const show = h(
      'button',
      {
        type: 'button',
        class: 'name',
        'aria-current': isShown ? 'page' : null,
        title: `${type} ${name}`,
        'data-key': `show ${name}`,
        onclick: () => this.app.openTable(name),
      },
      icon(type),
      h('span', {}, name),
    );
    const part = (
      /** @type {import('./dom.js').IconName} */ kind,
      /** @type {string} */ text,
      /** @type {string} */ detail,
    ) => {
      return h('li', { title: `${kind} ${text}` }, icon(kind), h('span', {}, text), h('small', {}, detail));
    };
    return h(
      'li',
      {},
      h('div', { class: `entry${isShown ? ' shown' : ''}` }, toggle, show),
      isOpen &&
        h(
          'ul',
          {},
          ...columns.map((column) => part(column.isKey ? 'key' : 'column', column.name, column.type.toLowerCase())),
          ...indexes.map((index) => part('index', index.name, 'index')),
          ...triggers.map((trigger) => part('trigger', trigger.name, 'trigger')),
          !!relation.fault && h('li', { class: 'error' }, relation.fault),
        ),
    );
  }
}
