'use strict';

// What the browser tests share.

const assert = require('node:assert/strict');
const { mkdtempSync } = require('node:fs');
const { tmpdir } = require('node:os');
const { join } = require('node:path');
const axe = require('axe-core');

const [first, , , guarded] = process.argv.slice(2);
/** What a case waits for happens within so many milliseconds. `console.rs` sets them by the load of the machine. */
const TIMEOUT = Number(process.env.TIMEOUT_MS ?? 120_000);
/** A person holds a button down so long, in milliseconds: the page may draw meanwhile. */
const HUMAN = { delay: 50 };
const directory = mkdtempSync(join(tmpdir(), 'quire-console-'));

/** Runs SQL without the console. */
async function sql(address, statements, database = 'main') {
  const headers = { 'Content-Type': 'application/json' };
  const body = JSON.stringify(statements);
  const response = await fetch(`http://${address}/db/request?db=${database}&exact`, { method: 'POST', headers, body });
  const { results } = JSON.parse(await response.text());
  for (const { error } of results) assert.equal(error, undefined, body);
  return results;
}

/** A page with the console, of a browser that complains of nothing. */
async function open(browser, address, options = {}, firstView = '#sql') {
  const context = await browser.newContext({ viewport: { width: 1600, height: 900 }, ...options });
  context.setDefaultTimeout(TIMEOUT);
  const page = await context.newPage();
  const faults = [];
  page.on('pageerror', (error) => faults.push(error.stack));
  // Requests that fail are reported here, too; the test cases check how they are handled.
  page.on('console', (message) => {
    if (message.type() === 'error' && !/Failed to load resource|ERR_/.test(message.text())) faults.push(message.text());
  });
  await page.goto(`http://${address}/console/`);
  await page.locator(firstView).waitFor();
  return { browser, context, page, faults };
}

/** People who can't see the page, or use no mouse, get all of it; and it fits on a phone. */
async function suits(page, what) {
  await page.evaluate(axe.source);
  const { violations } = await page.evaluate(() => window.axe.run());
  const found = violations.map(
    ({ id, nodes }) =>
      `${id}: ${nodes
        .map(({ html }) => html)
        .join(' ')
        .slice(0, 300)}`,
  );
  assert.deepEqual(found, [], what);
  const wide = page.viewportSize();
  await page.setViewportSize({ width: 375, height: 760 });
  const sizes = await page.evaluate(() => {
    const view = document.querySelector('main');
    return [document.scrollingElement.scrollWidth, view.scrollWidth];
  });
  assert.ok(Math.max(...sizes) <= 375, `${what} is ${sizes} wide on a phone`);
  await page.setViewportSize(wide);
}

/** Waits until an element has a text. */
async function shows(page, selector, text) {
  await page.locator(selector).filter({ hasText: text }).first().waitFor();
}

/** Writes a text and runs it: all of it, or the statement with the mark `|`. */
async function run(page, text) {
  const cursor = text.indexOf('|');
  await page.locator('#sql').fill(text.replace('|', ''));
  if (cursor >= 0) await page.locator('#sql').evaluate((field, at) => field.setSelectionRange(at, at), cursor);
  await page.keyboard.press(cursor >= 0 ? 'Control+Enter' : 'Control+Shift+Enter');
}

/** The cells of the first row, once it is drawn. */
async function cells(page) {
  const row = page.locator('.grid .row').first();
  await row.waitFor();
  return row.locator('[role=gridcell]').allTextContents();
}

async function download(page, start) {
  const [file] = await Promise.all([page.waitForEvent('download'), start()]);
  const path = join(directory, file.suggestedFilename());
  await file.saveAs(path);
  return path;
}

/** Exports the rows on the page in a format, and returns the file's path. */
async function exported(page, format) {
  await page.getByRole('button', { name: 'Export…' }).click();
  await page.getByRole('radio', { name: new RegExp(`^${format}`) }).check();
  const path = await download(page, () => page.getByRole('button', { name: 'Download' }).click());
  await page.locator('dialog').waitFor({ state: 'detached' });
  return path;
}

/** Runs a case in a new database and a page of its own, which starts at a URL fragment. */
async function inDatabase(browser, database, setup, hash, check) {
  await fetch(`http://${first}/db/create?db=${database}`, { method: 'POST' });
  await sql(first, setup, database);
  const { context, page, faults } = await open(browser, first, { permissions: ['clipboard-read', 'clipboard-write'] });
  await page.goto(`http://${first}/console/${hash}`);
  const values = async (statement) => (await sql(first, [statement], database))[0].values ?? [];
  try {
    await check(page, values);
  } catch (error) {
    console.error(`${page.url()} shows: ${(await page.locator('body').innerText()).replaceAll(/\s+/g, ' ')}`);
    throw error;
  }
  assert.deepEqual(faults, []);
  await context.close();
}

/** Clicks the button with exactly this name. */
function click(page, name) {
  return page.getByRole('button', { name, exact: true }).click();
}

/** Presses the main button of the dialog, and waits until it has closed. */
async function submit(page) {
  await page.locator('dialog [type=submit]').click();
  await page.locator('dialog').waitFor({ state: 'detached' });
}

module.exports = { HUMAN, cells, click, directory, download, exported, first, guarded, inDatabase, open, run, shows, sql, submit, suits };
