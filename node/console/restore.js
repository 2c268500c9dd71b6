// Restores a database or one table to a point in time, after showing which rows that loses or overwrites.

import { Failure, reason } from './api.js';
import { differenceList, inverted } from './differences.js';
import { notify, openDialog, setReady } from './dialog.js';
import { button, fill, h } from './dom.js';
import { count, listItem } from './value.js';

/** @typedef {import('./differences.js').Difference} Difference */

/** Rows of each table that the preview shows. */
const PREVIEW_ROWS = 20;
/** @type {import('./differences.js').Words} */
const WORDS = { deleted: 'lost', changed: 'overwritten', added: 'restored' };

/**
 * @param {import('./main.js').App} app
 * @param {{ database: string, index: string, when: string, table?: string, isForced?: boolean }} target `when` describes the log entry `index`
 */
export async function restore(app, target) {
  const { database, index, when, table, isForced } = target;
  const name = table ?? database;
  const scope = { db: database, ...(table === undefined ? {} : { tables: listItem(table) }) };
  const params = new URLSearchParams({ ...scope, at: index, ...(isForced ? { force: '' } : {}) });
  const preview = h('div', { class: 'differences' }, h('p', { class: 'faint', role: 'status' }, 'Comparing with the current data…'));
  const intro = `The schema and rows of ${name} will be restored to ${when}. Later changes are reverted, but remain in History.`;
  const dialog = openDialog(`Restore ${name}?`, [h('p', {}, intro), preview], {
    text: 'Restore',
    isDangerous: true,
    run: async (report) => {
      report('Restoring…');
      const path = table === undefined ? '/db/revert' : '/db/revert/tables';
      await app.api.request(`${path}?${params}`, { method: 'POST' });
      notify(`Restored ${name} to ${when}.`);
      await app.setSnapshot(null);
    },
  });
  dialog.classList.add('broad');
  setReady(dialog, false);
  const closed = new AbortController();
  dialog.addEventListener('close', () => closed.abort());
  try {
    /** @type {{ notes: string[] }} */
    const { notes } =
      table === undefined
        ? { notes: [] }
        : await app.api.json(`/db/revert/tables/preview?${params}`, { method: 'POST', signal: closed.signal });
    const query = new URLSearchParams({ ...scope, from: index, limit: String(PREVIEW_ROWS) });
    /** @type {{ differences: Difference[] }} */
    const { differences } = await app.api.json(`/db/diff?${query}&paired`, { signal: closed.signal });
    const changes = differences.filter((one) => app.isOwn(one)).map((one) => inverted(one, []));
    const total = (/** @type {'deleted' | 'updated' | 'inserted'} */ kind) =>
      changes.reduce((sum, one) => sum + (one[kind] ?? 0), 0);
    const [lost, overwritten, restored] = [total('deleted'), total('updated'), total('inserted')];
    const dropped = changes.filter(({ sql }) => sql?.is === null).map((one) => one.table);
    fill(
      preview,
      h(
        'p',
        { class: lost + overwritten + dropped.length > 0 ? 'error' : null },
        `${count(lost, 'row')} will be lost, ${overwritten.toLocaleString('en')} overwritten and ${restored.toLocaleString('en')} restored.`,
        dropped.length > 0 && ` These tables will be dropped with all their rows: ${dropped.join(', ')}.`,
      ),
      ...notes.map((note) => h('p', {}, note)),
      ...differenceList(changes, null, WORDS),
    );
  } catch (why) {
    if (why instanceof Failure && why.status === 409) {
      const force = () => {
        dialog.close();
        restore(app, { ...target, isForced: true });
      };
      fill(preview, h('p', { class: 'error' }, reason(why)), why.canForce && h('p', {}, button('undo', 'Restore anyway…', force)));
      return;
    }
    // The current state may be the thing that is broken, so restoring stays possible.
    fill(preview, h('p', { class: 'error' }, `The preview failed, so the rows that would be lost are unknown: ${reason(why)}`));
  }
  setReady(dialog, true);
}
