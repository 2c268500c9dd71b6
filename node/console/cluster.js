// The view of the cluster: the leader, lag, replica health and background work, and the
// administrative actions.

import { yieldToBrowser, reason } from './api.js';
import { appElement } from './apps.js';
import { chart } from './chart.js';
import { button, fill, h, icon } from './dom.js';
import { notify, openDialog } from './dialog.js';
import { count } from './value.js';

/** @typedef {import('./main.js').App} App */
/** @typedef {import('./members.js').Finding} Finding */
/** @typedef {import('./members.js').Member} Member */
/** @typedef {import('./members.js').ClusterStatus} ClusterStatus */

/** How long a verification may take, in milliseconds: reading all pages takes as long as the disk does. */
const VERIFY_TIMEOUT = 20_000;
const SCRUB_TIMEOUT = 3_600_000;
const MAX_DATABASES = 100;

/**
 * @typedef {object} Found what a node found of a database
 * @property {string} name
 * @property {number} [last_index]
 * @property {string} [checksum]
 * @property {number} [pages]
 * @property {string | null} [sha256]
 * @property {string | null} [error]
 */

/** @typedef {{ node_id: number, complete: boolean, error?: string, databases?: Found[] }} Report */

export class ClusterView {
  /** @param {App} app */
  constructor(app) {
    this.app = app;
    this.summary = h('div', { class: 'summary', role: 'status' });
    this.nodes = h('div', { class: 'cards' });
    this.apps = h('section', { hidden: true });
    this.work = h('section', { hidden: true });
    this.archive = h('section', { hidden: true });
    this.chart = h('section', {});
    this.replicas = h('div', { class: 'wide', tabindex: 0 });
    this.more = h('p', { class: 'faint' });
    this.verified = h('p', { class: 'verified', role: 'status', hidden: true });
    const { api } = app;
    this.element = h(
      'div',
      { class: 'view cluster' },
      h(
        'header',
        { class: 'bar title' },
        icon('cluster'),
        h('h1', {}, 'Cluster'),
        api.may('leader-ops') &&
          button('check', 'Verify replicas', () => this.verify(false), {
            title: 'Compare the checksums of all replicas at one log entry',
          }),
        api.may('leader-ops') &&
          button('search', 'Verify on disk', () => this.verify(true), {
            title: 'Read every page on every node, and compare',
          }),
        api.may('leader-ops') && button('cluster', 'Transfer leadership', () => this.transferLeadership()),
      ),
      this.summary,
      this.verified,
      this.nodes,
      this.apps,
      this.work,
      this.archive,
      this.chart,
      app.api.may('status') && h('section', {}, h('h2', {}, 'Replicas'), this.replicas, this.more),
    );
    /** The nodes that were reachable during the last verification. */
    this.verifiedOn = '';
    /** The last values passed to `isNew`. @type {Map<string, string>} */
    this.drawn = new Map();
    this.update();
  }

  /** Shows the latest status. */
  update() {
    const { clusterStatus, points } = this.app.watch;
    if (!this.app.api.may('status')) {
      fill(
        this.summary,
        h(
          'p',
          {},
          'Cluster status requires the status permission. You are connected to node ',
          h('b', {}, this.app.api.session.node),
          '.',
        ),
      );
      return;
    }
    if (!clusterStatus) return;
    const rate = points[points.length - 1]?.rate ?? 0;
    fill(
      this.chart,
      h('h2', {}, 'Commits per second ', h('small', {}, rate.toLocaleString('en', { maximumFractionDigits: 1 }))),
      chart(points, 80, `Commits per second, now ${rate.toFixed(1)}`),
    );
    // A verification is stale once a node has left or returned.
    if (this.verifiedOn && this.verifiedOn !== there(clusterStatus)) {
      this.verifiedOn = '';
      this.verified.hidden = true;
    }
    const { archive } = clusterStatus;
    if (this.isNew('summary', [clusterStatus.nodes, clusterStatus.replicas]))
      fill(this.summary, statement(clusterStatus.nodes), statement(clusterStatus.replicas));
    const members = clusterStatus.members.map((member) => ({ ...member, time: 0, details: member.details?.ready }));
    if (this.isNew('nodes', [members, [...clusterStatus.behind]]))
      fill(this.nodes, ...clusterStatus.members.map((member) => this.card(member, clusterStatus)));
    this.apps.hidden = clusterStatus.apps.length === 0;
    if (this.isNew('apps', clusterStatus.apps))
      fill(this.apps, h('h2', {}, 'Apps'), ...clusterStatus.apps.map((one) => appElement(one, statement)));
    this.work.hidden = clusterStatus.work.length === 0;
    fill(this.work, h('h2', {}, 'In progress'), h('ul', {}, ...clusterStatus.work.map((text) => h('li', {}, text))));
    this.archive.hidden = !archive;
    if (archive && this.isNew('archive', archive)) fill(this.archive, h('h2', {}, 'Archive'), statement(archive));
    if (this.isNew('copies', [...clusterStatus.databases].map(([name, replicas]) => [name, [...replicas]])))
      this.showReplicas(clusterStatus);
  }

