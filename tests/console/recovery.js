'use strict';

// Browser tests of History: finding a commit, undoing it, and restoring a snapshot.

const assert = require('node:assert/strict');
const { click, first, inDatabase, run, shows, sql, submit, suits } = require('./browser.js');

const series = (length) => `WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < ${length})`;

/** A deletion is found behind more commits than one request returns, and undone. */
function search({ browser }) {
  const setup = [
    'CREATE TABLE orders(id INTEGER PRIMARY KEY, total)',
    'CREATE TABLE events(id INTEGER PRIMARY KEY)',
    `${series(300)} INSERT INTO orders SELECT i, i FROM s`,
  ];
  return inDatabase(browser, 'search', setup, '#query', async (page, values) => {
    await values('DELETE FROM orders WHERE id > 100');
    await values('DELETE FROM orders WHERE id = 7');
    // After a pragma, each statement of a request is a commit.
    for (let batch = 0; batch < 11; batch += 1)
      await sql(first, ['PRAGMA recursive_triggers=ON', ...Array(100).fill('INSERT INTO events DEFAULT VALUES')], 'search');
    const visit = (query) => page.goto(`http://${first}/console/#history/search?${query}`);
    const finds = (matches) => shows(page, '.progress', new RegExp(`^${matches} match(es)? in .*Search complete`));
    await visit('');
    await shows(page, '.progress', '50 commits');
    assert.equal(await page.locator('.large-deletion').count(), 0);

    // The second page is held back, so that there is a search to stop.
    const secondPage = /\/db\/changes\?.*last=1000&to=\d/;
    await page.route(secondPage, () => {});
    await click(page, 'Large deletions');
    await shows(page, '.progress', 'Searching… 0 matches in 1,000 commits so far');
    await click(page, 'Stop');
    await shows(page, '.progress', /Stopped.*Older commits were not searched/);
    await page.unroute(secondPage);
    await click(page, 'Search older');
    await finds(1);
    await page.reload();
    await shows(page, '.large-deletion', 'orders 200 deleted');
    assert.equal(await page.getByLabel('Minimum rows').inputValue(), '100');
    await suits(page, 'a search of the history');
    const wide = page.viewportSize();
    await page.setViewportSize({ width: 375, height: 760 });
    const { width } = await page.locator('[list=history-tables]').boundingBox();
    assert.ok(width > 300, `a phone clips the table's name at ${width} pixels`);
    await page.setViewportSize(wide);

    await page.getByLabel('Minimum rows').fill('');
    await finds(2);
    assert.equal(await page.locator('.large-deletion').count(), 1);
    await visit('table=orders&kind=insert');
    await finds(1);
    await shows(page, '.commits', 'orders created, 300 inserted');
    await page.getByLabel('From', { exact: true }).fill('2099-01-01T00:00');
    await finds(0);
    await visit('table=orders&from=2001-01-01T00:00:00Z&to=2099-01-01T00:00:00Z&kind=delete');
    await finds(2);
    await visit('to=2001-01-01T00:00:00Z');
    await shows(page, '.progress .error', '2001-01-01');

    await visit('table=orders');
    await finds(3);
    await page.getByLabel('Row key').fill('250');
    await finds(2);
    await shows(page, '.detail .changed', /deleted\s*250\s*250/);
    await click(page, 'Undo…');
    await shows(page, 'dialog', '1 row will be reverted');
    await submit(page);
    assert.deepEqual(await values('SELECT id FROM orders WHERE id > 100'), [[250]]);
    await click(page, 'Large deletions');
    await shows(page, '.detail', 'orders 200 deleted');
    await click(page, 'Undo…');
    await submit(page);
    assert.deepEqual(await values('SELECT count(*) FROM orders'), [[299]]);
  });
}

