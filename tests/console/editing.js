'use strict';

// Browser tests of a table's rows: export, import, filters, types and foreign keys.

const assert = require('node:assert/strict');
const { readFileSync, writeFileSync } = require('node:fs');
const { join } = require('node:path');
const { HUMAN, cells, click, directory, exported, inDatabase, shows, submit, suits } = require('./browser.js');

const cell = (page, row, column) => page.locator('.grid .row').nth(row).locator('[role=gridcell]').nth(column);
const reload = (page) => page.locator('main').getByRole('button', { name: 'Reload' }).click();

async function type(page, row, column, text) {
  await cell(page, row, column).click(HUMAN);
  await page.keyboard.type(text);
  await page.keyboard.press('Enter');
}

/** Exported and copied text is never a formula, and the exact forms stay exact. */
function formulas({ browser }) {
  const setup = [
    'CREATE TABLE t("=name" TEXT, n INT)',
    "INSERT INTO t VALUES('=1+1', -1), ('@SUM(A1:A2)', 2), ('007', NULL), ('Иван', 4)",
  ];
  return inDatabase(browser, 'formulas', setup, '#table/formulas/t', async (page) => {
    assert.equal(
      readFileSync(await exported(page, 'CSV for spreadsheets'), 'utf8'),
      '\ufeff"\'=name","n"\r\n"\'=1+1",-1\r\n"\'@SUM(A1:A2)",2\r\n"\'007",\r\n"Иван",4\r\n',
    );
    assert.equal(readFileSync(await exported(page, 'Exact CSV'), 'utf8'), '=name,n\n=1+1,-1\n@SUM(A1:A2),2\n007,\nИван,4\n');
    await cell(page, 0, 0).click(HUMAN);
    await page.keyboard.press('Shift+ArrowRight');
    await page.keyboard.press('Control+c');
    assert.equal(await page.evaluate(() => navigator.clipboard.readText()), "'=1+1\t-1");
    await cell(page, 3, 0).click(HUMAN);
    await page.keyboard.press('Control+v');
    await shows(page, '.grid .is-edited', /^=1\+1$/);
  });
}

/** A delete shows what foreign keys do, by key, and then does exactly that. The nodes run without `--foreign-keys`. */
function cascades({ browser }) {
  const setup = [
    'CREATE TABLE users(id INTEGER PRIMARY KEY, boss REFERENCES users ON DELETE CASCADE)',
    'CREATE TABLE notes(n INT, user REFERENCES users ON DELETE CASCADE, PRIMARY KEY(user, n)) WITHOUT ROWID',
    'CREATE TABLE tags(u, n, FOREIGN KEY(u, n) REFERENCES notes ON DELETE CASCADE)',
    'CREATE TABLE visits(id INTEGER PRIMARY KEY, user REFERENCES Users(id) ON DELETE SET NULL)',
    'CREATE TABLE bills(code TEXT PRIMARY KEY, user REFERENCES users)',
    'INSERT INTO users VALUES(10, NULL), (20, 30), (30, 20)',
    'WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < 47) INSERT INTO notes SELECT i, 30 FROM s',
    'INSERT INTO tags VALUES(30, 2), (10, 30)',
    'INSERT INTO visits VALUES(5, 20), (6, 10)',
    "INSERT INTO bills VALUES('B-1', 10)",
  ];
  return inDatabase(browser, 'cascades', setup, '#table/cascades/users', async (page, values) => {
    const confirm = page.locator('dialog [type=submit]');
    await cell(page, 0, 0).click(HUMAN);
    await click(page, 'Delete rows');
    await shows(page, 'dialog .effect-blocking', /1 row of bills.*code = B-1/);
    assert.ok(await confirm.isDisabled());
    await page.keyboard.press('Escape');

    await cell(page, 2, 0).click(HUMAN);
    await click(page, 'Delete rows');
    await shows(page, 'dialog .effect-selected', /1 row of users will be deleted\s*id = 30$/);
    await shows(page, 'dialog .effect-deleted', /1 row of users will also be deleted\s*id = 20$/);
    await shows(page, 'dialog .effect-deleted', /47 rows of notes.*user = 30, n = 1;.*and 37 more/);
    await shows(page, 'dialog .effect-deleted', /1 row of tags.*rowid = 1$/);
    await shows(page, 'dialog .effect-updated', /1 row of visits: user will be set to NULL\s*id = 5$/);
    await suits(page, 'the preview of a delete');
    await values('INSERT INTO notes VALUES(48, 30)');
    await confirm.click();
    await shows(page, 'dialog .message', 'the affected rows differ from this preview');
    assert.deepEqual(await values('SELECT count(*) FROM notes'), [[48]]);
    await page.keyboard.press('Escape');

    await click(page, 'Delete rows');
    await shows(page, 'dialog', '48 rows of notes');
    await submit(page);
    assert.deepEqual(await values('SELECT id FROM users'), [[10]]);
    assert.deepEqual(await values('SELECT count(*) FROM notes'), [[0]]);
    assert.deepEqual(await values('SELECT * FROM tags'), [[10, 30]]);
    assert.deepEqual(await values('SELECT user FROM visits'), [[null], [10]]);
  });
}

