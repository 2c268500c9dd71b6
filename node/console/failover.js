// When the node has died: finds a member that responds, and opens its console with all queries.
// node/crates/server/src/api/console.rs explains why this page can't send its requests there.

import { notify, openDialog } from './dialog.js';
import { h } from './dom.js';
import { readWorkspace, readRecent, writeRecent } from './store.js';

/** @typedef {import('./store.js').Sheet} Sheet */
/** @typedef {import('./store.js').RecentStatement} RecentStatement */

/**
 * What is passed to the other console. Its keys must stay compatible with other versions.
 * @typedef {object} Handoff
 * @property {Sheet[]} sheets the shown one first
 * @property {RecentStatement[]} past
 * @property {string} database
 * @property {string} view the URL fragment
 * @property {string} notice
 */

const KEY = '#from=';
/** Browsers cut longer addresses off, or refuse them. */
const MAX_URL_LENGTH = 1_500_000;
/** More isn't unpacked, in characters: an address may come from anywhere. */
const MAX_UNPACKED = 50_000_000;
/** How long a member may take to respond, in milliseconds. */
const PROBE_TIMEOUT = 2000;

/**
 * The first member that responds, of those at these addresses.
 * @param {string[]} nodes
 * @returns {Promise<string | null>}
 */
export async function findOther(nodes) {
  const others = nodes.filter((address) => new URL(address).host !== location.host);
  const probe = async (/** @type {string} */ address) => {
    // The response is opaque, but proves that the node is up. No credentials are sent.
    await fetch(`${address}/console/icon.svg`, {
      mode: 'no-cors',
      credentials: 'omit',
      cache: 'no-store',
      signal: AbortSignal.timeout(PROBE_TIMEOUT),
    });
    return address;
  };
  return Promise.any(others.map(probe)).catch(() => null);
}

/**
 * Opens the console of another node.
 * @param {string} address
 * @param {Pick<Handoff, 'database' | 'view' | 'notice'>} handoff
 * @returns {Promise<boolean>} whether the texts could go along
 */
export async function moveTo(address, handoff) {
  const workspace = readWorkspace();
  const sheets = [...workspace.sheets].sort(
    (one, other) => Number(other.id === workspace.current) - Number(one.id === workspace.current),
  );
  for (const recent of [readRecent().slice(0, 100), []]) {
    const packed = await pack({ ...handoff, sheets, past: recent });
    if (packed.length <= MAX_URL_LENGTH) {
      location.assign(`${address}/console/${KEY}${packed}`);
      return true;
    }
  }
  return false;
}

/** @param {Handoff} handoff */
async function pack(handoff) {
  const stream = new Blob([JSON.stringify(handoff)]).stream().pipeThrough(new CompressionStream('deflate-raw'));
  const bytes = new Uint8Array(await new Response(stream).arrayBuffer());
  let text = '';
  for (let at = 0; at < bytes.length; at += 8192) text += String.fromCharCode(...bytes.subarray(at, at + 8192));
  return btoa(text).replaceAll('+', '-').replaceAll('/', '_').replaceAll('=', '');
}

/**
 * @param {string} packed
 * @returns {Promise<Handoff>}
 */
async function unpack(packed) {
  const bytes = Uint8Array.from(atob(packed.replaceAll('-', '+').replaceAll('_', '/')), (char) => char.charCodeAt(0));
  const reader = new Blob([bytes])
    .stream()
    .pipeThrough(new DecompressionStream('deflate-raw'))
    .pipeThrough(new TextDecoderStream())
    .getReader();
  let text = '';
  for (;;) {
    const { done, value } = await reader.read();
    if (done) break;
    text += value;
    if (text.length > MAX_UNPACKED) throw new Error('too long');
  }
  const found = JSON.parse(text);
  const string = (/** @type {unknown} */ value) => (typeof value === 'string' ? value : '');
  const list = (/** @type {unknown} */ value) => (Array.isArray(value) ? value : []);
  return {
    database: string(found.database),
    view: string(found.view),
    notice: string(found.notice),
    sheets: list(found.sheets).map((sheet) => ({
      id: 0,
      name: string(sheet?.name).slice(0, 60),
      text: string(sheet?.text),
    })),
    past: list(found.past)
      .filter((entry) => typeof entry?.sql === 'string')
      .map((entry) => ({
        sql: entry.sql,
        database: string(entry.database),
        at: Number(entry.at) || 0,
        outcome: string(entry.outcome),
        isError: entry.isError === true,
      })),
  };
}

/**
 * Takes what another console has handed over, out of the address.
 * @returns {Promise<Handoff | null>}
 */
export async function arrived() {
  if (!location.hash.startsWith(KEY)) return null;
  const packed = location.hash.slice(KEY.length);
  history.replaceState(null, '', location.pathname);
  try {
    return await unpack(packed);
  } catch {
    notify(
      'The queries from the previous node’s console could not be read. They are still stored in this browser, under that node’s address.',
      'error',
    );
    return null;
  }
}

/**
 * Accepts queries from a member's page at once, and others on confirmation, as any page can build such a URL.
 * @param {Handoff} handoff
 * @param {string[]} nodes addresses of the members
 * @param {(handoff: Handoff) => void} take
 */
export function admit(handoff, nodes, take) {
  const from = document.referrer === '' ? '' : new URL(document.referrer).origin;
  const accept = () => {
    const known = new Set(readRecent().map(({ sql, at }) => `${at} ${sql}`));
    writeRecent(
      [...readRecent(), ...handoff.past.filter(({ sql, at }) => !known.has(`${at} ${sql}`))].sort(
        (one, other) => other.at - one.at,
      ),
    );
    take(handoff);
  };
  if (nodes.some((address) => new URL(address).origin === from)) {
    accept();
    return;
  }
  const text = h('pre', { class: 'sql-text' }, handoff.sheets[0]?.text.slice(0, 2000) ?? '');
  openDialog(
    'Import queries from another page?',
    [
      h(
        'p',
        {},
        `They come from ${from || 'an unknown page'}, which is not a node of this cluster. `,
        'They will open in the editor; nothing is run.',
      ),
      text,
    ],
    { text: 'Import', run: accept },
  );
}
