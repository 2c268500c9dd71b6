// Describes the apps that `quire run` runs on the cluster, from `/nodes`: what each machine does for an app, why it isn't
// ready, and what the app changes on that machine only. card.js draws that.

import { namesOf, nodeName } from './members.js';

/** @typedef {import('./members.js').Member} Member */
/** @typedef {import('./members.js').Names} Names */
/** @typedef {import('./members.js').Severity} Severity */

/**
 * @typedef {object} AppStatus as `/nodes` has it, once for each instance of an app without `--single`; times are in milliseconds since 1970
 * @property {string} name
 * @property {boolean} single
 * @property {boolean} service false for a one-off command
 * @property {string} [with] the app that it is a worker or a job of
 * @property {'running' | 'starting' | 'moving' | 'unhealthy' | 'failing' | 'crash-looping' | 'down'} state
 * @property {string | null} node
 * @property {number | null} since
 * @property {string[]} standby
 * @property {string[]} [ready] the standbys that could take over now
 * @property {Record<string, string>} [obstacles] why the others couldn't, by the node's id
 * @property {string[]} [untried] the ready standbys on which no start has passed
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

/**
 * @typedef {object} JobStatus as `/nodes` has it
 * @property {string} name
 * @property {string} app
 * @property {{ node: string, started: number } | null} running
 * @property {{ node: string, started: number, ended: number | null, failed: boolean, result: string } | null} last
 * @property {number | null} last_success
 * @property {number} failures since then
 */

/**
 * An app with all that belongs to it.
 * @typedef {object} AppGroup
 * @property {string} key tells it from other apps of the same name
 * @property {[AppStatus, ...AppStatus[]]} instances
 * @property {AppStatus[]} workers
 * @property {JobStatus[]} jobs
 */

/** The last cell of a row. @typedef {{ severity: Severity, state: string, reasons: string[] }} Condition */

/** @param {number} time */
export const when = (time) => new Date(time).toLocaleString();

/** @param {number} ms */
const seconds = (ms) => `${(ms / 1000).toFixed(1)} s`;

/**
 * Puts the instances of each app together, with its workers and jobs. A worker whose app isn't listed stands alone,
 * and so does a command without a name.
 * @param {AppStatus[]} apps
 * @param {JobStatus[]} allJobs
 * @returns {AppGroup[]}
 */
export function groupApps(apps, allJobs) {
  const singles = new Set(apps.filter(({ single }) => single).map(({ name }) => name));
  /** @type {Map<string, AppGroup>} */
  const groups = new Map();
  for (const app of apps) {
    const isWorkerOrJob = app.service || allJobs.some(({ name }) => name === app.name);
    if (app.with !== undefined && singles.has(app.with) && isWorkerOrJob) continue;
    const key = JSON.stringify([app.name, app.single, app.service]);
    const workers = apps.filter((other) => app.single && other.service && other.with === app.name);
    const jobs = allJobs.filter((job) => app.single && job.app === app.name);
    const known = groups.get(key);
    if (known) known.instances.push(app);
    else groups.set(key, { key, instances: [app], workers, jobs });
  }
  return [...groups.values()];
}

/**
 * The state of an app in a sentence.
 * @param {AppGroup} group
 * @param {Names} names
 * @returns {{ severity: Severity, text: string }}
 */
export function describeApp({ instances, workers, jobs }, names) {
  const [{ name, state, node, since, moving_to: target }] = instances;
  const hasFailedJob = jobs.some(({ last }) => last?.failed);
  const severity = worst([...[...instances, ...workers].map(appSeverity), hasFailedJob ? 'busy' : 'good']);
  if (instances.length > 1) {
    const running = instances.filter((one) => one.state === 'running').length;
    return { severity, text: `${name} has ${instances.length} instances, ${running} running.` };
  }
  const where = node === null ? '' : ` on ${nodeName(names, node)}${since === null ? '' : ` since ${when(since)}`}`;
  return { severity, text: `${name} is ${state}${where}.${target ? ` Destination: ${nodeName(names, target)}.` : ''}` };
}

