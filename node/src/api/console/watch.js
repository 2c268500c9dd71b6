// Asks the node again and again how the cluster is, and notices when the node no longer answers. A user without the
// permission for it gets no picture, but the page still learns that its node has died.

import { MARK } from './api.js';
import { picture } from './members.js';

/** @typedef {import('./api.js').Api} Api */
/** @typedef {import('./members.js').Picture} Picture */
/** @typedef {{ at: number, rate: number }} Point commits per second */

/** Between two questions, in milliseconds; for pages that nobody sees. */
const PAUSE = 1500;
const PAUSE_HIDDEN = 15_000;
/** Between two questions to a node that doesn't answer. */
const RETRY = 400;
/** How long the node may take to answer. It waits 1.5 s for others. */
const PATIENCE = 6000;
/** The node counts as dead when it hasn't answered for so long, and not three times. */
const DEAD = 1500;
const MOST_POINTS = 80;

export class Watch {
  /**
   * @param {Api} api
   * @param {() => void} onchange
   * @param {() => void} ondead is told once, until the node answers again
   */
  constructor(api, onchange, ondead) {
    this.api = api;
    this.onchange = onchange;
    this.ondead = ondead;
    /** @type {Picture | null} */
    this.picture = null;
    /** @type {Point[]} */
    this.points = [];
    this.isAnswering = true;
    this.silentSince = 0;
    this.misses = 0;
    this.askedAt = 0;
    /** @type {() => void} */
    this.wake = () => {};
    document.addEventListener('visibilitychange', () => this.wake());
    api.onunreachable = () => this.wake();
    this.go();
  }

  async go() {
    for (;;) {
      await this.ask();
      await new Promise((resolve) => {
        const pause = this.misses > 0 ? RETRY : document.hidden ? PAUSE_HIDDEN : PAUSE;
        const timer = setTimeout(resolve, pause);
        this.wake = () => {
          clearTimeout(timer);
          resolve(undefined);
        };
      });
    }
  }

  async ask() {
    const signal = AbortSignal.timeout(this.misses > 0 ? DEAD : PATIENCE);
    const seesCluster = this.api.may('status');
    try {
      const path = seesCluster ? '/nodes?ver=2&nonvoters&details&timeout=1500ms' : '/console/session';
      // Not by `Api.ask`, which would wake this up.
      const response = await fetch(path, { signal, headers: MARK });
      const answer = response.ok ? await response.json() : null;
      this.answered();
      if (seesCluster && answer) this.draw(answer.nodes, answer.apps);
    } catch {
      this.misses += 1;
      this.silentSince ||= Date.now();
      if (this.isAnswering && this.misses >= 3 && Date.now() - this.silentSince >= DEAD) {
        this.isAnswering = false;
        this.ondead();
      }
    }
    this.onchange();
  }

  answered() {
    this.isAnswering = true;
    this.misses = 0;
    this.silentSince = 0;
  }

  /**
   * @param {import('./members.js').Member[]} members
   * @param {import('./apps.js').AppStatus[]} apps
   */
  draw(members, apps) {
    const before = this.picture;
    const now = performance.now();
    this.picture = picture(members, before?.commit ?? 0, apps);
    const commits = this.picture.commit - (before?.commit ?? this.picture.commit);
    if (before && commits >= 0) this.points.push({ at: Date.now(), rate: commits / ((now - this.askedAt) / 1000) });
    if (this.points.length > MOST_POINTS) this.points.shift();
    this.askedAt = now;
  }
}
