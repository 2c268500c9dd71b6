// The console: what is on the page, and what belongs together. Each file here has one job:
//
// | what | files |
// |---|---|
// | requests | api.js, response.js (streamed results), watch.js (polling), failover.js (another node) |
// | SQL | split.js (statements), sql.js (tokens, names), complete.js, browse.js (statements about rows), schema.js |
// | values | value.js, save.js (export), spreadsheet.js (text that stays text) |
// | views | query.js with editor.js and result.js, table.js, files.js, databases.js, cluster.js; tree.js at the side |
// | the cluster | members.js and apps.js (descriptions), card.js (an app) with output.js, plots.js, events.js |
// | editing a table | typing.js (cells), edits.js (unsaved), delete.js, references.js (foreign keys), definition.js, csv.js, filters.js |
// | history | history.js (commits) with search.js and feed.js, snapshot.js (a historical view), undo.js, restore.js |
// | parts of views | grid.js, cell.js, differences.js, plan.js, chart.js, dialog.js, dom.js |
// | between visits | store.js |

import { Api, reason } from './api.js';
import { OPERATORS } from './browse.js';
import { ClusterView } from './cluster.js';
import { DatabasesView } from './databases.js';
import { button, dot, fill, h, icon, prose } from './dom.js';
import { notify, openDialog } from './dialog.js';
import { Edits } from './edits.js';
import { admit, arrived, findOther, moveTo } from './failover.js';
import { FilesView, appOf } from './files.js';
import { HistoryView } from './history.js';
import { namesOf, nodeName, severityOf } from './members.js';
import { showSnapshotBanner } from './snapshot.js';
import { QueryView } from './query.js';
import { readSchema } from './schema.js';
import { readSettings, writeSettings } from './store.js';
import { TableView } from './table.js';
import { Tree } from './tree.js';
import { Watch } from './watch.js';

/** @typedef {import('./schema.js').Schema} Schema */
/** @typedef {{ element: HTMLElement, update?: () => void, close?: () => void }} View */

const THEMES = /** @type {const} */ (['system', 'light', 'dark']);
const LEVELS = { ok: 'Healthy', warning: 'Warning', degraded: 'Degraded', down: 'Down' };
/** Between two attempts to find another node, in milliseconds. */
const FAILOVER_RETRY_DELAY = 1000;

/** What the views share. */
export class App {
  /** @param {Api} api */
  constructor(api) {
    this.api = api;
    this.database = readSettings().database;
    /** @type {import('./databases.js').Database[]} */
    this.databases = [];
    /** @type {Schema | null} */
    this.schema = null;
    this.schemaError = '';
    /** The snapshot that the page shows, if any. @type {import('./snapshot.js').PointInTime | null} */
    this.snapshot = null;
    /** By database and table. @type {Map<string, Edits>} */
    this.edits = new Map();
    /** The table that is shown, if one is. */
    this.shownTable = '';
    /** A statement that was running when the node died. */
    this.lost = '';
    /** @type {View | null} */
    this.view = null;
    this.health = h('a', { class: 'health', href: '#cluster' });
    this.banner = h('div', { class: 'banner', role: 'alert', hidden: true });
    this.leaderBanner = h('div', { class: 'banner no-leader', role: 'alert', hidden: true });
    this.snapshotBanner = h('div', { class: 'banner', role: 'status', hidden: true });
    this.main = h('main', { id: 'main', tabindex: -1, onclick: () => document.body.classList.remove('with-side') });
    this.watch = new Watch(
      api,
      () => this.watched(),
      () => this.failOver(),
    );
    this.tree = new Tree(this);
    this.query = new QueryView(this);
    this.nav = h(
      'nav',
      { 'aria-label': 'Views' },
      ...[
        ['query', 'Query', 'sql'],
        ['history', 'History', 'history'],
        ['files', 'Files', 'folder'],
        ['databases', 'Databases', 'database'],
        ['cluster', 'Cluster', 'cluster'],
      ].map(([view, text, clusterStatus]) =>
        h('a', { href: `#${view}`, hidden: view === 'files' }, icon(/** @type {any} */ (clusterStatus)), h('span', {}, text)),
      ),
    );
    fill(
      document.body,
      h(
        'a',
        {
          class: 'skip',
          href: '#main',
          onclick: (/** @type {Event} */ event) => {
            event.preventDefault();
            this.main.focus();
          },
        },
        'Skip to content',
      ),
      this.top(),
      h('div', { class: 'banners' }, this.banner, this.leaderBanner, this.snapshotBanner),
      this.tree.element,
      this.main,
      h('div', { id: 'notices' }),
    );
    addEventListener('hashchange', () => {
      // What they are about is no longer on the page.
      for (const dialog of document.querySelectorAll('dialog')) dialog.close();
      this.route();
    });
    addEventListener('beforeunload', (event) => {
      if ([...this.edits.values()].some(({ all }) => all.size > 0)) event.preventDefault();
    });
    document.addEventListener('keydown', (event) => this.key(event));
  }