/**
 * A row for each machine of an app. A member that doesn't respond may be one of them, so it has a row too.
 * @param {AppGroup} group
 * @param {Member[]} members
 * @returns {({ id: string, name: string, role: string, release: string } & Condition)[]}
 */
export function describeMachines({ instances }, members) {
  const names = namesOf(members);
  const silent = instances[0].service ? members.filter(({ reachable }) => !reachable).map(({ id }) => id) : [];
  const running = instances.flatMap((app) => (app.node === null ? [] : [{ app, id: app.node }]));
  // The first instance has the machines that run none.
  const [first] = instances;
  const others = new Set([...machinesOf(first), ...silent].filter((id) => running.every((one) => one.id !== id)));
  const rows = [...running, ...[...others].map((id) => ({ app: first, id }))].map(({ app, id }) => {
    /** @type {Condition} */
    const unknown = { severity: 'bad', state: 'unknown', reasons: ["Its node doesn't respond"] };
    const condition = silent.includes(id) ? unknown : conditionOn(app, id);
    return { id, name: nodeName(names, id), role: roleOn(app, id), release: app.releases?.[id] ?? '', ...condition };
  });
  return rows.sort((one, other) => one.name.localeCompare(other.name, 'en', { numeric: true }));
}

/**
 * A worker's row. Its reasons are those of all machines.
 * @param {AppStatus} worker
 * @param {Names} names
 * @returns {Condition}
 */
export function describeWorker(worker, names) {
  const reasons = [...new Set(machinesOf(worker))].flatMap((id) => {
    const stopped = worker.stopped?.includes(id) ? ['its `quire run` is stopped'] : [];
    return [...stopped, ...notesOn(worker, id)].map((note) => `On ${nodeName(names, id)}, ${note}`);
  });
  // A worker has that state while its app starts or moves.
  const state = worker.state === 'moving' ? 'waiting for the app' : worker.state;
  return { severity: appSeverity(worker), state: worker.since === null ? state : `${state} since ${when(worker.since)}`, reasons };
}

/**
 * A job's row: its last run that has ended, or else its first.
 * @param {JobStatus} job
 * @param {Names} names
 * @returns {{ machine: string } & Condition}
 */
export function describeJob({ running, last, last_success: success, failures }, names) {
  const reasons = running ? [`Running on ${nodeName(names, running.node)} since ${when(running.started)}`] : [];
  if (!last) return { machine: '', severity: 'busy', state: 'none has ended yet', reasons };
  const took = last.ended === null ? '' : `, after ${seconds(last.ended - last.started)}`;
  const machine = nodeName(names, last.node);
  const time = when(last.ended ?? last.started);
  if (!last.failed) return { machine, severity: 'good', state: `succeeded at ${time}${took}`, reasons };
  const streak = failures > 1 ? `${failures} runs in a row have failed. ` : '';
  reasons.unshift(`${streak}${success === null ? 'None is known to have succeeded' : `The last success was at ${when(success)}`}`);
  return { machine, severity: 'bad', state: `failed at ${time}${took}: ${last.result}`, reasons };
}

/**
 * @param {AppStatus} app
 * @returns {Severity}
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
 * @param {Severity[]} severities
 * @returns {Severity}
 */
function worst(severities) {
  return severities.includes('bad') ? 'bad' : severities.includes('busy') ? 'busy' : 'good';
}

/**
 * The ids of the nodes that a status mentions, with repetitions.
 * @param {AppStatus} app
 */
function machinesOf({ node, standby, stopped = [], faults = [], exits }) {
  return [...(node === null ? [] : [node]), ...standby, ...stopped, ...[...faults, ...exits].map((one) => one.node)];
}

/**
 * @param {AppStatus} app
 * @param {string} id
 */
