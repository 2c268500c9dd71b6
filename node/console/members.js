// Derives the cluster's status from the nodes' reports: the leader, lag, and whether all replicas
// are in sync. Each node checks its replica at every commit and stops serving one that differs, so they are unless a node reports
// otherwise. Where two nodes have a database as of the same entry, their checksums are compared as well.

import { count, size } from './value.js';

/** An archive that is less behind is up to date, in milliseconds. */
const MAX_ARCHIVE_LAG = 5000;

/** @typedef {{ received: number, total: number }} Progress in pages */

/**
 * @typedef {object} Replica a database on a node
 * @property {string} name
 * @property {number} id
 * @property {number} index the last entry that changed it
 * @property {string} checksum
 * @property {number} pages
 * @property {number} queued
 * @property {number} waiting
 * @property {string | null} lagging
 * @property {string | null} fenced
 * @property {string | null} unreadable
 * @property {Progress | null} transfer
 * @property {number} scrub_page
 * @property {number} scrubbed_at
 */

/**
 * @typedef {object} Archive how far the archive is, as a node knows it
 * @property {boolean} uploads this node does
 * @property {string | null} error
 * @property {number | null} [failed_on] the node that has found that
 * @property {number} [holes] between how many states others are missing
 * @property {number | null} [waits_since] when the oldest transaction was committed that is yet to come there
 * @property {number | null} [complete_until] the time before which it has every commit; null until that is verified
 * @property {number} delay_ms
 * @property {number} size in bytes
 * @property {number | null} oldest its earliest point in time, in milliseconds since 1970
 */

/**
 * @typedef {object} Details a node's own report
 * @property {number | null} commit_index
 * @property {number | null} applied_index
 * @property {boolean} ready
 * @property {string | null} disk_full
 * @property {string | null} [disk_stalled]
 * @property {string | null} [removed] the cluster continues without this node
 * @property {Archive | null} [archive]
 * @property {number} database_count
 * @property {Replica[]} databases
 * @property {{ name: string, transfer: Progress }[]} arriving
 * @property {string[]} awaited
 */

/**
 * @typedef {object} Member as `/nodes` has it
 * @property {string} id
 * @property {string | null} [name]
 * @property {string} api_addr
 * @property {string} addr
 * @property {boolean} voter
 * @property {boolean} reachable
 * @property {boolean} leader
 * @property {number} time
 * @property {string} [error]
 * @property {Details} [details]
 * @property {string} [details_error]
 */

/** @typedef {'good' | 'busy' | 'bad'} Severity */
/** `checksum`: of a replica that is in sync. @typedef {{ severity: Severity, text: string, why?: string, checksum?: string }} Finding */

/**
 * @typedef {object} ClusterStatus
 * @property {Member[]} members
 * @property {Member | null} leader
 * @property {number} commit the newest entry that any node knows to be committed
 * @property {Map<string, number>} behind entries that a node lacks, by its id
 * @property {Map<string, Map<string, Finding>>} databases findings by database, and node id
 * @property {Finding} replicas whether all are in sync
 * @property {Finding} nodes whether all are there, and who leads
 * @property {Finding | null} archive how far the archive is, if there is one
 * @property {import('./apps.js').AppStatus[]} apps
 * @property {string[]} work what the nodes do beside serving: transfers, repairs, scrubs
 */

/**
 * Draws conclusions.
 * @param {Member[]} members
 * @param {number} before what was committed when they were last polled: a node that has that much isn't behind
 * @param {import('./apps.js').AppStatus[]} apps
 * @returns {ClusterStatus}
 */
export function clusterStatus(members, before, apps = []) {
  const voters = members.filter(({ voter }) => voter);
  const hasQuorum = voters.filter(({ reachable }) => reachable).length * 2 > voters.length;
  // A leader without a majority can't commit, even before it steps down.
  const leader = members.find((member) => hasQuorum && member.leader && member.reachable) ?? null;
  const commit = Math.max(0, ...members.map((member) => member.details?.commit_index ?? 0));
  const behind = new Map(
    members
      .filter(({ details }) => details)
      .map((member) => [member.id, Math.max(0, before - (member.details?.applied_index ?? 0))]),
  );
  const databases = compareReplicas(members);
  return {
    members,
    leader,
    commit,
    behind,
    databases,
    replicas: checkReplicas(members, databases, behind),
    nodes: checkNodes(members, leader),
    archive: describeArchive(members),
    apps,
    work: work(members),
  };
}

