'use strict';

// Browser tests of an app's card. At `APP_NODE`, the app `shop` runs with the worker `mail`, and its job `invoices` has failed.

const assert = require('node:assert/strict');
const { join } = require('node:path');
const { click, open, shows, suits } = require('./browser.js');

const { APP_NODE: node, SCREENSHOTS: pictures } = process.env;
const MARKUP = '<img src=x onerror=alert(1)>';

/** The cells of a table of the first card, without times. */
async function rows(page, table) {
  const found = page.locator('.app').first().locator(`.${table} tbody tr`);
  const cells = await found.evaluateAll((all) => all.map((row) => [...row.cells].map((cell) => cell.innerText.trim())));
  return cells.map((row) => row.map((text) => text.replaceAll(/[\d/]+, [\d:]+\s[AP]M/g, 'TIME').replace(/[\d.]+ s\b/, 'N s')));
}

/** The page suits everybody, and no cell of a card is cut off on a phone. */
async function fits(page, name) {
  await suits(page, name);
  const wide = page.viewportSize();
  for (const [suffix, size] of [['-phone', { width: 375, height: 1500 }], ['', wide]]) {
    await page.setViewportSize(size);
    const overflows = (parts) => parts.filter((part) => part.scrollWidth > part.clientWidth + 1).map((part) => part.textContent);
    assert.deepEqual(await page.locator('.app, .app tbody :is(th, td), .app pre').evaluateAll(overflows), []);
    if (pictures) await page.screenshot({ path: join(pictures, `${name}${suffix}.png`) });
  }
}

/** Changes the node's responses to a request. */
function amend(page, url, change) {
  return page.route(url, async (route) => {
    const json = await (await route.fetch()).json();
    change(json);
    await route.fulfill({ json });
  });
}

async function close({ context, page, faults }) {
  assert.deepEqual(faults, []);
  await page.unrouteAll({ behavior: 'ignoreErrors' });
  await context.close();
}

/** The card has the workers and the jobs, and leads from a failed job to its output. */
async function failedJob({ browser }) {
  const tab = await open(browser, node, { locale: 'en-US' }, '.cluster .app .jobs');
  const { page } = tab;
  await shows(page, '.workers', 'running since');
  await shows(page, '.jobs', 'failed at');
  assert.equal(await page.locator('.app').count(), 1);
  const name = await page.locator('.card h2').textContent();
  assert.deepEqual(await rows(page, 'machines'), [[name, 'active', '', 'running']]);
  assert.deepEqual(await rows(page, 'workers'), [['mail', name, 'running since TIME']]);
  const failure = 'failed at TIME, after N s: exit status: 7\nNone is known to have succeeded';
  assert.deepEqual(await rows(page, 'jobs'), [['invoices', name, failure]]);

  await click(page, 'invoices');
  await shows(page, '.app-output figcaption', /^shop\.invoices on \S+, ended at .*: exit status: 7/);
  assert.deepEqual(await page.locator('.app-output pre').allTextContents(), [`${MARKUP}\\u{1b}[2J`]);
  await page.getByLabel('Output of').selectOption('shop');
  await shows(page, '.app-output pre', 'listening');
  await fits(page, 'job');

  // Without the permission, there is no way to the output.
  await amend(page, '**/console/session', (session) => Object.assign(session, { permissions: ['ui', 'status'] }));
  await page.reload();
  await shows(page, '.jobs', 'invoices');
  assert.equal(await page.locator('.app :is(button, details)').count(), 0);
  await close(tab);
}

/** The output follows new lines, unless the user has scrolled back. It is requested only while it is open. */
async function following({ browser }) {
  const tab = await open(browser, node, {}, '.cluster .app');
  const { page } = tab;
  let requests = 0;
  await amend(page, '**/apps/logs?*', (logs) => {
    requests += 1;
    const lines = Array.from({ length: 100 }, (_, at) => `line ${at} of response ${requests}`);
    logs.runs = [{ ...logs.runs.at(-1), lines }];
    logs.missing = [{ node: '2', label: 'web-2', error: `timeout ${requests}` }];
  });
  await page.waitForResponse('**/nodes?*');
  await page.waitForResponse('**/nodes?*');
  assert.equal(requests, 0);
  await page.getByText('Output', { exact: true }).click();
  const text = page.locator('.app-output pre');
  await shows(page, '.app-output pre', /line 99 of response [2-9]/);
  assert.ok(await text.evaluate((pre) => pre.scrollTop > 0 && pre.scrollTop + pre.clientHeight >= pre.scrollHeight - 2));
  const before = await text.evaluate((pre) => {
    pre.scrollTop = 40;
    return pre.textContent;
  });
  // Neither new lines nor a change of the card disturb the reader.
  await amend(page, '**/nodes?*', ({ apps }) => Object.assign(apps[0], { releases: { 1: 'v2' } }));
  await shows(page, '.machines', 'v2');
  await page.waitForResponse('**/apps/logs?*');
  await page.waitForResponse('**/apps/logs?*');
  await shows(page, '.app-output li', 'The output on node web-2 is unknown: timeout');
  assert.deepEqual(await text.evaluate((pre) => [pre.scrollTop, pre.textContent]), [40, before]);

  await page.route('**/apps/logs?*', (route) => route.fulfill({ status: 503, json: { error: 'it is stopping' } }));
  await shows(page, '.app-output .error', 'Not up to date');
  await close(tab);
}

/** Each machine has a row, which says why it isn't ready. Only the app itself can be moved. */
async function machines({ browser }) {
  const tab = await open(browser, node, { locale: 'en-US' }, '.cluster .app');
  const { page } = tab;
  const long = `sha256-${'0123456789abcdef'.repeat(4)}`;
  await amend(page, '**/nodes?*', (status) => {
    status.nodes = ['1', '2', '3', '4', '5'].map((id) => ({ ...status.nodes[0], id, name: `web-${id}`, reachable: id !== '5' }));
    const [shop, mail] = ['shop', 'shop.mail'].map((name) => status.apps.find((app) => app.name === name));
    Object.assign(mail, { standby: ['2'], ready: ['2'], stopped: ['4'] });
    Object.assign(shop, {
      standby: ['2', '3'],
      ready: ['2'],
      untried: ['2'],
      stopped: ['4'],
      obstacles: { 3: 'its last start has failed' },
      failed_starts: ['3'],
      releases: { 1: 'v41', 2: 'v41', 3: long },
      exits: [{ node: '3', time: Date.now(), uptime_ms: 1500, reason: `exit status: 3 ${MARKUP}` }],
    });
  });
  await shows(page, '.machines', 'web-5');
  assert.deepEqual(await rows(page, 'machines'), [
    ['web-1', 'active', 'v41', 'running'],
    ['web-2', 'standby', 'v41', 'ready\nThe app has never started here'],
    ['web-3', 'standby', long, `not ready\nIts last start has failed\nIt exited at TIME, after N s: exit status: 3 ${MARKUP}`],
    ['web-4', '', '', 'stopped'],
    ['web-5', '', '', "unknown\nIts node doesn't respond"],
  ]);
  assert.deepEqual(await rows(page, 'workers'), [['mail', 'web-1', 'running since TIME\nOn web-4, its quire run is stopped']]);
  await fits(page, 'machines');
  // The click would fail if the worker had such a button too.
  await click(page, 'Move');
  assert.deepEqual(await page.locator('dialog option').allTextContents(), ['web-2', 'web-3']);
  await close(tab);
}

module.exports = [failedJob, following, machines];