  top() {
    const { session } = this.api;
    const login =
      session.has_users &&
      session.user === null &&
      button('user', 'Log in', async () => {
        // Without the console's header, so that the browser asks for name and password.
        const response = await fetch('/console/session?login');
        if (response.ok) location.reload();
      });
    const toggle = button('menu', 'Tables', () => document.body.classList.toggle('with-side'), {
      bare: true,
      class: 'menu',
      'aria-controls': 'side',
    });
    return h(
      'header',
      { class: 'top' },
      toggle,
      h(
        'a',
        { class: 'brand', href: '#query' },
        h('img', { src: 'icon.svg', alt: '', width: 22, height: 22 }),
        h('span', {}, 'Quire'),
      ),
      this.nav,
      this.health,
      !!session.user &&
        h(
          'span',
          { class: 'user', title: `Permissions: ${session.permissions.join(', ')}` },
          icon('user'),
          h('span', {}, session.user),
        ),
      login,
      button('theme', 'Switch theme', () => this.turnTheme(), { bare: true }),
      button('help', 'Keyboard shortcuts', showKeys, { bare: true }),
    );
  }

  /** @param {KeyboardEvent} event */
  key(event) {
    const isTyping = event.target instanceof Element && event.target.closest('input, textarea, select, dialog');
    if (event.key === 'k' && (event.ctrlKey || event.metaKey)) {
      document.body.classList.add('with-side');
      this.tree.filter.focus();
      event.preventDefault();
    } else if (event.key === '?' && !isTyping) {
      showKeys();
    }
  }

  turnTheme() {
    const now = THEMES.indexOf(readSettings().theme);
    const theme = THEMES[(now + 1) % THEMES.length] ?? 'system';
    writeSettings({ theme });
    document.documentElement.dataset.theme = theme;
    notify(`Theme: ${theme}.`);
  }

  /** Shows the view that the URL names. */
  route() {
    const { view, database, table, filter, query } = parseRoute();
    document.body.classList.remove('with-side');
    this.shownTable = '';
    if (this.isInternal(database)) {
      location.replace('#databases');
      return;
    }
    if (database !== '' && database !== this.database) {
      // Once the database is read, this runs again.
      this.view?.close?.();
      this.view = null;
      this.setDatabase(database);
      return;
    }
    if (view === 'table') {
      const relation = this.schema?.relations.find(({ name }) => name === table);
      this.shownTable = table;
      const missing = `Table ${table} was not found in ${database}. It may have been dropped or renamed.`;
      if (relation) this.show(new TableView(this, relation, filtersOf(filter)));
      else this.show({ element: h('p', { class: 'empty' }, this.schemaError || (this.schema && missing)) });
    } else if (view === 'history') {
      this.show(new HistoryView(this, query));
    } else if (view === 'files') {
      this.show(new FilesView(this, query));
    } else if (view === 'databases') {
      this.show(new DatabasesView(this));
    } else if (view === 'cluster') {
      this.show(new ClusterView(this));
    } else {
      this.show(this.query);
    }
    for (const link of this.nav.children) {
      const isShown = link.getAttribute('href') === `#${view || 'query'}`;
      if (isShown) link.setAttribute('aria-current', 'page');
      else link.removeAttribute('aria-current');
    }
    this.tree.update();
  }