/**
 * @param {Member[]} members
 * @returns {Map<string, Map<string, Finding>>}
 */
function compareReplicas(members) {
  const reporting = members.filter((member) => member.details);
  const all = [...new Set(reporting.flatMap((member) => (member.details?.databases ?? []).map(({ name }) => name)))];
  all.sort((one, other) => (one < other ? -1 : 1));
  return new Map(
    all.map((name) => {
      const replicas = reporting.map((member) => ({
        member,
        replica: member.details?.databases.find((one) => one.name === name),
      }));
      const newest = Math.max(...replicas.map(({ replica }) => replica?.index ?? 0));
      /** The checksum that most nodes have at an entry. @param {number} index */
      const usual = (index) => {
        const sums = replicas
          .filter(({ replica }) => replica?.index === index && !replica.fenced)
          .map(({ replica }) => replica?.checksum ?? '');
        return sums.sort(
          (one, other) => sums.filter((sum) => sum === other).length - sums.filter((sum) => sum === one).length,
        )[0];
      };
      return [
        name,
        new Map(replicas.map(({ member, replica }) => [member.id, checkReplica(member, replica, name, newest, usual)])),
      ];
    }),
  );
}

/**
 * @param {Member} member
 * @param {Replica | undefined} replica
 * @param {string} name
 * @param {number} newest
 * @param {(index: number) => string | undefined} usual
 * @returns {Finding}
 */
function checkReplica(member, replica, name, newest, usual) {
  const details = /** @type {Details} */ (member.details);
  if (!replica) {
    const arriving = details.arriving.find((one) => one.name === name);
    if (arriving) return { severity: 'busy', text: `receiving ${percent(arriving.transfer)}` };
    // Not all are listed where there are very many.
    if (details.database_count > details.databases.length) return { severity: 'good', text: 'not listed' };
    return { severity: 'busy', text: 'not received yet' };
  }
  if (replica.transfer) return { severity: 'busy', text: `receiving ${percent(replica.transfer)}` };
  if (replica.fenced) return { severity: 'bad', text: 'being repaired', why: replica.fenced };
  if (replica.unreadable) return { severity: 'bad', text: 'unreadable', why: replica.unreadable };
  if (replica.lagging) return { severity: 'bad', text: 'stalled', why: replica.lagging };
  const { checksum, index } = replica;
  if (checksum !== usual(index))
    return { severity: 'bad', text: 'checksum mismatch', why: `checksum ${checksum} at entry ${index}` };
  return { severity: 'good', text: index < newest ? 'applying' : 'in sync', checksum };
}

/** @param {Progress} progress */
function percent({ received, total }) {
  return total > 0 ? `${Math.floor((received / total) * 100)} %` : '…';
}

/**
 * @param {Member[]} members
 * @param {Map<string, Map<string, Finding>>} databases
 * @param {Map<string, number>} behind
 * @returns {Finding}
 */
function checkReplicas(members, databases, behind) {
  const all = [...databases].flatMap(([name, replicas]) => [...replicas].map(([id, finding]) => ({ name, id, finding })));
  const bad = all.find(({ finding }) => finding.severity === 'bad');
  if (bad)
    return {
      severity: 'bad',
      text: `The replica of ${bad.name} on node ${bad.id} is unavailable: ${bad.finding.text}.`,
      why: bad.finding.why,
    };
  const missing = members.filter((member) => !member.details);
  if (missing.length === members.length) return { severity: 'busy', text: 'No node reports the state of its replicas.' };
  const late = [...behind].find(([, entries]) => entries > 0);
  const busy = all.find(({ finding }) => finding.severity === 'busy');
  if (busy) return { severity: 'busy', text: `Node ${busy.id} is receiving a snapshot of ${busy.name}.` };
  if (late)
    return { severity: 'busy', text: `Node ${late[0]} is catching up: ${count(late[1], 'entry', 'entries')} behind.` };
  if (missing.length > 0)
    return { severity: 'busy', text: `Reachable replicas are in sync; no status from ${names(missing)}.` };
  return { severity: 'good', text: members.length === 1 ? 'The replica is healthy.' : 'All replicas are in sync.' };
}

