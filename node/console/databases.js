// The view of all databases: create, import, back up, restore, drop.

import { Failure, CONSOLE_HEADER, reason, refusal } from './api.js';
import { hasRows, importRows } from './csv.js';
import { button, fill, h, icon } from './dom.js';
import { nameField, notify, openDialog } from './dialog.js';
import { appOf, filesHash } from './files.js';
import { save } from './save.js';
import { size } from './value.js';

/** @typedef {import('./main.js').App} App */
/**
 * `internal` marks Quire's own databases, whose tables the console doesn't show.
 * @typedef {{ name: string, id: number, page_size: number, pages: number, bytes: number, index: number, fenced: string | null,
 *   internal?: boolean }} Database
 */

/** Larger backups go straight to the browser's downloads, without passing through the page. */
const MAX_BUFFERED_BYTES = 512 * 1024 * 1024;

export class DatabasesView {
  /** @param {App} app */
  constructor(app) {
    this.app = app;
    this.list = h('div', { class: 'wide', tabindex: 0 });
    const { api } = app;
    this.element = h(
      'div',
      { class: 'view databases' },
      h(
        'header',
        { class: 'bar title' },
        icon('database'),
        h('h1', {}, 'Databases'),
        api.may('execute') && button('plus', 'New database', () => this.create(), { class: 'primary' }),
        api.may('load') && button('upload', 'Import', () => this.load(null)),
      ),
      this.list,
    );
    this.update();
  }

  update() {
    const { api, databases, database } = this.app;
    const rows = [...databases.filter(({ internal }) => !internal), ...databases.filter(({ internal }) => internal)].map((one) =>
      h(
        'tr',
        {},
        h(
          'th',
          { scope: 'row' },
          ...this.title(one),
          one.name === database && h('span', { class: 'tag' }, 'open'),
        ),
        h('td', { class: 'right' }, size(one.bytes)),
        h(
          'td',
          {},
          one.fenced ? h('span', { class: 'error' }, `unavailable on this node: ${one.fenced}`) : 'available',
        ),
        h(
          'td',
          { class: 'actions' },
          api.may('backup') &&
            button('download', 'Back up', () => this.backup(one), { 'aria-label': `Back up ${one.name}` }),
          api.may('load') && button('upload', 'Restore', () => this.load(one), { 'aria-label': `Restore ${one.name}` }),
          api.may('execute') && button('trash', 'Drop', () => this.drop(one), { 'aria-label': `Drop ${one.name}` }),
        ),
      ),
    );
    const heads = ['Name', 'Size', 'State'].map((text) =>
      h('th', { scope: 'col', class: text === 'Size' ? 'right' : null }, text),
    );
    heads.push(h('th', { scope: 'col' }, h('span', { class: 'unseen' }, 'Actions')));
    fill(
      this.list,
      databases.length === 0
        ? h(
            'p',
            { class: 'empty' },
            api.may('query')
              ? 'No databases yet. Create one or import a file.'
              : 'Listing databases requires the query permission.',
          )
        : h('table', {}, h('thead', {}, h('tr', {}, ...heads)), h('tbody', {}, ...rows)),
    );
  }

  /** @param {Database} database */
  title(database) {
    const { name, internal } = database;
    if (!internal) return [button(null, name, () => this.app.setDatabase(name), { class: 'link', title: `Open ${name}` })];
    const app = appOf(database);
    return [
      app && this.app.api.may('backup') ? h('a', { href: filesHash({ app }) }, name) : name,
      h('span', { class: 'tag' }, app ? `the files of ${app}` : 'the paths of a directory'),
    ];
  }

  create() {
    const name = nameField('');
    openDialog('New database', [h('label', { class: 'field' }, h('span', {}, 'Name'), name)], {
      text: 'Create',
      run: async () => {
        await this.app.api.request(`/db/create?${new URLSearchParams({ db: name.value })}`, { method: 'POST' });
        await this.app.setDatabase(name.value);
      },
    });
    name.focus();
  }

  /** @param {Database} database */
  drop({ name, id }) {
    openDialog(
      `Drop ${name}?`,
      [h('p', {}, 'The database will be deleted on every node. It can only be restored from a backup or the archive.')],
      {
        text: 'Drop',
        isDangerous: true,
        confirm: name,
        run: async () => {
          await this.app.api.request(`/db/drop?${new URLSearchParams({ db: name, id: String(id) })}`, { method: 'POST' });
          notify(`Dropped ${name}.`);
          await this.app.readDatabases();
          await this.app.leaveDropped();
        },
      },
    );
  }

  /** @param {Database} database */
  backup({ name, bytes }) {
    const format = h(
      'select',
      {},
      h('option', { value: 'delete' }, 'SQLite file'),
      h('option', { value: 'sql' }, 'SQL script'),
    );
    const address = () => `/db/backup?${new URLSearchParams({ db: name, fmt: format.value })}`;
    openDialog(
      `Back up ${name}`,
      [
        h('p', {}, 'The backup is a consistent snapshot of all committed data. It doesn’t block writes.'),
        h('label', { class: 'field' }, h('span', {}, 'Format'), format),
      ],
      {
        text: 'Download',
        run: async (report, signal) => {
          const file = `${name}.${format.value === 'sql' ? 'sql' : 'db'}`;
          if (bytes > MAX_BUFFERED_BYTES) {
            h('a', { href: address(), download: file }).click();
            notify('Download started. If the browser reports an error, the file is incomplete.');
            return;
          }
          const response = await this.app.api.request(address(), { signal });
          save(await received(response, report), file);
        },
      },
    );
  }