  /** @param {View} view */
  show(view) {
    this.view?.close?.();
    this.view = view;
    // Reinserting it would lose the focus.
    if (this.main.firstChild !== view.element) fill(this.main, view.element);
    document.title = `${this.shownTable || this.database} · Quire`;
  }

  /**
   * @param {string} name
   * @param {import('./browse.js').Filter[]} [filters] which rows are shown at first
   */
  openTable(name, filters = []) {
    const hash = this.tableHash(name, filters);
    if (location.hash === hash) this.route();
    else location.hash = hash;
  }

  /**
   * The URL fragment of a table with its filters.
   * @param {string} name
   * @param {import('./browse.js').Filter[]} filters
   */
  tableHash(name, filters) {
    const parts = [this.database, name, ...filters.flatMap(({ column, operator, value }) => [column, operator, value])];
    return `#table/${parts.map(encodeURIComponent).join('/')}`;
  }

  /**
   * Whether a table is a user's table: a full-text index keeps its data in others.
   * @param {{ table?: string }} of
   */
  isOwn({ table }) {
    return !this.schema?.relations.some(({ name, isShadow }) => isShadow && name === table);
  }

  /**
   * Changes of a table that are yet to be saved. They stay while the user looks at something else.
   * @param {import('./schema.js').Relation} relation
   */
  editsOf(relation) {
    const name = `${this.database}/${relation.name}`;
    const edits = this.edits.get(name) ?? new Edits(relation);
    edits.redefined(relation);
    this.edits.set(name, edits);
    return edits;
  }

  /**
   * Opens the editor with a text.
   * @param {string} text
   */
  openQuery(text) {
    this.query.add(text);
    location.hash = '#query';
  }

  /**
   * Shows the database as it was, or as it is.
   * @param {import('./snapshot.js').PointInTime | null} snapshot
   * @param {string} [table] the one to show
   */
  async setSnapshot(snapshot, table = '') {
    this.applySnapshot(snapshot);
    if (!snapshot || !(this.view instanceof HistoryView)) {
      await this.reload();
      return;
    }
    await this.readSchema();
    const relations = this.schema?.relations ?? [];
    const shown = relations.find(({ name }) => name === table) ?? relations[0];
    if (shown) this.openTable(shown.name);
  }

  /** @param {import('./snapshot.js').PointInTime | null} snapshot */
  applySnapshot(snapshot) {
    this.snapshot = snapshot;
    this.api.at = snapshot?.index ?? '';
    this.snapshotBanner.hidden = !snapshot;
    showSnapshotBanner(this, this.snapshotBanner, snapshot);
  }

  /** @param {string} name */
  async setDatabase(name) {
    // A URL that names the previous database would switch back to it.
    const { view, database } = parseRoute();
    if (database !== '' && database !== name) history.replaceState(null, '', view === 'history' ? '#history' : '#query');
    this.applySnapshot(null);
    this.database = name;
    this.schema = null;
    writeSettings({ database: name });
    await this.reload();
  }

  /**
   * The database to open: that of the last visit, or else the largest. `main` is created by any request for it, and may be
   * empty permanently.
   */
  get ownDatabase() {
    const offered = this.databases.filter(({ internal }) => !internal);
    const last = offered.find(({ name }) => name === this.database);
    if (last && (last.name !== 'main' || last.pages > 1)) return last.name;
    const [largest] = offered.sort((one, other) => other.bytes - one.bytes);
    return largest?.name ?? 'main';
  }

  /**
   * Whether a database is one of Quire's own, which aren't opened.
   * @param {string} database
   */
  isInternal(database) {
    return this.databases.some(({ name, internal }) => internal && name === database);
  }

  /** Opens another database if the one that is open has been dropped. */
  async leaveDropped() {
    if (!this.databases.some(({ name }) => name === this.database)) await this.setDatabase(this.ownDatabase);
  }

