// When the node has died: finds a member that answers, and has the browser open that node's console, with all texts.
// node/src/api/console.rs says why it isn't simply asked from here.

import { notify, openDialog } from './dialog.js';
import { h } from './dom.js';
import { readDesk, readPast, writePast } from './store.js';

/** @typedef {import('./store.js').Sheet} Sheet */
/** @typedef {import('./store.js').Past} Past */

/**
 * What goes along.
 * @typedef {object} Luggage
 * @property {Sheet[]} sheets the shown one first
 * @property {Past[]} past
 * @property {string} database
 * @property {string} view the part of the address that says what is shown
 * @property {string} notice
 */

const KEY = '#from=';
/** Browsers cut longer addresses off, or refuse them. */
const MOST = 1_500_000;
/** More isn't unpacked, in characters: an address may come from anywhere. */
const MOST_UNPACKED = 50_000_000;
/** How long a member may take to answer, in milliseconds. */
const PATIENCE = 2000;

/**
 * The first member that answers, of those at these addresses.
 * @param {string[]} nodes
 * @returns {Promise<string | null>}
 */
export async function findOther(nodes) {
  const others = nodes.filter((address) => new URL(address).host !== location.host);
  const ask = async (/** @type {string} */ address) => {
    // The answer can't be read; that there is one says enough. No password goes along.
    await fetch(`${address}/console/icon.svg`, {
      mode: 'no-cors',
      credentials: 'omit',
      cache: 'no-store',
      signal: AbortSignal.timeout(PATIENCE),
    });
    return address;
  };
  return Promise.any(others.map(ask)).catch(() => null);
}

/**
 * Opens the console of another node.
 * @param {string} address
 * @param {Pick<Luggage, 'database' | 'view' | 'notice'>} luggage
 * @returns {Promise<boolean>} whether the texts could go along
 */
export async function moveTo(address, luggage) {
  const desk = readDesk();
  const sheets = [...desk.sheets].sort(
    (one, other) => Number(other.id === desk.current) - Number(one.id === desk.current),
  );
  for (const past of [readPast().slice(0, 100), []]) {
    const packed = await pack({ ...luggage, sheets, past });
    if (packed.length <= MOST) {
      location.assign(`${address}/console/${KEY}${packed}`);
      return true;
    }
  }
  return false;
}

/** @param {Luggage} luggage */
async function pack(luggage) {
  const stream = new Blob([JSON.stringify(luggage)]).stream().pipeThrough(new CompressionStream('deflate-raw'));
  const bytes = new Uint8Array(await new Response(stream).arrayBuffer());
  let text = '';
  for (let at = 0; at < bytes.length; at += 8192) text += String.fromCharCode(...bytes.subarray(at, at + 8192));
  return btoa(text).replaceAll('+', '-').replaceAll('/', '_').replaceAll('=', '');
}

/**
 * @param {string} packed
 * @returns {Promise<Luggage>}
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
    if (text.length > MOST_UNPACKED) throw new Error('too long');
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
      .filter((past) => typeof past?.sql === 'string')
      .map((past) => ({
        sql: past.sql,
        database: string(past.database),
        at: Number(past.at) || 0,
        outcome: string(past.outcome),
        isError: past.isError === true,
      })),
  };
}

/**
 * Takes what another console has handed over, out of the address.
 * @returns {Promise<Luggage | null>}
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
 * Has texts taken in: at once if they come from a member's page, else if the user says so, as any page can make such an address.
 * @param {Luggage} luggage
 * @param {string[]} nodes addresses of the members
 * @param {(luggage: Luggage) => void} take
 */
export function admit(luggage, nodes, take) {
  const from = document.referrer === '' ? '' : new URL(document.referrer).origin;
  const accept = () => {
    const known = new Set(readPast().map(({ sql, at }) => `${at} ${sql}`));
    writePast(
      [...readPast(), ...luggage.past.filter(({ sql, at }) => !known.has(`${at} ${sql}`))].sort(
        (one, other) => other.at - one.at,
      ),
    );
    take(luggage);
  };
  if (nodes.some((address) => new URL(address).origin === from)) {
    accept();
    return;
  }
  const text = h('pre', { class: 'sql-text' }, luggage.sheets[0]?.text.slice(0, 2000) ?? '');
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
