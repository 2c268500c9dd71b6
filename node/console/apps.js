// The apps that `quire run` runs on the cluster: where each runs, since when, its last exits, and what it changes on one
// machine only.

import { h } from './dom.js';

/**
 * @typedef {object} AppStatus as `/nodes` has it; times are in milliseconds since 1970
 * @property {string} name
 * @property {'running' | 'crash-looping' | 'down'} state
 * @property {string | null} node
 * @property {number | null} since
 * @property {string[]} standby
 * @property {{ node: string, time: number, uptime_ms: number, reason: string }[]} exits
 * @property {{ node: string, databases: string[], files: string[], truncated: boolean }[]} unreplicated
 * @property {FilesReport[]} [files]
 */

/**
 * The state of an app's replicated files on one node.
 * @typedef {object} FilesReport
 * @property {string} node
 * @property {string | null} problem
 * @property {{ path: string, reason: string }[]} skipped
 * @property {number} more_skipped
 * @property {string[]} set_aside
 */

/** @param {number} time */
const when = (time) => new Date(time).toLocaleString();

/**
 * The state of an app in a sentence, and the lines below it.
 * @param {AppStatus} app
 */
export function describeApp({ name, state, node, since, standby, exits, unreplicated, files: replicated = [] }) {
  const where = node === null ? '' : ` on node ${node}${since === null ? '' : ` since ${when(since)}`}`;
  const others = standby.length > 0 ? ` Standby: node ${standby.join(', ')}.` : '';
  const exited = exits.map(
    (exit) =>
      `Exited on node ${exit.node} at ${when(exit.time)}, after ${(exit.uptime_ms / 1000).toFixed(1)} s: ${exit.reason}`,
  );
  const paths = unreplicated.flatMap(({ node: id, databases, files, truncated }) => [
    ...(databases.length > 0 ? [`Unreplicated databases on node ${id}: ${databases.join(', ')}`] : []),
    ...(files.length > 0 ? [`Unreplicated files on node ${id}: ${files.join(', ')}`] : []),
    ...(truncated ? [`More unreplicated paths on node ${id} are not listed`] : []),
  ]);
  const copies = replicated.flatMap(({ node: id, problem, skipped, more_skipped: more, set_aside: aside }) => {
    const [good, bad] = id === node ? ['replicated', 'not replicated'] : ['ready to take over', "can't take over"];
    return [
      `Files on node ${id}: ${problem === null ? good : `${bad}: ${problem}`}`,
      ...skipped.map(({ path, reason }) => `Skipped ${path}: ${reason}`),
      ...(more > 0 ? [`At least ${more} more files are skipped`] : []),
      ...aside.map((path) => `Local differences on node ${id} were set aside in ${path}`),
    ];
  });
  return { text: `${name} is ${state}${where}.${others}`, details: [...exited, ...copies, ...paths] };
}

/**
 * @param {AppStatus} app
 * @param {(finding: import('./members.js').Finding) => Node} statement
 */
export function appElement(app, statement) {
  const { text, details } = describeApp(app);
  const hasFiles = (app.files ?? []).every(({ problem }) => problem === null);
  const isSafe = app.state === 'running' && hasFiles && app.unreplicated.every(({ databases }) => databases.length === 0);
  return h(
    'div',
    {},
    statement({ severity: isSafe ? 'good' : 'bad', text }),
    details.length > 0 && h('ul', { class: 'faint details' }, ...details.map((line) => h('li', {}, line))),
  );
}