/** An undo names the rows that it skips, mentions indexes, and offers a way past a foreign key. */
function skippedRows({ browser }) {
  const setup = [
    'CREATE TABLE users(id INTEGER PRIMARY KEY, name)',
    'CREATE TABLE notes(id INTEGER PRIMARY KEY, user REFERENCES users)',
    'CREATE UNIQUE INDEX names ON users(name)',
    "INSERT INTO users VALUES(41, 'a'), (42, 'b'), (43, 'c')",
    'INSERT INTO notes VALUES(1, 43)',
  ];
  return inDatabase(browser, 'skips', setup, '#query', async (page, values) => {
    await values('DELETE FROM notes');
    await values('DELETE FROM users WHERE id = 43');
    await values("UPDATE users SET name = name || '!'");
    await values("UPDATE users SET name = 'later' WHERE id = 42");
    await page.goto(`http://${first}/console/#history/skips`);
    const undo = async (commit) => {
      await page.locator('.commits button').filter({ hasText: commit }).click();
      await shows(page, '.detail', commit);
      await click(page, 'Undo…');
    };
    await undo('notes 1 deleted');
    await click(page, 'Undo and ignore foreign keys…');
    await shows(page, 'dialog', '1 row will be reverted');
    await page.keyboard.press('Escape');
    await undo('users 2 updated');
    await shows(page, 'dialog .skipped', '1 row of users will be skipped');
    await shows(page, 'dialog .skipped tbody tr', /^42\D{10}/);
    await suits(page, 'an undo with skipped rows');
    await submit(page);
    await shows(page, '#notices', '1 row reverted, 1 skipped');
    assert.deepEqual(await values('SELECT name FROM users ORDER BY id'), [['a'], ['later']]);

    await page.getByRole('link', { name: 'Query' }).click();
    await run(page, 'DROP INDEX names|');
    await click(page, 'Undo…');
    await shows(page, 'dialog', 'The index names is restored.');
    await submit(page);
    assert.deepEqual(await values("SELECT name FROM sqlite_schema WHERE type = 'index'"), [['names']]);
  });
}

/** A restore first shows the rows that it loses and overwrites. */
function restores({ browser }) {
  const setup = ['CREATE TABLE t(id INTEGER PRIMARY KEY, v)', "INSERT INTO t VALUES(1, 'old'), (2, 'gone')"];
  return inDatabase(browser, 'restores', setup, '#query', async (page, values) => {
    await values('DELETE FROM t WHERE id = 2');
    await values("UPDATE t SET v = 'new'");
    await values("INSERT INTO t VALUES(3, 'later')");
    await values('CREATE TABLE extra AS SELECT 1 AS a');
    await values('CREATE INDEX by_v ON t(v)');
    await page.goto(`http://${first}/console/#history/restores?kind=delete`);
    await click(page, 'Restore…');
    await shows(page, 'dialog', /2 rows will be lost, 1 overwritten and 1 restored.*dropped with all their rows: extra/);
    await shows(page, 'dialog tr', /lost\s*3\s*later/);
    await shows(page, 'dialog tr', /overwritten\s*1\s*new\s*old/);
    await shows(page, 'dialog', 'index by_v dropped');
    await suits(page, 'the preview of a restore');
    await submit(page);
    assert.deepEqual(await values('SELECT v FROM t ORDER BY id'), [['old'], ['gone']]);

    // An altered table is restored instead of undone, which here leaves an orphan.
    await page.getByRole('link', { name: 'Query' }).click();
    await values('ALTER TABLE t DROP COLUMN v');
    await values('INSERT INTO t VALUES(9)');
    await values('CREATE TABLE child(t REFERENCES t)');
    await values('INSERT INTO child VALUES(9)');
    await page.goto(`http://${first}/console/#history/restores?table=t&kind=schema`);
    await shows(page, '.detail', 't altered');
    await click(page, 'Undo…');
    await click(page, 'Restore table t…');
    await click(page, 'Restore anyway…');
    await shows(page, 'dialog', '1 row will be lost');
    await submit(page);
    assert.deepEqual(await values('SELECT v FROM t ORDER BY id'), [['old'], ['gone']]);
  });
}

module.exports = [search, skippedRows, restores];
