// A database as it was: the whole page shows that state until the user goes back to now. It can be copied, and put back.

import { button, fill, h, icon } from './dom.js';
import { nameField, notify, openDialog } from './dialog.js';

/** @typedef {import('./main.js').App} App */

/** The state after a log entry, and its time in milliseconds since 1970. @typedef {{ index: string, time: number }} Moment */

/**
 * A time for people, to the second.
 * @param {number} time
 */
export function atTime(time) {
  return new Date(time).toLocaleString(undefined, { dateStyle: 'medium', timeStyle: 'medium' });
}

/**
 * What the page says while it shows the past.
 * @param {App} app
 * @param {Element} place
 * @param {Moment | null} moment
 */
export function sayMoment(app, place, moment) {
  if (!moment) {
    fill(place);
    return;
  }
  const { api, database } = app;
  fill(
    place,
    icon('history'),
    h('span', {}, `Read-only snapshot of ${database} as of ${atTime(moment.time)}.`),
    h(
      'span',
      { class: 'row-of-buttons' },
      button(null, 'Back to current data', () => app.setMoment(null), { class: 'primary' }),
      api.may('load') && button('copy', 'Fork…', () => copyState(app, moment)),
    ),
  );
}

/**
 * Makes a database of a past state.
 * @param {App} app
 * @param {Moment} moment
 */
export function copyState(app, { index, time }) {
  const { database } = app;
  const name = nameField(`${database}-fork`);
  openDialog(
    `Fork ${database}`,
    [
      h(
        'p',
        {},
        `Creates a new database from ${database} as of ${atTime(time)}. ${database} is not changed.`,
      ),
      h('label', { class: 'field' }, h('span', {}, 'New database name'), name),
    ],
    {
      text: 'Fork',
      run: async (say) => {
        say('Forking…');
        const query = new URLSearchParams({ db: database, at: index, to: name.value });
        await app.api.ask(`/db/revert?${query}`, { method: 'POST' });
        await app.setDatabase(name.value);
        notify(`Forked ${database} as ${name.value}.`);
      },
    },
  );
  name.select();
}
