'use strict';

// Browser tests of a cluster with an app: `APP_NODE` is its address, and `APP_FILES` the app's directory `uploads`.

const assert = require('node:assert/strict');
const { Buffer } = require('node:buffer');
const { mkdirSync, readFileSync, rmSync, writeFileSync } = require('node:fs');
const { basename, join } = require('node:path');
const { setTimeout: delay } = require('node:timers/promises');
const { click, download, guarded, open, shows, sql, suits } = require('./browser.js');

const { APP_NODE: node, APP_FILES: uploads, SCREENSHOTS: pictures } = process.env;
const NAME = '<img src=x onerror=alert(1)> 100% é+&#.html';
const PAGE = '<script>document.title = "broken"</script>';

/** Waits until the cluster has these names in `uploads/2026 q1`. */
async function stored(names) {
  for (;;) {
    const { entries } = await (await fetch(`http://${node}/apps/files?app=shop&path=uploads/2026+q1`)).json();
    if (entries?.map(({ name }) => name).join() === names.join()) return;
    await delay(50);
  }
}

/** The page opens on the app, and a file that the app has deleted comes back. */
async function deletedFile({ browser }) {
  const folder = join(uploads, '2026 q1');
  mkdirSync(folder);
  writeFileSync(join(folder, NAME), PAGE);
  writeFileSync(join(folder, 'kept.txt'), 'kept');
  await stored([NAME, 'kept.txt']);
  // The field for the time has whole seconds.
  const before = Math.ceil(Date.now() / 1000) * 1000 + 1000;
  await delay(before + 1000 - Date.now());
  rmSync(join(folder, NAME));
  await stored(['kept.txt']);
  await fetch(`http://${node}/db/create?db=my.files`, { method: 'POST' });
  await sql(node, ['CREATE TABLE mine(name)'], 'my.files');

  const { context, page, faults } = await open(browser, node, { timezoneId: 'UTC' }, '.cluster .app');
  const picture = (name) => pictures && page.screenshot({ path: join(pictures, `${name}.png`) });
  assert.equal(await page.locator('.cluster h2').first().textContent(), 'Apps');
  assert.deepEqual(await page.locator('.side option').allTextContents(), ['my.files']);
  await picture('apps');
  await suits(page, 'the cluster with an app');
  await page.getByRole('link', { name: 'Files of shop' }).click();
  await page.getByRole('link', { name: 'uploads' }).click();
  await page.getByRole('link', { name: '2026 q1' }).click();
  await shows(page, '.files tbody', 'kept.txt');
  assert.equal(await page.locator('.files tbody tr').count(), 1);

  await page.getByLabel('As of').fill(new Date(before).toISOString().slice(0, 19).replace(/:00$/, ''));
  await shows(page, '.files tbody tr', `${NAME}deleted since`);
  await page.reload();
  const file = await download(page, () => click(page, `Download ${NAME}`));
  assert.equal(readFileSync(file, 'utf8'), PAGE);
  assert.match(basename(file), /100% é\+&#\.html$/);
  await picture('files');
  await suits(page, 'the files of an app');
  await page.getByLabel('Filter by name').fill('KEPT');
  await page.locator('.files tbody tr').filter({ hasText: NAME }).waitFor({ state: 'detached' });
  await shows(page, '.files tbody', 'kept.txt');

  // Neither a link to a file nor one to Quire's own tables shows them.
  const address = `/apps/files/download?app=shop&at=@${before / 1000}&path=uploads/2026+q1/${encodeURIComponent(NAME)}`;
  const linked = await download(page, () => page.evaluate((to) => window.location.assign(to), address));
  assert.deepEqual([readFileSync(linked, 'utf8'), basename(linked)], [PAGE, basename(file)]);
  for (const hash of ['#table/shop.files/nodes', '#history/data.dir']) {
    await page.goto(`http://${node}/console/${hash}`);
    await page.waitForURL(/#databases$/);
    await shows(page, '.databases tbody tr', 'shop.filesthe files of shop');
  }
  await picture('own-databases');
  assert.deepEqual(faults, []);
  await context.close();

  const headers = { Authorization: `Basic ${Buffer.from('reader:secret').toString('base64')}` };
  for (const route of ['files', 'files/download']) {
    const response = await fetch(`http://${guarded}/apps/${route}?app=shop`, { headers });
    assert.match(response.headers.get('x-quire-denied'), /needs backup$/);
  }
}

module.exports = [deletedFile];
