// The apps that `quire run` runs on the cluster: where each runs, since when, why it fails, and what it changes on one
// machine only. A `--single` app can be moved from here.

import { openDialog } from './dialog.js';
import { button, dot, h } from './dom.js';
import { filesHash } from './files.js';
import { nodeName } from './members.js';

/**
 * @typedef {object} AppStatus as `/nodes` has it; times are in milliseconds since 1970
 * @property {string} name
 * @property {'running' | 'starting' | 'moving' | 'unhealthy' | 'failing' | 'crash-looping' | 'down'} state
 * @property {string | null} node
 * @property {number | null} since
 * @property {string[]} standby
 * @property {string[]} [ready] the standbys that could take over now
 * @property {string[]} [failed_starts] the standbys on which its last start has failed
 * @property {string[]} [stopped]
 * @property {Record<string, string>} [releases] by the node's id
 * @property {string | null} [moving_to]
 * @property {{ node: string, problem: string, remedy?: string, level?: string }[]} [faults]
 * @property {{ node: string, time: number, uptime_ms: number, reason: string }[]} exits
 * @property {{ node: string, databases: string[], files: string[], truncated: boolean }[]} unreplicated
 * @property {FilesReport[]} [files]
 */

/**
 * The state of an app's replicated files on one node.
 * @typedef {object} FilesReport
 * @property {string} node
 * @property {string | null} problem
 * @property {{ path: string, reason: string, is_stored?: boolean, is_special?: boolean }[]} skipped
 * @property {number} more_skipped
 * @property {string[]} [excluded]
 * @property {string[]} set_aside
 * @property {{ pattern: string, percent: number }[]} [costly]
 * @property {{ path: string, reason: string }[]} [unverified]
 */

/** @param {number} time */
const when = (time) => new Date(time).toLocaleString();

/**
 * The state of an app in a sentence, and the lines below it.
 * @param {AppStatus} app
 * @param {import('./members.js').Names} names
 */
export function describeApp(app, names) {
  const { name, state, node, since, standby, exits, unreplicated, files: replicated = [], faults = [], stopped = [] } = app;
  const on = (/** @type {string} */ id) => nodeName(names, id);
  const where = node === null ? '' : ` on ${on(node)}${since === null ? '' : ` since ${when(since)}`}`;
  const others = standby.length > 0 ? ` Standby: ${standby.map(on).join(', ')}.` : '';
  const missing = stopped.length > 0 ? ` Stopped: ${stopped.map(on).join(', ')}.` : '';
  const target = app.moving_to ? ` Destination: ${on(app.moving_to)}.` : '';
  const releases = Object.entries(app.releases ?? {}).map(([id, one]) => `${one} on ${on(id)}`);
  const release = releases.length > 0 ? ` Release: ${releases.join(', ')}.` : '';
  const problems = faults.map(({ node: id, problem, remedy }) => `On ${on(id)}, ${problem}${remedy ? `. ${remedy}` : ''}`);
  problems.push(...(app.failed_starts ?? []).map((id) => `On ${on(id)}, its last start has failed`));
  const exited = (appSeverity(app) === 'good' ? [] : exits).map(
    (exit) =>
      `Exited on ${on(exit.node)} at ${when(exit.time)}, after ${(exit.uptime_ms / 1000).toFixed(1)} s: ${exit.reason}`,
  );
  const paths = unreplicated.flatMap(({ node: id, databases, files, truncated }) => [
    ...(databases.length > 0 ? [`Unreplicated databases on ${on(id)}: ${databases.join(', ')}`] : []),
    ...(files.length > 0 ? [`Unreplicated files on ${on(id)}: ${files.join(', ')}`] : []),
    ...(truncated ? [`More unreplicated paths on ${on(id)} are not listed`] : []),
  ]);
  const copies = replicated.flatMap((report) => {
    const { node: id, problem, skipped, more_skipped: more, set_aside: aside } = report;
    const { costly = [], excluded = [], unverified = [] } = report;
    const [good, bad] = id === node ? ['replicated', 'not replicated'] : ['ready to take over', "can't take over"];
    return [
      `Files on ${on(id)}: ${problem === null ? good : `${bad}: ${problem}`}`,
      ...skipped.map(({ path, reason, is_stored: isStored }) => `${isStored ? 'At risk:' : 'Skipped'} ${path}: ${reason}`),
      ...(more > 0 ? [`At least ${more} more files are skipped`] : []),
      ...excluded.map((path) => `Skipped ${path}: excluded by its name`),
      ...unverified.map(({ path, reason }) => `Unverified ${path}: ${reason}`),
      ...costly.map(({ pattern, percent }) => `Storing ${pattern} takes ${percent} % of the time; --ignore skips it`),
      ...aside.map((path) => `Local differences on ${on(id)} were set aside in ${path}`),
    ];
  });
  return { text: `${name} is ${state}${where}.${target}${others}${missing}${release}`, details: [...problems, ...exited, ...copies, ...paths] };
}

/**
 * @param {AppStatus} app
 * @returns {import('./members.js').Severity}
 */
export function appSeverity({ state, unreplicated, faults = [], files = [], stopped = [], failed_starts: failed = [] }) {
  const problems = faults.filter(({ level }) => level !== 'ok');
  const losesFiles = files.some(({ problem, skipped }) => problem !== null || skipped.some((file) => !file.is_special));
  const hasFault = losesFiles || problems.some(({ level }) => level !== 'warning');
  if (hasFault || !['running', 'starting', 'moving', 'failing'].includes(state)) return 'bad';
  const hasUnreplicated = unreplicated.some(({ databases }) => databases.length > 0);
  return state !== 'running' || stopped.length + failed.length + problems.length > 0 || hasUnreplicated ? 'busy' : 'good';
}

/**
 * @param {AppStatus} app
 * @param {import('./members.js').Names} names
 * @param {import('./api.js').Api} api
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

/**
 * @param {AppStatus} app
 * @param {import('./members.js').Names} names
 * @param {import('./api.js').Api} api
 */
export function appElement(app, names, api) {
  const { text, details } = describeApp(app, names);
  const hasTarget = (app.ready ?? []).length + (app.failed_starts ?? []).length > 0;
  const hasFiles = api.may('backup') && (app.files ?? []).length > 0;
  const canMove = api.may('leader-ops') && app.node !== null && !app.moving_to && hasTarget;
  return h(
    'div',
    { class: 'app' },
    h(
      'div',
      { class: 'bar' },
      h('p', {}, dot(appSeverity(app)), text),
      hasFiles && h('a', { href: filesHash({ app: app.name }), 'aria-label': `Files of ${app.name}` }, 'Files'),
      canMove && button(null, 'Move', () => askToMove(app, names, api)),
    ),
    details.length > 0 && h('ul', { class: 'faint details' }, ...details.map((line) => h('li', {}, line))),
  );
}
