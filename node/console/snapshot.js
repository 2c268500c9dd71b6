// A read-only snapshot at a point in time, which all views show until the user leaves it. It can be forked.

import { button, fill, h, icon } from './dom.js';
import { nameField, notify, openDialog } from './dialog.js';

/** @typedef {import('./main.js').App} App */

/** The state after a log entry, and its time in milliseconds since 1970. @typedef {{ index: string, time: number }} PointInTime */

/**
 * A time for people, to the second.
 * @param {number} time
 */
export function formatTime(time) {
  return new Date(time).toLocaleString(undefined, { dateStyle: 'medium', timeStyle: 'medium' });
}

/**
 * Fills the banner that marks a snapshot.
 * @param {App} app
 * @param {Element} banner
 * @param {PointInTime | null} snapshot
 */
export function showSnapshotBanner(app, banner, snapshot) {
  if (!snapshot) {
    fill(banner);
    return;
  }
  const { api, database } = app;
  fill(
    banner,
    icon('history'),
    h('span', {}, `Read-only snapshot of ${database} as of ${formatTime(snapshot.time)}.`),
    h(
      'span',
      { class: 'row-of-buttons' },
      button(null, 'Back to current data', () => app.setSnapshot(null), { class: 'primary' }),
      api.may('load') && button('copy', 'Fork…', () => forkSnapshot(app, snapshot)),
    ),
  );
}

/**
 * Creates a database from a snapshot.
 * @param {App} app
 * @param {PointInTime} snapshot
 */
export function forkSnapshot(app, { index, time }) {
  const { database } = app;
  const name = nameField(`${database}-fork`);
  openDialog(
    `Fork ${database}`,
    [
      h(
        'p',
        {},
        `Creates a new database from ${database} as of ${formatTime(time)}. ${database} is not changed.`,
      ),
      h('label', { class: 'field' }, h('span', {}, 'New database name'), name),
    ],
    {
      text: 'Fork',
      run: async (report) => {
        report('Forking…');
        const query = new URLSearchParams({ db: database, at: index, to: name.value });
        await app.api.request(`/db/revert?${query}`, { method: 'POST' });
        await app.setDatabase(name.value);
        notify(`Forked ${database} as ${name.value}.`);
      },
    },
  );
  name.select();
}
