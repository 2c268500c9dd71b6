// The apps that `quire run` runs on the cluster: where each runs, since when, its last exits, and what it changes on one
// machine only.

import { dot, h } from './dom.js';
import { nodeName } from './members.js';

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
 * @property {{ pattern: string, percent: number }[]} [costly]
 */

/** @param {number} time */
const when = (time) => new Date(time).toLocaleString();

/**
 * The state of an app in a sentence, and the lines below it.
 * @param {AppStatus} app
 * @param {import('./members.js').Names} names
 */
export function describeApp({ name, state, node, since, standby, exits, unreplicated, files: replicated = [] }, names) {
  const on = (/** @type {string} */ id) => nodeName(names, id);
  const where = node === null ? '' : ` on ${on(node)}${since === null ? '' : ` since ${when(since)}`}`;
  const others = standby.length > 0 ? ` Standby: ${standby.map(on).join(', ')}.` : '';
  const exited = exits.map(
    (exit) =>
      `Exited on ${on(exit.node)} at ${when(exit.time)}, after ${(exit.uptime_ms / 1000).toFixed(1)} s: ${exit.reason}`,
  );
  const paths = unreplicated.flatMap(({ node: id, databases, files, truncated }) => [
    ...(databases.length > 0 ? [`Unreplicated databases on ${on(id)}: ${databases.join(', ')}`] : []),
    ...(files.length > 0 ? [`Unreplicated files on ${on(id)}: ${files.join(', ')}`] : []),
    ...(truncated ? [`More unreplicated paths on ${on(id)} are not listed`] : []),
  ]);
  const copies = replicated.flatMap((report) => {
    const { node: id, problem, skipped, more_skipped: more, set_aside: aside, costly = [] } = report;
    const [good, bad] = id === node ? ['replicated', 'not replicated'] : ['ready to take over', "can't take over"];
    return [
      `Files on ${on(id)}: ${problem === null ? good : `${bad}: ${problem}`}`,
      ...skipped.map(({ path, reason }) => `Skipped ${path}: ${reason}`),
      ...(more > 0 ? [`At least ${more} more files are skipped`] : []),
      ...costly.map(({ pattern, percent }) => `Storing ${pattern} takes ${percent} % of the time; --ignore skips it`),
      ...aside.map((path) => `Local differences on ${on(id)} were set aside in ${path}`),
    ];
  });
  return { text: `${name} is ${state}${where}.${others}`, details: [...exited, ...copies, ...paths] };
}

/**
 * @param {AppStatus} app
 * @param {import('./members.js').Names} names
 */
export function appElement(app, names) {
  const { text, details } = describeApp(app, names);
  const hasUnreplicated = app.unreplicated.some(({ databases }) => databases.length > 0);
  return h(
    'div',
    {},
    h('p', {}, dot(app.state !== 'running' ? 'bad' : hasUnreplicated ? 'busy' : 'good'), text),
    details.length > 0 && h('ul', { class: 'faint details' }, ...details.map((line) => h('li', {}, line))),
  );
}