  /**
   * Whether a part has to be redrawn. It stays as it is while nothing changes, so that one can click and read.
   * @param {string} part
   * @param {unknown} value what it shows
   */
  isNew(part, value) {
    const drawn = JSON.stringify(value);
    if (drawn === this.drawn.get(part)) return false;
    this.drawn.set(part, drawn);
    return true;
  }

  /**
   * @param {Member} member
   * @param {ClusterStatus} clusterStatus
   */
  card(member, clusterStatus) {
    const { id, api_addr: address, reachable, leader, voter, details } = member;
    const behind = clusterStatus.behind.get(id);
    const isHere = id === this.app.api.session.node;
    const role = leader ? 'leader' : voter ? 'follower' : 'read replica';
    const progress =
      behind === undefined ? '' : behind > 0 ? `${count(behind, 'entry', 'entries')} behind` : 'up to date';
    const state = !reachable ? 'unreachable' : details && !details.ready ? 'starting' : progress || 'up';
    return h(
      'article',
      { class: `card ${reachable ? '' : 'gone'} ${leader ? 'leads' : ''}`, 'aria-label': `Node ${id}` },
      h('header', {}, h('h2', {}, `Node ${id}`, member.name ? ` · ${member.name}` : ''), h('span', { class: `tag ${leader ? 'accent' : ''}` }, role)),
      h('p', { class: 'state' }, dot(reachable ? (behind ? 'busy' : 'good') : 'bad'), state),
      !!member.error && h('p', { class: 'faint' }, member.error),
      !!member.details_error && h('p', { class: 'faint' }, `This node ${member.details_error}.`),
      h(
        'footer',
        {},
        isHere
          ? h('span', { class: 'faint' }, `${address.replace(/^.*:\/\//, '')} · connected`)
          : h('a', { href: `${address}/console/` }, address.replace(/^.*:\/\//, '')),
        !isHere &&
          !leader &&
          this.app.api.may('remove') &&
          button('trash', `Remove node ${id}`, () => this.remove(id), { bare: true }),
      ),
    );
  }

  /** @param {ClusterStatus} clusterStatus */
  showReplicas({ databases, members }) {
    const reporting = members.filter(({ details }) => details);
    const rows = [...databases].slice(0, MAX_DATABASES).map(([name, replicas]) =>
      h(
        'tr',
        {},
        h('th', { scope: 'row' }, name),
        ...reporting.map(({ id }) => {
          const finding = replicas.get(id);
          return h(
            'td',
            { title: finding?.why ?? null },
            dot(finding?.severity ?? 'busy'),
            finding?.text ?? '',
            !!finding?.checksum && h('code', { title: 'Checksum of all pages' }, finding.checksum),
          );
        }),
      ),
    );
    const heads = ['Database', ...reporting.map(({ id }) => `Node ${id}`)];
    fill(
      this.replicas,
      databases.size === 0
        ? h('p', { class: 'empty' }, 'No databases yet.')
        : h(
            'table',
            {},
            h('thead', {}, h('tr', {}, ...heads.map((text) => h('th', { scope: 'col' }, text)))),
            h('tbody', {}, ...rows),
          ),
    );
    const more = databases.size - MAX_DATABASES;
    fill(this.more, more > 0 && `${more} more are not shown.`);
  }

  /**
   * Compares all replicas as of one entry of the log.
   * @param {boolean} isOnDisk reads all pages, too
   */
  async verify(isOnDisk) {
    const { api } = this.app;
    this.verifiedOn = '';
    this.verified.hidden = false;
    this.verified.className = 'verified';
    fill(this.verified, isOnDisk ? 'Reading all pages on every node…' : 'Comparing…');
    try {
      const { index } = await api.json(isOnDisk ? '/verify?scrub' : '/verify', { method: 'POST' });
      const end = Date.now() + (isOnDisk ? SCRUB_TIMEOUT : VERIFY_TIMEOUT);
      /** @type {Report[]} */
      let reports;
      do {
        await yieldToBrowser();
        reports = (await api.json(`/verify?index=${index}&nodes`)).nodes;
        if (reports.every(({ complete }) => complete)) break;
        await new Promise((resolve) => {
          setTimeout(resolve, 100);
        });
      } while (Date.now() < end);
      const faults = compared(reports);
      this.verifiedOn = there(this.app.watch.clusterStatus);
      const onDisk = isOnDisk ? ', every page read from disk' : '';
      this.verified.classList.add(faults.length > 0 ? 'bad' : 'good');
      const databases = count(
        new Set(reports.flatMap((report) => (report.databases ?? []).map(({ name }) => name))).size,
        'database',
      );
      fill(
        this.verified,
        faults.length > 0
          ? faults.join(' ')
          : `Verified at entry ${index}: ${databases}, identical on ${count(reports.length, 'node')}${onDisk}.`,
      );
    } catch (why) {
      this.verified.classList.add('bad');
      fill(this.verified, reason(why));
    }
  }

  transferLeadership() {
    const members = this.app.watch.clusterStatus?.members ?? [];
    const able = members.filter(({ voter, leader, reachable }) => voter && !leader && reachable);
    const to = h(
      'select',
      {},
      h('option', { value: '' }, 'best candidate'),
      ...able.map(({ id }) => h('option', { value: id }, `node ${id}`)),
    );
    if (able.length === 0) {
      notify('No other voter is reachable, so leadership can’t be transferred.');
      return;
    }
    openDialog(
      'Transfer leadership',
      [
        h('p', {}, 'Another node becomes the leader immediately. Open write transactions must be retried.'),
        h('label', { class: 'field' }, h('span', {}, 'New leader'), to),
      ],
      {
        text: 'Transfer',
        run: () =>
          this.app.api.request('/leader?wait', { method: 'POST', body: JSON.stringify(to.value ? { id: to.value } : {}) }),
      },
    );
  }

  /** @param {string} id */
  remove(id) {
    openDialog(
      `Remove node ${id} from the cluster?`,
      [h('p', {}, 'It will stop receiving data and can’t rejoin with this ID. Stop the node afterwards.')],
      {
        text: 'Remove',
        isDangerous: true,
        confirm: id,
        run: () => this.app.api.request('/remove', { method: 'DELETE', body: JSON.stringify({ id }) }),
      },
    );
  }
}

/**
 * What differs between nodes; as `quire verify` finds it.
 * @param {Report[]} reports
 * @returns {string[]}
 */
export function compared(reports) {
  const faults = reports.flatMap(({ node_id: id, complete, error }) => {
    if (error) return [`Node ${id} did not respond: ${error}.`];
    return complete ? [] : [`Node ${id} has not applied that entry yet. Try again.`];
  });
  /** @type {Map<string, { id: number, found: Found }[]>} */
  const databases = new Map();
  for (const { node_id: id, databases: found } of reports) {
    for (const one of found ?? []) databases.set(one.name, [...(databases.get(one.name) ?? []), { id, found: one }]);
  }
  const reporting = reports.filter((report) => report.databases).length;
  for (const [name, replicas] of databases) {
    if (replicas.length < reporting) faults.push(`${name} is missing on some nodes.`);
    for (const { id, found } of replicas) if (found.error) faults.push(`${name} on node ${id}: ${found.error}.`);
    for (const key of /** @type {const} */ (['last_index', 'checksum', 'pages', 'sha256'])) {
      if (replicas.some(({ found }) => found[key] !== replicas[0]?.found[key]))
        faults.push(`${name}: ${key.replace('_', ' ')} differs between nodes.`);
    }
  }
  return faults;
}

/**
 * The nodes that can be reached.
 * @param {ClusterStatus | null} clusterStatus
 */
function there(clusterStatus) {
  return (clusterStatus?.members ?? [])
    .filter(({ reachable }) => reachable)
    .map(({ id }) => id)
    .join();
}

/** @param {Finding} finding */
function statement({ severity, text, why }) {
  return h(
    'p',
    { class: severity, title: why ?? null },
    icon(severity === 'good' ? 'check' : severity === 'bad' ? 'warning' : 'refresh'),
    text,
  );
}

/** @param {import('./members.js').Severity} severity */
export function dot(severity) {
  return h('i', { class: `dot ${severity}`, 'aria-hidden': 'true' });
}
