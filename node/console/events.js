// The timeline of the cluster: elections, failovers, faults and restores, newest first.

import { reason } from './api.js';
import { button, dot, fill, h } from './dom.js';

/** @typedef {{ time: string, kind: string, message: string }} ClusterEvent */

/** How often the events are requested, in milliseconds. */
const REFRESH_INTERVAL = 3000;
/** How many events are shown at first. */
const FIRST_PAGE = 10;
/** The kinds of events that say that something has failed. */
const FAILURES = ['fault', 'app-failure', 'app-failover', 'job-failure'];

export class Timeline {
  /** @param {import('./api.js').Api} api */
  constructor(api) {
    this.api = api;
    /** Newest first. @type {ClusterEvent[]} */
    this.events = [];
    this.isComplete = false;
    this.requestedAt = -Infinity;
    this.list = h('ol', { class: 'timeline' });
    this.more = button('history', 'Show all events', () => {
      this.isComplete = true;
      this.draw();
    });
    this.more.hidden = true;
    this.error = h('p', { class: 'faint', hidden: true });
    this.element = h('section', {}, h('h2', {}, 'Events'), this.error, this.list, this.more);
  }

  /** Requests the events, unless that was done lately. */
  async update() {
    if (performance.now() - this.requestedAt < REFRESH_INTERVAL) return;
    this.requestedAt = performance.now();
    try {
      /** @type {ClusterEvent[]} */
      const events = (await this.api.json('/events')).events.reverse();
      this.error.hidden = true;
      if (JSON.stringify(events) === JSON.stringify(this.events)) return;
      this.events = events;
      this.draw();
    } catch (why) {
      this.error.hidden = false;
      fill(this.error, reason(why));
    }
  }

  draw() {
    const shown = this.isComplete ? this.events : this.events.slice(0, FIRST_PAGE);
    this.more.hidden = shown.length === this.events.length;
    const row = (/** @type {ClusterEvent} */ { time, kind, message }) =>
      h(
        'li',
        {},
        h('time', { datetime: time, class: 'faint' }, new Date(time).toLocaleString()),
        h('span', {}, FAILURES.includes(kind) && dot('bad'), message),
      );
    fill(this.list, ...shown.map(row));
  }
}
