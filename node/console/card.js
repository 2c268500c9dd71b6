// An app's card in the view of the cluster: a table of its machines, and below it its workers, its jobs and its output.
// A `--single` app can be moved from here.

import { describeApp, describeJob, describeMachines, describeWorker } from './apps.js';
import { openDialog } from './dialog.js';
import { button, dot, fill, h, prose } from './dom.js';
import { filesHash } from './files.js';
import { namesOf, nodeName } from './members.js';
import { Output } from './output.js';

/** @typedef {import('./api.js').Api} Api */
/** @typedef {import('./apps.js').AppGroup} AppGroup */
/** @typedef {import('./apps.js').AppStatus} AppStatus */
/** @typedef {import('./members.js').Names} Names */

export class AppCard {
  /** @param {Api} api */
  constructor(api) {
    this.api = api;
    this.bar = h('div', { class: 'bar' });
    this.tables = h('div', { class: 'tables' });
    this.output = api.may('backup') ? new Output(api) : null;
    this.element = h('article', { class: 'app' }, this.bar, this.tables, this.output?.element);
  }

  /**
   * @param {AppGroup} group
   * @param {import('./members.js').Member[]} members
   */
  draw(group, members) {
    const [app] = group.instances;
    const names = namesOf(members);
    const { severity, text } = describeApp(group, names);
    const hasFiles = this.api.may('backup') && (app.files ?? []).length > 0;
    const hasTarget = (app.ready ?? []).length + (app.failed_starts ?? []).length > 0;
    const canMove = this.api.may('leader-ops') && app.single && app.node !== null && !app.moving_to && hasTarget;
    this.element.setAttribute('aria-label', app.name);
    fill(
      this.bar,
      h('p', {}, dot(severity), text),
      hasFiles && h('a', { href: filesHash({ app: app.name }), 'aria-label': `Files of ${app.name}` }, 'Files'),
      canMove && button(null, 'Move', () => askToMove(app, names, this.api)),
    );
    const workers = group.workers.map((worker) => [
      this.nameCell(worker.name, app.name),
      h('td', {}, worker.node !== null && nodeName(names, worker.node)),
      conditionCell(describeWorker(worker, names)),
    ]);
    const jobs = group.jobs.map((job) => {
      const row = describeJob(job, names);
      return [this.nameCell(job.name, app.name), h('td', {}, row.machine), conditionCell(row)];
    });
    fill(
      this.tables,
      machinesTable(group, members),
      table('workers', ['Worker', 'Machine', 'State'], workers),
      table('jobs', ['Job', 'Machine', 'Last run'], jobs),
    );
    this.output?.offer([...new Set([app, ...group.workers, ...group.jobs].map(({ name }) => name))]);
  }

  /**
   * The name of a worker or a job, without that of its app. It leads to the output.
   * @param {string} name
   * @param {string} app
   */
  nameCell(name, app) {
    const { output } = this;
    const short = name.startsWith(`${app}.`) ? name.slice(app.length + 1) : name;
    return h('th', { scope: 'row' }, output ? button(null, short, () => output.show(name), { class: 'link', title: 'Show its output' }) : short);
  }
}

/**
 * @param {AppGroup} group
 * @param {import('./members.js').Member[]} members
 */
function machinesTable(group, members) {
  const rows = describeMachines(group, members).map((machine) => [
    h('th', { scope: 'row' }, machine.name),
    h('td', {}, machine.role !== '' && h('span', { class: `tag ${machine.role === 'active' ? 'accent' : ''}` }, machine.role)),
    h('td', { class: 'release' }, machine.release !== '' && machine.release),
    conditionCell(machine),
  ]);
  return table('machines', ['Machine', 'Role', 'Release', 'State'], rows);
}

/** @param {import('./apps.js').Condition} condition */
function conditionCell({ severity, state, reasons }) {
  const list = reasons.length > 0 && h('ul', { class: 'faint' }, ...reasons.map((reason) => h('li', {}, prose(reason))));
  return h('td', { class: 'condition' }, dot(severity), state, list);
}

/**
 * A table, unless it has no rows.
 * @param {string} kind
 * @param {string[]} heads
 * @param {HTMLElement[][]} rows
 */
function table(kind, heads, rows) {
  if (rows.length === 0) return null;
  const head = h('tr', {}, ...heads.map((text) => h('th', { scope: 'col' }, text)));
  return h('table', { class: kind }, h('thead', {}, head), h('tbody', {}, ...rows.map((cells) => h('tr', {}, ...cells))));
}

/**
 * @param {AppStatus} app
 * @param {Names} names
 * @param {Api} api
 */
function askToMove({ name, ready = [], failed_starts: failed = [] }, names, api) {
  const to = h('select', {}, ...[...ready, ...failed].map((id) => h('option', { value: id }, nodeName(names, id))));
  openDialog(
    `Move ${name}`,
    [
      h('p', {}, 'The app finishes its requests and restarts on a standby. If it isn’t healthy there, it moves back.'),
      h('label', { class: 'field' }, h('span', {}, 'New node'), to),
    ],
    {
      text: 'Move',
      run: (report, signal) => {
        report('Moving… The move continues if you close this dialog.');
        return api.request(`/apps/move?${new URLSearchParams({ app: name, to: to.value })}`, { method: 'POST', signal });
      },
    },
  );
}