/** An edited key cascades or is refused, and no edit or new row becomes an orphan. */
function keyEdits({ browser }) {
  const setup = [
    'CREATE TABLE teams(code TEXT PRIMARY KEY, parent REFERENCES teams DEFERRABLE INITIALLY DEFERRED)',
    'CREATE TABLE pages(team TEXT PRIMARY KEY REFERENCES teams ON UPDATE CASCADE)',
    'CREATE TABLE links(id INTEGER PRIMARY KEY, page REFERENCES pages ON UPDATE CASCADE)',
    'CREATE TABLE bills(id INTEGER PRIMARY KEY, team REFERENCES teams)',
    "INSERT INTO teams VALUES('a', NULL), ('b', NULL)",
    "INSERT INTO pages VALUES('a')",
    "INSERT INTO links VALUES(7, 'a')",
    "INSERT INTO bills VALUES(9, 'b')",
  ];
  return inDatabase(browser, 'keys', setup, '#table/keys/teams', async (page, values) => {
    const isRefused = async () => {
      await page.locator('dialog [type=submit]').click();
      await shows(page, 'dialog .message', 'a foreign key constraint failed');
      await page.keyboard.press('Escape');
    };
    await type(page, 0, 0, 'x');
    await click(page, 'Save…');
    await shows(page, 'dialog .changed th', 'code = a');
    await shows(page, 'dialog .effects', /1 row of pages: team will be set to the new key.*1 row of links.*id = 7/);
    await submit(page);
    assert.deepEqual(await values('SELECT page FROM links'), [['x']]);
    await type(page, 1, 0, 'y');
    await click(page, 'Save…');
    await shows(page, 'dialog .effect-blocking', /1 row of bills.*id = 9/);
    await isRefused();
    await click(page, 'Discard all');
    await click(page, 'Add row');
    await page.locator('dialog input').first().fill('c');
    await page.locator('dialog input').last().fill('missing');
    await isRefused();
    assert.deepEqual(await values('SELECT code FROM teams ORDER BY 1'), [['b'], ['x']]);
  });
}

