// The view of the cluster: the health verdict, the nodes, plots, replicas and background work, and the
// administrative actions.

import { yieldToBrowser, reason } from './api.js';
import { groupApps } from './apps.js';
import { AppCard } from './card.js';
import { button, dot, fill, h, icon, prose } from './dom.js';
import { notify, openDialog } from './dialog.js';
import { Timeline } from './events.js';
import { compareReplicas, describeArchive, namesOf, nodeName, severityOf, versionOf, work } from './members.js';
import { Plots } from './plots.js';
import { count, size } from './value.js';

/** @typedef {import('./main.js').App} App */
/** @typedef {import('./members.js').Names} Names */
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
    /** By the app's key. @type {Map<string, AppCard>} */
    this.appCards = new Map();
    this.apps = h('section', { hidden: true });
    this.work = h('section', { hidden: true });
    this.archive = h('section', { hidden: true });
    this.plots = app.api.may('status') ? new Plots(app.api) : null;
    this.timeline = new Timeline(app.api);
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
      this.apps,
      this.nodes,
      this.plots?.element,
      this.work,
      this.archive,
      app.api.may('status') && this.timeline.element,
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
    const { api, watch } = this.app;
    const { clusterStatus } = watch;
    if (!this.plots) {
      fill(this.summary, `Cluster status requires the status permission. You are connected to ${api.session.name}.`);
      return;
    }
    if (watch.isResponding) {
      this.plots.update();
      this.timeline.update();
      for (const card of this.appCards.values()) card.output?.update();
    }
    // What is left on the page is the last known state.
    this.element.classList.toggle('stale', !clusterStatus);
    const summary = verdictElements(clusterStatus?.verdict);
    if (this.isNew('summary', summary.map(({ outerHTML }) => outerHTML))) fill(this.summary, ...summary);
    if (!clusterStatus) return;
    // A verification is stale once a node has left or returned.
    if (this.verifiedOn && this.verifiedOn !== there(clusterStatus)) {
      this.verifiedOn = '';
      this.verified.hidden = true;
    }
    const { nodes, apps, jobs = [] } = clusterStatus;
    const names = namesOf(nodes);
    const members = [...nodes].sort((one, other) => one.label.localeCompare(other.label, 'en', { numeric: true }));
    const cards = members.map((member) => this.card(member, clusterStatus));
    if (this.isNew('nodes', cards.map(({ outerHTML }) => outerHTML))) fill(this.nodes, ...cards);
    this.showApps(groupApps(apps, jobs), members);
    // These come and go, so they are below the plots, which they would move.
    const hints = clusterStatus.verdict.findings.filter(isHint);
    const lines = [...work(members), ...hints.map(({ message, advice }) => (advice ? `${message}. ${advice}` : message))];
    this.work.hidden = lines.length === 0;
    if (this.isNew('work', lines))
      fill(this.work, h('h2', {}, 'Activity and hints'), h('ul', { class: 'details' }, ...lines.map((text) => h('li', {}, prose(text)))));
    const archive = describeArchive(members);
    this.archive.hidden = !archive;
    if (this.isNew('archive', archive)) fill(this.archive, h('h2', {}, 'Archive'), h('p', {}, archive));
    this.showReplicas(members, names);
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
   * An app keeps its card, in which the user may be reading its output.
   * @param {import('./apps.js').AppGroup[]} groups
   * @param {Member[]} members
   */
  showApps(groups, members) {
    this.apps.hidden = groups.length === 0;
    if (!this.isNew('apps', [groups, members.map(({ id, name, reachable }) => [id, name, reachable])])) return;
    const known = this.appCards;
    this.appCards = new Map();
    for (const group of groups) {
      const card = known.get(group.key) ?? new AppCard(this.app.api);
      card.draw(group, members);
      this.appCards.set(group.key, card);
    }
    if (!this.isNew('cards', [...this.appCards.keys()])) return;
    // The nodes need a heading only below the apps.
    fill(this.apps, h('h2', {}, 'Apps'), ...[...this.appCards.values()].map(({ element }) => element), h('h2', {}, 'Nodes'));
  }

  /**
   * @param {Member} member
   * @param {ClusterStatus} clusterStatus
   */
  card(member, { nodes, verdict }) {
    const { id, api_addr: address, reachable, leader, role, lag, details } = member;
    const name = nodeName(namesOf(nodes), id);
    const isHere = id === this.app.api.session.node;
    // Under load, the reports of one poll always differ by a few entries.
    const isBehind = !!lag && (details?.applied_index ?? 0) < this.app.watch.committedBefore;
    const progress = lag === undefined ? 'up' : isBehind ? `${count(lag, 'entry', 'entries')} behind` : 'up to date';
    const state = !reachable ? 'unreachable' : details && !details.ready ? 'starting' : progress;
    const level = verdict.findings.find(({ node }) => node === id)?.level ?? 'ok';
    // By default, all nodes have the same loopback address, which would lead back here.
    const hasConsole = !isHere && nodes.every((other) => other === member || other.api_addr !== address);
    return h(
      'article',
      { class: `card ${reachable ? '' : 'gone'} ${leader ? 'leads' : ''}`, 'aria-label': name },
      h('header', {}, h('h2', {}, name), h('span', { class: `tag ${leader ? 'accent' : ''}` }, role)),
      h('p', { class: 'state' }, dot(reachable ? severityOf(level) : 'bad'), state, h('small', {}, versionOf(member))),
      !!details?.disk &&
        h('p', { class: 'faint' }, `${size(details.disk.free_bytes)} of ${size(details.disk.total_bytes)} free`),
      !!member.error && h('p', { class: 'faint' }, member.error),
      !!member.details_error && h('p', { class: 'faint' }, member.details_error),
      h(
        'footer',
        {},
        h(
          'span',
          { class: 'faint' },
          `ID ${id} · `,
          hasConsole ? h('a', { href: `${address}/console/` }, address.replace(/^.*:\/\//, '')) : isHere ? 'connected' : member.addr,
        ),
        !isHere &&
          !leader &&
          this.app.api.may('remove') &&
          button('trash', `Remove ${name}`, () => this.remove(member, name), { bare: true }),
      ),
    );
  }

  /**
   * @param {Member[]} members
   * @param {Names} names
   */
  showReplicas(members, names) {
    const databases = compareReplicas(members);
    const reporting = members.filter(({ details }) => details);
    const heads = ['Database', ...reporting.map(({ id }) => nodeName(names, id))];
    if (!this.isNew('replicas', [heads, [...databases].map(([name, replicas]) => [name, [...replicas]])])) return;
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
      const faults = compared(reports, namesOf(this.app.watch.clusterStatus?.nodes ?? []));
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
    const members = this.app.watch.clusterStatus?.nodes ?? [];
    const able = members.filter(({ voter, leader, reachable }) => voter && !leader && reachable);
    const to = h(
      'select',
      {},
      h('option', { value: '' }, 'best candidate'),
      ...able.map((one) => h('option', { value: one.id }, `${nodeName(namesOf(members), one.id)} · ${versionOf(one)}`)),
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

  /**
   * @param {Member} member
   * @param {string} name
   */
  remove(member, name) {
    const { id, label } = member;
    openDialog(
      `Remove ${name} (${versionOf(member)}) from the cluster?`,
      [h('p', {}, 'It will stop receiving data and can’t rejoin with this ID. Stop the node afterwards.')],
      {
        text: 'Remove',
        isDangerous: true,
        confirm: label,
        run: () => this.app.api.request('/remove', { method: 'DELETE', body: JSON.stringify({ id }) }),
      },
    );
  }
}

/**
 * What differs between nodes; as `quire verify` finds it.
 * @param {Report[]} reports
 * @param {Names} names
 * @returns {string[]}
 */
function compared(reports, names) {
  const faults = reports.flatMap(({ node_id: id, complete, error }) => {
    if (error) return [`${nodeName(names, id)} did not respond: ${error}.`];
    return complete ? [] : [`${nodeName(names, id)} has not applied that entry yet. Try again.`];
  });
  /** @type {Map<string, { id: number, found: Found }[]>} */
  const databases = new Map();
  for (const { node_id: id, databases: found } of reports) {
    for (const one of found ?? []) databases.set(one.name, [...(databases.get(one.name) ?? []), { id, found: one }]);
  }
  const reporting = reports.filter((report) => report.databases).length;
  for (const [name, replicas] of databases) {
    if (replicas.length < reporting) faults.push(`${name} is missing on some nodes.`);
    for (const { id, found } of replicas) if (found.error) faults.push(`${name} on ${nodeName(names, id)}: ${found.error}.`);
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
  return (clusterStatus?.nodes ?? [])
    .filter(({ reachable }) => reachable)
    .map(({ id }) => id)
    .join();
}

/**
 * The verdict in one line, and below it what that line leaves out.
 * @param {import('./members.js').Verdict | undefined} verdict
 */
function verdictElements(verdict) {
  if (!verdict) return [h('p', { class: 'busy' }, icon('refresh'), 'Waiting for the node to report the cluster’s health…')];
  const { level, summary, findings } = verdict;
  const rest = findings.filter((finding) => !isHint(finding) && !summary.includes(finding.message));
  const line = (/** @type {typeof rest[0]} */ finding) =>
    h('li', {}, dot(severityOf(finding.level === 'ok' ? 'warning' : finding.level)), prose(finding.message), h('span', { class: 'faint' }, prose(finding.advice ?? '')));
  return [
    h('p', { class: severityOf(level) }, icon(level === 'ok' ? 'check' : 'warning'), prose(summary)),
    h('ul', { hidden: rest.length === 0 }, ...rest.map(line)),
  ];
}

/**
 * Whether a finding is no warning. An open API is one, although it leaves the level `ok`.
 * @param {{ level: string, kind: string }} finding
 */
function isHint({ level, kind }) {
  return level === 'ok' && kind !== 'protection';
}
