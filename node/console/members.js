// Describes the members, their replicas and the archive, from `/nodes`. The node judges the cluster's health; this page
// only shows its verdict.

import { count, size } from './value.js';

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
 * @property {string | null} [blocked]
 * @property {string | null} fenced
 * @property {string | null} unreadable
 * @property {Progress | null} transfer
 * @property {number} scrub_page
 * @property {number} scrubbed_at
 */

/**
 * @typedef {object} Archive how far the archive is, as a node knows it
 * @property {number} [holes] between how many states others are missing
 * @property {string | null} [key_fingerprint] of an encrypted archive's key
 * @property {number} size in bytes
 * @property {number | null} oldest its earliest point in time, in milliseconds since 1970
 */

/**
 * @typedef {object} Details a node's own report
 * @property {number | null} commit_index
 * @property {number | null} applied_index
 * @property {boolean} ready
 * @property {{ free_bytes: number, total_bytes: number } | null} [disk]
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
 * @property {string} label what commands call it: its name if that is unique, or else its id
 * @property {string} role
 * @property {number} [lag] in entries
 * @property {{ version: string } | null} profile
 * @property {string} api_addr
 * @property {string} addr
 * @property {boolean} voter
 * @property {boolean} reachable
 * @property {boolean} leader
 * @property {string} [error]
 * @property {Details} [details]
 * @property {string} [details_error]
 */

/** @typedef {'good' | 'busy' | 'bad'} Severity */
/** `checksum`: of a replica that is in sync. @typedef {{ severity: Severity, text: string, why?: string, checksum?: string }} Finding */

/** @typedef {'ok' | 'warning' | 'degraded' | 'down'} Level */

/**
 * @typedef {object} Verdict
 * @property {Level} level
 * @property {string} summary one line
 * @property {'available' | 'limited' | 'unavailable'} writes
 * @property {{ level: Level, kind: string, node: string | null, message: string, advice: string | null }[]} findings worst first
 */

/**
 * @typedef {object} ClusterStatus as `/nodes` has it
 * @property {Verdict} verdict
 * @property {Member[]} nodes
 * @property {import('./apps.js').AppStatus[]} apps
 * @property {import('./apps.js').JobStatus[]} [jobs]
 */

/** @typedef {Record<string, string | null | undefined>} Names by node id */

/**
 * The colour of a level. One that this page doesn't know is not good.
 * @param {Level} level
 * @returns {Severity}
 */
export function severityOf(level) {
  return level === 'ok' ? 'good' : level === 'warning' ? 'busy' : 'bad';
}

/** @param {Member[]} members */
export function namesOf(members) {
  return Object.fromEntries(members.map(({ id, name }) => [id, name]));
}

/**
 * A node's name, with its id if the name is unknown or shared.
 * @param {Names} names
 * @param {string | number} id
 */
export function nodeName(names, id) {
  const name = names[id];
  if (!name) return `node ${id}`;
  return Object.values(names).filter((other) => other === name).length > 1 ? `${name} (${id})` : name;
}

/** @param {Member} member */
export function versionOf({ profile }) {
  return profile ? `v${profile.version}` : 'version unknown';
}

/**
 * The state of each replica, by database and node id.
 * @param {Member[]} members
 * @returns {Map<string, Map<string, Finding>>}
 */
export function compareReplicas(members) {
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
  if (replica.blocked) return { severity: 'bad', text: 'blocked', why: replica.blocked };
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
 * What the archive holds; empty if there is none.
 * @param {Member[]} members
 */
export function describeArchive(members) {
  const reporting = members.filter(({ details }) => details?.archive);
  const archive = (reporting.find(({ leader }) => leader) ?? reporting[0])?.details?.archive;
  if (!archive) return '';
  const { size: bytes, oldest, holes = 0, key_fingerprint: fingerprint } = archive;
  const key = fingerprint ? ` Its key has the fingerprint ${fingerprint.slice(0, 16)}.` : '';
  if (oldest === null) return `No state is known to be archived yet.${key}`;
  return `${size(bytes)}, back to ${new Date(oldest).toLocaleString()}${holes > 0 ? `, with ${count(holes, 'gap')}` : ''}.${key}`;
}

/**
 * What the nodes do beside serving: transfers, repairs, scrubs.
 * @param {Member[]} members
 */
export function work(members) {
  const names = namesOf(members);
  return members.flatMap(({ id, details }) => {
    if (!details) return [];
    const node = nodeName(names, id);
    const arriving = details.arriving.map(({ name, transfer }) => `${node} is receiving ${name}: ${percent(transfer)}`);
    const awaited = details.awaited
      .filter((name) => !details.arriving.some((one) => one.name === name))
      .map((name) => `${node} is waiting for ${name} from another node`);
    const replicas = details.databases.flatMap(({ name, transfer, fenced, scrub_page: at, pages }) => {
      if (transfer) return [`${node} is receiving ${name}: ${percent(transfer)}`];
      if (fenced) return [`${node} is repairing ${name}: ${fenced}`];
      return at > 0 ? [`${node} is scrubbing ${name}: ${percent({ received: at, total: pages })}`] : [];
    });
    return [...arriving, ...awaited, ...replicas];
  });
}