function roleOn({ single, node, standby, moving_to: target }, id) {
  if (id === node) return single ? 'active' : 'instance';
  if (id === target) return 'destination';
  return standby.includes(id) ? 'standby' : '';
}

/**
 * Whether a machine runs the app, or could, and why not.
 * @param {AppStatus} app
 * @param {string} id
 * @returns {Condition}
 */
function conditionOn(app, id) {
  const own = (/** @type {{ node: string }} */ { node }) => node === id;
  // The state and the other machines' problems don't count here.
  const local = { faults: app.faults?.filter(own), files: app.files?.filter(own), unreplicated: app.unreplicated.filter(own) };
  const severity = appSeverity({ ...app, ...local, state: id === app.node ? app.state : 'running', stopped: [], failed_starts: [] });
  const notes = notesOn(app, id);
  const condition = (/** @type {Severity} */ atLeast, /** @type {string} */ state, /** @type {string[]} */ reasons) => ({
    severity: worst([atLeast, severity]),
    state,
    reasons: reasons.map((reason) => reason.charAt(0).toUpperCase() + reason.slice(1)),
  });
  if (id === app.node) return condition('good', app.state, notes);
  if (app.ready?.includes(id)) {
    return condition('good', 'ready', app.untried?.includes(id) ? ['the app has never started here', ...notes] : notes);
  }
  if (app.standby.includes(id)) {
    const obstacle = app.obstacles?.[id];
    // A fault may say the same, with its remedy.
    const isNew = obstacle !== undefined && !notes.some((note) => note.startsWith(obstacle));
    return condition('busy', 'not ready', isNew ? [obstacle, ...notes] : notes);
  }
  return condition('busy', app.stopped?.includes(id) ? 'stopped' : 'not running', notes);
}

/**
 * What is wrong with an app on one machine, or worth knowing.
 * @param {AppStatus} app
 * @param {string} id
 */
function notesOn(app, id) {
  const own = (/** @type {{ node: string }} */ { node }) => node === id;
  const faults = (app.faults ?? []).filter(own).map(({ problem, remedy }) => (remedy ? `${problem}. ${remedy}` : problem));
  const exits = (appSeverity(app) === 'good' ? [] : app.exits.filter(own)).map(
    ({ time, uptime_ms: uptime, reason }) => `it exited at ${when(time)}, after ${seconds(uptime)}: ${reason}`,
  );
  const files = (app.files ?? []).filter(own).flatMap((report) => filesNotes(report, id === app.node));
  const paths = app.unreplicated.filter(own).flatMap(({ databases, files: changed, truncated }) => [
    ...(databases.length > 0 ? [`unreplicated databases: ${databases.join(', ')}`] : []),
    ...(changed.length > 0 ? [`unreplicated files: ${changed.join(', ')}`] : []),
    ...(truncated ? ['more unreplicated paths are not listed'] : []),
  ]);
  return [...faults, ...exits, ...files, ...paths];
}

/**
 * @param {FilesReport} report
 * @param {boolean} isActive
 */
function filesNotes(report, isActive) {
  const { problem, skipped, more_skipped: more, set_aside: aside, costly = [], excluded = [], unverified = [] } = report;
  return [
    ...(problem === null ? [] : [`its files aren't ${isActive ? 'replicated' : 'ready'}: ${problem}`]),
    ...skipped.map(({ path, reason, is_stored: isStored }) => `${isStored ? 'at risk:' : 'skipped'} ${path}: ${reason}`),
    ...(more > 0 ? [`at least ${more} more files are skipped`] : []),
    ...excluded.map((path) => `skipped ${path}: excluded by its name`),
    ...unverified.map(({ path, reason }) => `unverified ${path}: ${reason}`),
    ...costly.map(({ pattern, percent }) => `storing ${pattern} takes ${percent} % of the time; --ignore skips it`),
    ...aside.map((path) => `local differences were set aside in ${path}`),
  ];
}