  /**
   * Loads a file into a database.
   * @param {Database | null} into
   */
  load(into) {
    const file = h('input', {
      type: 'file',
      required: true,
      'aria-label': 'File',
      onchange: async () => {
        const chosen = file.files?.[0];
        // The file's name, as far as it can be a database's.
        if (chosen && !into)
          name.value = chosen.name
            .replace(/\.(db|sqlite3?|sql|gz|txt)\b/gi, '')
            .replace(/[^\w.-]+/g, '_')
            .replace(/^[.-]+|\.(?=\.)/g, '')
            .slice(0, 64);
        if (!into && chosen && file.files && (await hasRows(chosen))) {
          importRows(this.app, { files: file.files });
          dialog.close();
        }
      },
    });
    const name = nameField(into?.name ?? '');
    name.readOnly = into !== null;
    const mode = h(
      'select',
      {},
      !into && h('option', { value: 'noreplace' }, 'load only if the database is new or empty'),
      h('option', { value: 'replace' }, 'replace the database'),
      h('option', { value: '' }, 'run the script on the existing data'),
    );
    const dialog = openDialog(
      into ? `Restore ${into.name}` : 'Import a database',
      [
        h(
          'p',
          {},
          'Choose a SQLite file or an SQL script, optionally gzipped. It is loaded in one transaction.',
          !into && ' A CSV file becomes a table.',
        ),
        h('label', { class: 'field' }, h('span', {}, 'File'), file),
        h('label', { class: 'field' }, h('span', {}, 'Database'), name),
        h('label', { class: 'field' }, h('span', {}, 'Mode'), mode),
      ],
      {
        text: into ? 'Restore' : 'Import',
        isDangerous: into !== null,
        ...(into ? { confirm: into.name } : {}),
        run: async (report, signal) => {
          const chosen = file.files?.[0];
          if (!chosen) throw new Error('Choose a file first.');
          if (await hasRows(chosen))
            throw new Error(`${chosen.name} is not a SQLite file or an SQL script. To load CSV, use “New table from a CSV file”.`);
          if (mode.value === '' && (await isSqlite(chosen)))
            throw new Error('A SQLite file can’t be run as a script. Choose another mode.');
          const query = new URLSearchParams({ db: name.value });
          if (mode.value) query.set(mode.value, '');
          await send(`/db/load?${query}`, chosen, report, signal);
          notify(`Loaded ${chosen.name} into ${name.value}.`);
          await this.app.setDatabase(name.value);
        },
      },
    );
  }
}

/** @param {File} file */
async function isSqlite(file) {
  return (await file.slice(0, 15).text()) === 'SQLite format 3';
}

/**
 * A body, with how far it has come.
 * @param {Response} response
 * @param {(text: string) => void} report
 */
async function received(response, report) {
  const total = Number(response.headers.get('x-quire-size') ?? 0);
  const reader = /** @type {ReadableStream<Uint8Array<ArrayBuffer>>} */ (response.body).getReader();
  /** @type {Blob[]} */
  const parts = [];
  let length = 0;
  for (;;) {
    const { done, value } = await reader.read().catch((why) => {
      throw new Failure(
        `The backup was interrupted, and nothing was saved. Try again. (${reason(why)})`,
        'other',
      );
    });
    if (done) return parts;
    parts.push(new Blob([value]));
    length += value.length;
    report(total > 0 ? `${size(length)} of ${size(total)}` : size(length));
  }
}

/**
 * Uploads a file. `fetch` reports no upload progress; XMLHttpRequest does.
 * @param {string} path
 * @param {File} file
 * @param {(text: string) => void} report
 * @param {AbortSignal} signal
 */
function send(path, file, report, signal) {
  return new Promise((resolve, reject) => {
    const request = new XMLHttpRequest();
    request.open('POST', path);
    for (const [name, value] of Object.entries(CONSOLE_HEADER)) request.setRequestHeader(name, value);
    request.upload.onprogress = ({ loaded, total }) => report(`${size(loaded)} of ${size(total)} sent`);
    request.upload.onload = () => report('Uploaded. Validating and loading…');
    request.onload = async () => {
      if (request.status === 200) resolve(undefined);
      else reject(await refusal(path, request.status, request.responseText, request.getResponseHeader('retry-after')));
    };
    request.onerror = () =>
      reject(
        new Failure(
          'The connection to the node was lost. Check whether the file was loaded before you retry.',
          'other',
        ),
      );
    request.onabort = () => reject(new Error('Cancelled.'));
    signal.addEventListener('abort', () => request.abort());
    request.send(file);
  });
}