  async reload() {
    await this.readDatabases();
    if (this.isInternal(this.database)) this.database = this.ownDatabase;
    await this.readSchema();
    if (this.view !== this.query) this.route();
  }

  async readDatabases() {
    if (!this.api.may('query', 'backup')) return;
    try {
      this.databases = (await this.api.json('/db/list?internal')).databases;
    } catch (why) {
      notify(reason(why), 'error');
    }
    const hasFiles = this.api.may('backup') && this.databases.some(appOf);
    this.nav.querySelector('[href="#files"]')?.toggleAttribute('hidden', !hasFiles);
    this.tree.update();
    if (this.view instanceof DatabasesView) this.view.update();
  }

  async readSchema() {
    const { database } = this;
    if (!this.api.may('query')) {
      this.schemaError = 'Reading databases requires the query permission.';
    } else {
      try {
        const schema = await readSchema(this.api, database);
        // Meanwhile another one may have been chosen.
        if (database !== this.database) return;
        this.schema = schema;
        this.schemaError = '';
        // Nobody can save what was changed in a table that is gone.
        const isThere = (/** @type {string} */ table) => schema.relations.some(({ name }) => name === table);
        for (const [name, { relation }] of this.edits) {
          if (!this.snapshot && name.startsWith(`${database}/`) && !isThere(relation.name)) this.edits.delete(name);
        }
      } catch (why) {
        this.schemaError = reason(why);
      }
    }
    this.tree.update();
  }

  /** There is news of the cluster. */
  watched() {
    const { clusterStatus, isResponding } = this.watch;
    if (isResponding && !this.banner.hidden) {
      this.banner.hidden = true;
      this.reload();
    }
    if (this.view instanceof ClusterView) this.view.update();
    const verdict = clusterStatus?.verdict;
    const outage = verdict?.writes === 'unavailable' ? verdict.summary : '';
    this.leaderBanner.hidden = !outage;
    // Screen readers announce each change of an alert.
    if (this.health.title !== (verdict?.summary ?? '')) fill(this.leaderBanner, icon('warning'), prose(outage));
    this.health.title = verdict?.summary ?? '';
    if (!isResponding) {
      fill(this.health, dot('bad'), h('span', {}, 'Node not responding'));
    } else if (clusterStatus) {
      const { nodes, verdict: { level, writes } } = clusterStatus;
      const leader = nodes.find((member) => member.leader);
      const state = writes === 'available' && leader ? `leader ${nodeName(namesOf(nodes), leader.id)}` : `writes ${writes}`;
      const parts = [h('span', {}, LEVELS[level] ?? level), h('span', { class: 'between' }, ' · '), h('span', {}, state)];
      fill(this.health, dot(severityOf(level)), ...parts);
    } else {
      fill(this.health, h('span', {}, `${this.api.session.name} · v${this.api.session.version}`));
    }
  }

