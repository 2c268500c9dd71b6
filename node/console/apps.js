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
 */

/** @param {number} time */
const when = (time) => new Date(time).toLocaleString();

/**
 * The state of an app in a sentence, and the lines below it.
 * @param {AppStatus} app
 */
export function describeApp({ name, state, node, since, standby, exits, unreplicated }) {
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
  return { text: `${name} is ${state}${where}.${others}`, details: [...exited, ...paths] };
}

/**
 * @param {AppStatus} app
 * @param {(finding: import('./members.js').Finding) => Node} statement
 */
export function appElement(app, statement) {
  const { text, details } = describeApp(app);
  const isSafe = app.state === 'running' && app.unreplicated.every(({ databases }) => databases.length === 0);
  return h(
    'div',
    {},
    statement({ severity: isSafe ? 'good' : 'bad', text }),
    details.length > 0 && h('ul', { class: 'faint details' }, ...details.map((line) => h('li', {}, line))),
  );
}