/**
 * @param {Member[]} members
 * @param {Member | null} leader
 * @returns {Finding}
 */
function checkNodes(members, leader) {
  const removed = members.find(({ details }) => details?.removed);
  if (removed && !leader) {
    const others = members.length > 1 ? ', which continues without it' : '';
    return { severity: 'bad', text: `Node ${removed.id} was removed from the cluster${others}. Open the console of another node.` };
  }
  const gone = members.filter((member) => !member.reachable);
  if (!leader) {
    const unreachable = gone.length > 0 ? ` Unreachable: ${names(gone)}.` : '';
    return { severity: 'bad', text: `No leader: writes are unavailable until a majority of nodes is up.${unreachable}` };
  }
  const lead = `Node ${leader.id} is the leader`;
  if (gone.length > 0) return { severity: 'bad', text: `${lead}. Unreachable: ${names(gone)}.` };
  return {
    severity: 'good',
    text: members.length === 1 ? `${lead} and the only node.` : `${lead}. All ${members.length} nodes are up.`,
  };
}

/**
 * @param {Member[]} members
 * @returns {Finding | null}
 */
function describeArchive(members) {
  const reporting = members.filter(({ details }) => details?.archive);
  const archive = (reporting.find(({ leader }) => leader) ?? reporting[0])?.details?.archive;
  if (!archive) return null;
  const faults = archiveFaults(members);
  const { size: bytes, oldest, holes = 0 } = archive;
  // Without one that waits, it is how long the last one had waited.
  const delay = archive.waits_since === null ? 0 : archive.delay_ms;
  const behind = `${count(Math.round(delay / 1000), 'second')} behind`;
  const isVerified = archive.complete_until !== null;
  const current = isVerified ? 'Up to date' : 'Not verified yet';
  const state = delay >= MAX_ARCHIVE_LAG ? behind : faults.length > 0 ? 'Not up to date' : current;
  // A new one has not been inspected yet.
  const since = oldest === null ? '' : `, back to ${new Date(oldest).toLocaleString()}, ${size(bytes)}`;
  const gaps = holes > 0 ? `, with ${count(holes, 'gap')}` : '';
  const text = `${state}${since}${gaps}`;
  if (faults.length > 0) return { severity: 'bad', text, why: faults.join(' ') };
  return { severity: delay < MAX_ARCHIVE_LAG && isVerified ? 'good' : 'busy', text };
}

/**
 * What is wrong with the archive. The other nodes repeat the leader's report.
 * @param {Member[]} members
 */
function archiveFaults(members) {
  const found = members.flatMap(({ id, details }) => {
    const { error, failed_on: on } = details?.archive ?? {};
    return error ? [`Node ${on ?? id} can’t use the archive: ${error}`] : [];
  });
  return [...new Set(found)];
}

/** @param {Member[]} members */
function names(members) {
  return `${members.length === 1 ? 'node' : 'nodes'} ${members.map(({ id }) => id).join(', ')}`;
}

/** @param {Member[]} members */
function work(members) {
  const each = members.flatMap(({ id, details }) => {
    if (!details) return [];
    const arriving = details.arriving.map(({ name, transfer }) => `Node ${id} is receiving ${name}: ${percent(transfer)}`);
    const awaited = details.awaited
      .filter((name) => !details.arriving.some((one) => one.name === name))
      .map((name) => `Node ${id} is waiting for ${name} from another node`);
    const full = [details.disk_full, details.disk_stalled].flatMap((why) => (why ? [`Node ${id}: ${why}`] : []));
    const replicas = details.databases.flatMap(({ name, transfer, fenced, scrub_page: at, pages }) => {
      if (transfer) return [`Node ${id} is receiving ${name}: ${percent(transfer)}`];
      if (fenced) return [`Node ${id} is repairing ${name}: ${fenced}`];
      return at > 0 ? [`Node ${id} is scrubbing ${name}: ${percent({ received: at, total: pages })}`] : [];
    });
    return [...full, ...arriving, ...awaited, ...replicas];
  });
  return [...archiveFaults(members), ...each];
}
