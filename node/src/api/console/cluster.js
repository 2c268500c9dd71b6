// The view of the cluster: who leads, who is behind, whether all copies agree, what the nodes are doing; and the few things
// that one may have to do about it.

import { breathe, reason } from './api.js';
import { appElement } from './apps.js';
import { chart } from './chart.js';
import { button, fill, h, icon } from './dom.js';
import { notify, openDialog } from './dialog.js';
import { count } from './value.js';

/** @typedef {import('./main.js').App} App */
/** @typedef {import('./members.js').Finding} Finding */
/** @typedef {import('./members.js').Member} Member */
/** @typedef {import('./members.js').Picture} Picture */

/** How long a verification may take, in milliseconds: reading all pages takes as long as the disk does. */
const VERIFY = 20_000;
const SCRUB = 3_600_000;
const MOST_DATABASES = 100;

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
    this.copies = h('div', { class: 'wide', tabindex: 0 });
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
        api.may('leader-ops') && button('cluster', 'Transfer leadership', () => this.handOver()),
      ),
      this.summary,
      this.verified,
      this.nodes,
      this.apps,
      this.work,
      this.archive,
      this.chart,
      app.api.may('status') && h('section', {}, h('h2', {}, 'Replicas'), this.copies, this.more),
    );
    /** The nodes that were there when `verified` was said. */
    this.verifiedOn = '';
    /** What `isNew` was last told. @type {Map<string, string>} */
    this.drawn = new Map();
    this.update();
  }

  /** The picture has changed. */
  update() {
    const { picture, points } = this.app.watch;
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
    if (!picture) return;
    const rate = points[points.length - 1]?.rate ?? 0;
    fill(
      this.chart,
      h('h2', {}, 'Commits per second ', h('small', {}, rate.toLocaleString('en', { maximumFractionDigits: 1 }))),
      chart(points, 80, `Commits per second, now ${rate.toFixed(1)}`),
    );
    // What was found then says nothing of a node that went or came since.
    if (this.verifiedOn && this.verifiedOn !== there(picture)) {
      this.verifiedOn = '';
      this.verified.hidden = true;
    }
    const { archive } = picture;
    if (this.isNew('summary', [picture.nodes, picture.copies]))
      fill(this.summary, statement(picture.nodes), statement(picture.copies));
    const members = picture.members.map((member) => ({ ...member, time: 0, details: member.details?.ready }));
    if (this.isNew('nodes', [members, [...picture.behind]]))
      fill(this.nodes, ...picture.members.map((member) => this.card(member, picture)));
    this.apps.hidden = picture.apps.length === 0;
    if (this.isNew('apps', picture.apps))
      fill(this.apps, h('h2', {}, 'Apps'), ...picture.apps.map((one) => appElement(one, statement)));
    this.work.hidden = picture.work.length === 0;
    fill(this.work, h('h2', {}, 'In progress'), h('ul', {}, ...picture.work.map((text) => h('li', {}, text))));
    this.archive.hidden = !archive;
    if (archive && this.isNew('archive', archive)) fill(this.archive, h('h2', {}, 'Archive'), statement(archive));
    if (this.isNew('copies', [...picture.databases].map(([name, copies]) => [name, [...copies]])))
      this.showCopies(picture);
  }

  /**
   * Whether a part has to be drawn anew. It stays as it is while nothing changes, so that one can click and read.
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
   * @param {Picture} picture
   */
  card(member, picture) {
    const { id, api_addr: address, reachable, leader, voter, details } = member;
    const behind = picture.behind.get(id);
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

  /** @param {Picture} picture */
  showCopies({ databases, members }) {
    const asked = members.filter(({ details }) => details);
    const rows = [...databases].slice(0, MOST_DATABASES).map(([name, copies]) =>
      h(
        'tr',
        {},
        h('th', { scope: 'row' }, name),
        ...asked.map(({ id }) => {
          const finding = copies.get(id);
          return h(
            'td',
            { title: finding?.why ?? null },
            dot(finding?.mood ?? 'busy'),
            finding?.text ?? '',
            !!finding?.checksum && h('code', { title: 'Checksum of all pages' }, finding.checksum),
          );
        }),
      ),
    );
    const heads = ['Database', ...asked.map(({ id }) => `Node ${id}`)];
    fill(
      this.copies,
      databases.size === 0
        ? h('p', { class: 'empty' }, 'No databases yet.')
        : h(
            'table',
            {},
            h('thead', {}, h('tr', {}, ...heads.map((text) => h('th', { scope: 'col' }, text)))),
            h('tbody', {}, ...rows),
          ),
    );
    const more = databases.size - MOST_DATABASES;
    fill(this.more, more > 0 && `${more} more are not shown.`);
  }

  /**
   * Compares all copies as of one entry of the log.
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
      const end = Date.now() + (isOnDisk ? SCRUB : VERIFY);
      /** @type {Report[]} */
      let reports;
      do {
        await breathe();
        reports = (await api.json(`/verify?index=${index}&nodes`)).nodes;
        if (reports.every(({ complete }) => complete)) break;
        await new Promise((resolve) => {
          setTimeout(resolve, 100);
        });
      } while (Date.now() < end);
      const faults = compared(reports);
      this.verifiedOn = there(this.app.watch.picture);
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

  handOver() {
    const members = this.app.watch.picture?.members ?? [];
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
          this.app.api.ask('/leader?wait', { method: 'POST', body: JSON.stringify(to.value ? { id: to.value } : {}) }),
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
        run: () => this.app.api.ask('/remove', { method: 'DELETE', body: JSON.stringify({ id }) }),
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
  const asked = reports.filter((report) => report.databases).length;
  for (const [name, copies] of databases) {
    if (copies.length < asked) faults.push(`${name} is missing on some nodes.`);
    for (const { id, found } of copies) if (found.error) faults.push(`${name} on node ${id}: ${found.error}.`);
    for (const key of /** @type {const} */ (['last_index', 'checksum', 'pages', 'sha256'])) {
      if (copies.some(({ found }) => found[key] !== copies[0]?.found[key]))
        faults.push(`${name}: ${key.replace('_', ' ')} differs between nodes.`);
    }
  }
  return faults;
}

/**
 * The nodes that can be reached.
 * @param {Picture | null} picture
 */
function there(picture) {
  return (picture?.members ?? [])
    .filter(({ reachable }) => reachable)
    .map(({ id }) => id)
    .join();
}

/** @param {Finding} finding */
function statement({ mood, text, why }) {
  return h(
    'p',
    { class: mood, title: why ?? null },
    icon(mood === 'good' ? 'check' : mood === 'bad' ? 'warning' : 'refresh'),
    text,
  );
}

/** @param {import('./members.js').Mood} mood */
export function dot(mood) {
  return h('i', { class: `dot ${mood}`, 'aria-hidden': 'true' });
}
