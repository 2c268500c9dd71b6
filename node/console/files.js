// The view of an app's files: one directory, now or at an earlier time, with downloads.

import { isCancelled, reason } from './api.js';
import { notify } from './dialog.js';
import { button, fill, h, icon, prose } from './dom.js';
import { save } from './save.js';
import { localTime } from './search.js';
import { formatTime } from './snapshot.js';
import { size } from './value.js';

/** @typedef {import('./main.js').App} App */
/** `path` is percent-encoded. @typedef {{ name: string, path: string, type: string, size: number, modified: number }} Entry */
/** @typedef {{ entries: Entry[], next: string | null }} Listing */
/** What the view shows. `path` and `after` are percent-encoded. @typedef {Record<typeof FIELDS[number], string>} Place */

const FIELDS = /** @type {const} */ (['app', 'path', 'at', 'search', 'after']);
const SUFFIX = '.files';
/** Larger files go straight to the browser's downloads, without passing through the page. */
const MAX_BUFFERED_BYTES = 32 * 1024 * 1024;
/** Delay between the last key and the request, in milliseconds. */
const DEBOUNCE = 350;
const EARLIER = { '10 minutes ago': 600, '1 hour ago': 3600, '1 day ago': 86_400 };

/**
 * The app whose files a database holds; empty for any other database.
 * @param {import('./databases.js').Database} database
 */
export function appOf({ name, internal }) {
  return internal && name.endsWith(SUFFIX) ? name.slice(0, -SUFFIX.length) : '';
}

/**
 * The URL fragment of this view.
 * @param {Partial<Place>} place
 */
export function filesHash(place) {
  return `#files?${new URLSearchParams(Object.entries(place).filter(([, value]) => value !== ''))}`;
}

/**
 * @param {string} route
 * @param {Partial<Place>} place
 */
function address(route, { app = '', path = '', at = '', search = '', after = '' }) {
  // They may be any bytes, so they stay as the node has encoded them.
  const encoded = (/** @type {string} */ text) => text.replace(/[^\w%./-]/gu, encodeURIComponent);
  return `${route}?${new URLSearchParams({ app, search, ...(at && { at }) })}&path=${encoded(path)}&after=${encoded(after)}`;
}

/** @param {string} part of a percent-encoded path */
const decoded = (part) => new URLSearchParams(`name=${part}`).get('name') ?? '';

export class FilesView {
  /**
   * @param {App} app
   * @param {string} query of the URL
   */
  constructor(app, query) {
    this.api = app.api;
    const apps = app.databases.map(appOf).filter(Boolean);
    const params = new URLSearchParams(query);
    this.place = /** @type {Place} */ (Object.fromEntries(FIELDS.map((name) => [name, params.get(name) ?? ''])));
    this.place.app ||= apps[0] ?? '';
    if (!(Date.parse(this.place.at) >= 0)) this.place.at = '';
    this.loading = new AbortController();
    this.timer = 0;
    this.trail = h('nav', { class: 'trail', 'aria-label': 'Directory' });
    this.list = h('div', { class: 'wide', tabindex: 0 });
    this.foot = h('p', { class: 'foot' });
    const apply = () => {
      clearTimeout(this.timer);
      this.place = { ...this.place, at: new Date(time.value).toJSON() ?? '', search: search.value, after: '' };
      history.replaceState(null, '', filesHash(this.place));
      this.load();
    };
    const oninput = () => {
      clearTimeout(this.timer);
      this.timer = setTimeout(apply, DEBOUNCE);
    };
    const search = h('input', { type: 'search', placeholder: 'Filter by name', 'aria-label': 'Filter by name', oninput });
    const time = h('input', { type: 'datetime-local', step: 1, oninput });
    [search.value, time.value] = [this.place.search, localTime(this.place.at)];
    const goBack = (/** @type {number} */ seconds) => () => {
      time.value = seconds > 0 ? localTime(new Date(Date.now() - 1000 * seconds).toJSON()) : '';
      apply();
    };
    const others = apps.filter((name) => name !== this.place.app);
    this.element = h(
      'div',
      { class: 'view files' },
      h(
        'header',
        { class: 'bar title' },
        icon('folder'),
        h('h1', {}, this.place.app ? `Files of ${this.place.app}` : 'Files'),
        ...others.map((name) => h('a', { href: filesHash({ app: name }) }, name)),
      ),
      h(
        'div',
        { class: 'bar' },
        search,
        ...(this.api.session.has_archive
          ? [
              h('label', {}, 'As of', time),
              button('refresh', 'Now', goBack(0)),
              ...Object.entries(EARLIER).map(([text, seconds]) => button('history', text, goBack(seconds))),
            ]
          : [h('span', { class: 'faint' }, 'Earlier times need an archive.')]),
      ),
      this.trail,
      this.list,
      this.foot,
    );
    this.load();
  }