  /** The node is dead: fails over to another one. */
  async failOver() {
    const { session } = this.api;
    this.banner.hidden = false;
    while (!this.watch.isResponding) {
      const links = session.nodes
        .filter((address) => new URL(address).host !== location.host)
        .flatMap((address) => [' ', h('a', { href: `${address}/console/` }, address.replace(/^.*:\/\//, ''))]);
      fill(
        this.banner,
        icon('warning'),
        `The node at ${location.host} is not responding. Trying other nodes…`,
        ...links,
      );
      const other = await findOther(session.nodes);
      if (this.watch.isResponding) return;
      if (other) {
        this.query.save();
        const lost = this.lost
          ? ` Check whether this statement was committed before you retry it: ${this.lost.slice(0, 200)}`
          : '';
        const notice = `The node at ${location.host} stopped responding. Switched to this node and kept your queries.${lost}`;
        if (await moveTo(other, { database: this.database, view: location.hash, notice })) return;
        fill(
          this.banner,
          icon('warning'),
          `The node at ${location.host} is not responding. Your queries are too large to transfer, but remain stored in this browser. `,
          'Continue without them at',
          ' ',
          h('a', { href: `${other}/console/` }, other.replace(/^.*:\/\//, '')),
        );
        return;
      }
      await new Promise((resolve) => {
        setTimeout(resolve, FAILOVER_RETRY_DELAY);
      });
    }
  }
}

/** Splits the URL fragment: `#table/DATABASE/TABLE/FILTER…` or `#history/DATABASE?QUERY`. */
function parseRoute() {
  const [, path = '', query = ''] = /^#?([^?]*)\??(.*)/.exec(location.hash) ?? [];
  const decode = (/** @type {string} */ part) => {
    try {
      return decodeURIComponent(part);
    } catch {
      return part;
    }
  };
  const [view = '', database = '', table = '', ...filter] = path.split('/').map(decode);
  return { view, database, table, filter, query };
}

/**
 * Filters as the address has them: column, operator, value, and again.
 * @param {string[]} parts
 * @returns {import('./browse.js').Filter[]}
 */
function filtersOf(parts) {
  const all = [];
  for (let at = 0; at + 2 < parts.length; at += 3) {
    const [column = '', operator = '', value = ''] = parts.slice(at, at + 3);
    if (Object.hasOwn(OPERATORS, operator)) all.push({ column, operator, value });
  }
  return all;
}

const KEYS = [
  ['Ctrl Enter', 'run the statement under the cursor, or the selection'],
  ['Ctrl Shift Enter', 'run all statements'],
  ['Ctrl E', 'show the query plan'],
  ['Escape', 'cancel the running query'],
  ['Ctrl Space', 'autocomplete'],
  ['Ctrl /', 'toggle line comments'],
  ['Ctrl K', 'find a table or a column'],
  ['Arrows, Page, Home, End', 'move in a table; with Shift, select'],
  ['Enter', 'edit a cell, or view its full value'],
  ['Any letter', 'replace the cell’s value'],
  ['Delete', 'set the selected cells to NULL'],
  ['Ctrl Z', 'undo the last unsaved change'],
  ['Ctrl S', 'save the changes'],
  ['Ctrl Enter', 'in a foreign key: go to the referenced row'],
  ['Alt S', 'sort by the column'],
  ['Ctrl C', 'copy the selection'],
  ['Escape, then Tab', 'leave the editor'],
];

function showKeys() {
  openDialog('Keyboard shortcuts', [
    h(
      'dl',
      { class: 'keys' },
      ...KEYS.flatMap(([keys, text]) => [
        h(
          'dt',
          {},
          ...(keys ?? '')
            .split(/(, | )/)
            .map((part) => (/^(, | )$/.test(part) || part === 'then' ? part : h('kbd', {}, part))),
        ),
        h('dd', {}, text),
      ]),
    ),
  ]);
}

async function start() {
  // The link of `quire console` has the token. The browser has remembered it, and makes no requests from such an address.
  if (new URL(document.URL).password !== '') {
    location.replace(location.origin + location.pathname + location.hash);
    return;
  }
  document.documentElement.dataset.theme = readSettings().theme;
  const api = new Api();
  const handoff = await arrived();
  await api.loadSession();
  const app = new App(api);
  if (handoff) {
    admit(handoff, api.session.nodes, ({ sheets, database, view, notice }) => {
      for (const { text, name } of [...sheets].reverse()) if (text.trim() !== '') app.query.add(text, name);
      if (notice) notify(notice, 'error');
      if (database) app.database = database;
      if (/^#(query|history|files|databases|cluster|table)/.test(view)) history.replaceState(null, '', view);
    });
  }
  await app.readDatabases();
  app.database = app.ownDatabase;
  await app.readSchema();
  if (location.hash === '') await app.watch.firstPoll;
  if (location.hash === '' && app.watch.clusterStatus?.apps.length) history.replaceState(null, '', '#cluster');
  app.route();
}

start().catch((why) =>
  fill(
    document.body,
    h('p', { class: 'empty error' }, reason(why)),
    button('refresh', 'Retry', () => location.reload()),
  ),
);