/** Import makes a table of a CSV file, and never runs it. Text in an INTEGER column gets a warning. */
function csvTables({ browser }) {
  return inDatabase(browser, 'sheets', ['CREATE TABLE kept(a)'], '#table/sheets/kept', async (page, values) => {
    const file = join(directory, 'staff.txt');
    writeFileSync(file, 'name,age\n"; DROP TABLE kept;",31\nAda,36\n');
    await shows(page, 'h1', 'kept');
    await page.getByRole('link', { name: 'Databases' }).click();
    await click(page, 'Restore sheets');
    await page.locator('dialog input[type=file]').setInputFiles(file);
    await page.locator('dialog input').last().fill('sheets');
    await page.locator('dialog [type=submit]').click();
    await shows(page, 'dialog .message', 'is not a SQLite file or an SQL script');
    await page.keyboard.press('Escape');
    await page.locator('dialog').waitFor({ state: 'detached' });
    await click(page, 'Import');
    await page.locator('dialog input[type=file]').setInputFiles(file);
    await shows(page, 'dialog', 'Table staff will be created with 2 rows: name TEXT, age INTEGER.');
    await suits(page, 'a new table from CSV');
    await submit(page);
    await shows(page, 'h1', 'staff');
    assert.deepEqual(await values('SELECT sum(age), (SELECT count(*) FROM kept) FROM staff'), [[67, 0]]);

    const warning = 'age is INTEGER, but “abc” is not an integer.';
    await type(page, 0, 1, 'abc');
    await shows(page, '.unsaved', warning);
    await click(page, 'Save…');
    await shows(page, 'dialog', warning);
    await submit(page);
    await click(page, 'Add row');
    await page.locator('dialog input').last().fill('abc');
    await shows(page, 'dialog', warning);
    await page.keyboard.press('Escape');

    await click(page, 'New table from a CSV file');
    await page.locator('dialog input[type=file]').setInputFiles(file);
    await page.locator('dialog').getByLabel('Database').fill('fresh');
    await submit(page);
    await page.waitForURL(/#table\/fresh\/staff/);
    await shows(page, '.foot', '2 rows');
  });
}

/** Filters ignore case in any script, and survive a reload. */
function filters({ browser }) {
  const setup = ['CREATE TABLE t(name TEXT)', "INSERT INTO t VALUES('Иван'), ('иван'), ('ИВАНОВ'), ('Пётр'), ('a/b?[*]')"];
  return inDatabase(browser, 'filters', setup, '#table/filters/t', async (page) => {
    const filter = async (operator, value, rows) => {
      await page.getByLabel('Condition').selectOption({ label: operator });
      await page.getByLabel('Value to filter by').fill(value);
      await page.waitForURL((url) => url.hash.endsWith(encodeURIComponent(value)));
      await page.reload();
      await shows(page, '.foot', new RegExp(`^${rows} row`));
      assert.equal(await page.getByLabel('Value to filter by').inputValue(), value);
    };
    await filter('contains', 'иван', 3);
    await filter('contains', 'Иван', 3);
    await filter('is', 'иВАН', 2);
    await filter('is not', 'пётр', 4);
    await filter('is exactly', 'Иван', 1);
    await filter('contains', '/B?[*]', 1);
    // The URL names this database, but doesn't hold the page to it.
    await page.locator('.side select').selectOption('main');
    await page.locator('#sql').waitFor();
    assert.equal(await page.locator('.side select').inputValue(), 'main');
  });
}

/** After another client's migration, values are shown and exported under the current column names. */
function migrations({ browser }) {
  const setup = ['CREATE TABLE t(nickname, password, city)', "INSERT INTO t VALUES('ann', 'secret', 'Leeds')"];
  return inDatabase(browser, 'migrations', setup, '#table/migrations/t', async (page, values) => {
    await shows(page, '.grid .row', /ann/);
    await values('ALTER TABLE t DROP COLUMN nickname');
    assert.equal(readFileSync(await exported(page, 'Exact CSV'), 'utf8'), 'password,city\nsecret,Leeds\n');
    await reload(page);
    const header = page.locator('.grid [role=columnheader]');
    await header.filter({ hasText: 'nickname' }).waitFor({ state: 'detached' });
    assert.deepEqual(await cells(page), ['secret', 'Leeds']);
    assert.match((await header.allTextContents()).join(), /password.*city/);
  });
}

/** An edit or a delete is refused if another row has taken the rowid of the one on the page. */
function replacedRows({ browser }) {
  // No value may keep an unchanged row from being saved, not even text that isn't UTF-8.
  const insert = (name) => `INSERT INTO t VALUES(1, '${name}', 'Leeds', zeroblob(2000), 0.1 + 0.2, CAST(x'ff' AS TEXT))`;
  const setup = ['CREATE TABLE t(id INTEGER PRIMARY KEY, name COLLATE NOCASE, city, b, r, odd)', insert('ann')];
  return inDatabase(browser, 'replaced', setup, '#table/replaced/t', async (page, values) => {
    const replace = async (name) => {
      await values('DELETE FROM t');
      await values(insert(name));
    };
    const isRefused = async () => {
      await page.locator('dialog [type=submit]').click();
      await shows(page, 'dialog .message', 'another client changed or replaced');
      await page.keyboard.press('Escape');
      assert.deepEqual(await values('SELECT city FROM t'), [['Leeds']]);
    };
    const isDiscarded = async (notice) => {
      await shows(page, '.notice', notice);
      await click(page, 'Dismiss');
      assert.ok(await page.locator('.unsaved').isHidden());
    };
    await type(page, 0, 2, 'Paris');
    await replace('ANN');
    await click(page, 'Save…');
    await isRefused();
    await reload(page);
    await isDiscarded('the rows have changed: city to Paris (id = 1)');

    await click(page, 'Delete rows');
    await shows(page, 'dialog .effect-selected', 'id = 1');
    await replace('bob');
    await isRefused();
    await reload(page);
    await shows(page, '.grid .row', 'bob');

    await type(page, 0, 2, 'Rome');
    await values('ALTER TABLE t RENAME COLUMN city TO town');
    await reload(page);
    await isDiscarded('its definition has changed: city to Rome');
    await type(page, 0, 2, 'York');
    await reload(page);
    // After the warning, a row can be saved even if an app keeps updating it.
    await values('UPDATE t SET r = 1');
    await click(page, 'Save…');
    await page.locator('dialog [type=submit]').click();
    await shows(page, 'dialog .message', '(r is now 1)');
    await values('UPDATE t SET r = 2');
    await submit(page);
    assert.deepEqual(await values('SELECT name, town FROM t'), [['bob', 'York']]);
  });
}

/** A filter on a renamed column is an error, so that neither the page nor its export silently includes all rows. */
function renamedFilter({ browser }) {
  const setup = ['CREATE TABLE t(nick)', "INSERT INTO t VALUES('ann'), ('bob')"];
  return inDatabase(browser, 'renamed', setup, '#table/renamed/t/nick/isnot/ann', async (page, values) => {
    await shows(page, '.foot', '1 row');
    await values('ALTER TABLE t RENAME COLUMN nick TO name');
    await reload(page);
    await shows(page, 'main .error', 't has no column nick');
    await click(page, 'Export…');
    await click(page, 'Download');
    await shows(page, 'dialog .message', 't has no column nick');
    await page.keyboard.press('Escape');
    await page.getByLabel('Column to filter').selectOption('name');
    assert.deepEqual(await cells(page), ['bob']);
  });
}

module.exports = [formulas, cascades, keyEdits, csvTables, filters, migrations, replacedRows, renamedFilter];