  close() {
    clearTimeout(this.timer);
    this.loading.abort();
  }

  async load() {
    this.close();
    this.loading = new AbortController();
    const { place, loading: { signal } } = this;
    const say = (/** @type {string} */ text) => fill(this.list, h('p', { class: 'empty', role: 'status' }, prose(text)));
    const parts = place.path.split('/').filter(Boolean);
    fill(
      this.trail,
      this.link('', place.app),
      ...parts.flatMap((part, at) => [' / ', this.link(parts.slice(0, at + 1).join('/'), decoded(part))]),
    );
    fill(this.foot);
    this.trail.hidden = place.app === '';
    if (place.app === '') {
      say('No app has replicated files. Run one with `quire run --single --files DIR`.');
      return;
    }
    say('Loading…');
    try {
      /** @type {Listing} */
      const { entries, next } = await this.api.json(address('/apps/files', place), { signal });
      const current = place.at ? await this.currentPaths(signal) : null;
      if (signal.aborted) return;
      if (entries.length === 0) say(place.search ? 'No matches in this directory.' : 'This directory is empty.');
      else this.show(entries, current);
      fill(
        this.foot,
        h('span', {}, place.at ? `As of ${formatTime(Date.parse(place.at))}.` : 'Current files.'),
        next !== null && h('a', { href: filesHash({ ...place, after: next }) }, 'Next page'),
      );
    } catch (why) {
      if (!isCancelled(why)) fill(this.list, h('p', { class: 'empty error', role: 'alert' }, reason(why)));
    }
  }

  /**
   * The paths that this page of the directory has now; null if they aren't all known.
   * @param {AbortSignal} signal
   */
  async currentPaths(signal) {
    /** @type {Listing | null} */
    const now = await this.api
      .json(address('/apps/files', { ...this.place, at: '' }), { signal })
      .catch(({ status }) => (status === 404 ? { entries: [], next: null } : null));
    return now?.next === null ? new Set(now.entries.map(({ path }) => path)) : null;
  }

  /**
   * A link to a directory at the same time.
   * @param {string} path
   * @param {string} name
   */
  link(path, name) {
    return h('a', { href: filesHash({ app: this.place.app, path, at: this.place.at }) }, h('bdi', {}, name));
  }

  /**
   * @param {Entry[]} entries
   * @param {Set<string> | null} current
   */
  show(entries, current) {
    const rows = entries.map((entry) => {
      const { name, path, type, modified } = entry;
      return h(
        'tr',
        {},
        h(
          'th',
          { scope: 'row' },
          icon(type === 'directory' ? 'folder' : 'file'),
          type === 'directory' ? this.link(path, name) : h('bdi', {}, name),
          current?.has(path) === false && h('span', { class: 'tag' }, 'deleted since'),
        ),
        h('td', { class: 'right' }, type === 'file' ? size(entry.size) : type),
        h('td', { class: 'modified' }, modified !== 0 && formatTime(modified)),
        h(
          'td',
          { class: 'actions' },
          type === 'file' && button('download', `Download ${name}`, () => this.download(entry), { bare: true }),
        ),
      );
    });
    const heads = [
      h('th', { scope: 'col' }, 'Name'),
      h('th', { scope: 'col', class: 'right' }, 'Size'),
      h('th', { scope: 'col', class: 'modified' }, 'Modified'),
      h('th', { scope: 'col' }, h('span', { class: 'unseen' }, 'Download')),
    ];
    fill(this.list, h('table', {}, h('thead', {}, h('tr', {}, ...heads)), h('tbody', {}, ...rows)));
  }

  /** @param {Entry} entry */
  async download({ name, path, size: bytes }) {
    const from = address('/apps/files/download', { app: this.place.app, at: this.place.at, path });
    if (bytes > MAX_BUFFERED_BYTES) {
      h('a', { href: from, download: name }).click();
      notify('Download started. If the browser reports an error, the file is incomplete.');
      return;
    }
    try {
      save([await (await this.api.request(from)).blob()], name);
    } catch (why) {
      notify(`${name} was not saved: ${reason(why)}`, 'error');
    }
  }
}
