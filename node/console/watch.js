// Polls the cluster's status, and notices when the node stops responding. A user without the
// permission for it gets no status, but the page still learns that its node has died.

import { CONSOLE_HEADER } from './api.js';

/** @typedef {import('./api.js').Api} Api */
/** @typedef {import('./members.js').ClusterStatus} ClusterStatus */

/** In milliseconds; hidden pages poll less often. */
const POLL_INTERVAL = 1500;
const HIDDEN_POLL_INTERVAL = 15_000;
/** Between polls of a node that doesn't respond. */
const RETRY_DELAY = 400;
/** How long the node may take to respond. It waits 1.5 s for others. */
const POLL_TIMEOUT = 6000;
/** The node counts as dead when it hasn't responded for this long, and has missed three polls. */
const FAILOVER_TIMEOUT = 1500;

export class Watch {
  /**
   * @param {Api} api
   * @param {() => void} onchange
   * @param {() => void} ondead is called once per outage
   */
  constructor(api, onchange, ondead) {
    this.api = api;
    this.onchange = onchange;
    this.ondead = ondead;
    /** Null while the node gives no verdict. @type {ClusterStatus | null} */
    this.clusterStatus = null;
    /** The last entry that was committed at the poll before that one. */
    this.committedBefore = Infinity;
    this.isResponding = true;
    this.silentSince = 0;
    this.misses = 0;
    /** @type {() => void} */
    this.wake = () => {};
    document.addEventListener('visibilitychange', () => this.wake());
    api.onunreachable = () => this.wake();
    this.firstPoll = this.poll();
    this.go();
  }

  async go() {
    await this.firstPoll;
    for (;;) {
      await new Promise((resolve) => {
        const delay = this.misses > 0 ? RETRY_DELAY : document.hidden ? HIDDEN_POLL_INTERVAL : POLL_INTERVAL;
        const timer = setTimeout(resolve, delay);
        this.wake = () => {
          clearTimeout(timer);
          resolve(undefined);
        };
      });
      await this.poll();
    }
  }

  async poll() {
    const signal = AbortSignal.timeout(this.misses > 0 ? FAILOVER_TIMEOUT : POLL_TIMEOUT);
    const seesCluster = this.api.may('status');
    try {
      const path = seesCluster ? '/nodes?ver=2&nonvoters&details&timeout=1500ms' : '/console/session';
      // Not by `Api.poll`, which would wake this up.
      const response = await fetch(path, { signal, headers: CONSOLE_HEADER });
      const body = response.ok ? await response.json() : null;
      this.markResponding();
      const committed = this.clusterStatus?.nodes.map(({ details }) => details?.commit_index ?? 0);
      this.committedBefore = committed ? Math.max(...committed) : Infinity;
      this.clusterStatus = body?.verdict ? body : null;
    } catch {
      this.misses += 1;
      this.silentSince ||= Date.now();
      if (this.isResponding && this.misses >= 3 && Date.now() - this.silentSince >= FAILOVER_TIMEOUT) {
        this.isResponding = false;
        this.clusterStatus = null;
        this.ondead();
      }
    }
    this.onchange();
  }

  markResponding() {
    this.isResponding = true;
    this.misses = 0;
    this.silentSince = 0;
  }
}
