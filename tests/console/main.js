'use strict';

// Uses the console as a person does, in a real browser. `main.js NODE1 NODE2 NODE3 GUARDED`: addresses of a cluster, and
// of a node with users. Prints `checked CASE` for each case, and `kill` when the first node is to be killed (then
// `kill all but ADDRESS`). With
// `SCREENSHOTS=DIR` it saves pictures of all views there, with `CASES=a,b` it runs only these.

const assert = require('node:assert/strict');
const { execFile } = require('node:child_process');
const { readFileSync, rmSync, writeFileSync } = require('node:fs');
const { join } = require('node:path');
const { promisify } = require('node:util');
const { chromium } = require('playwright-core');
const { HUMAN, cells, directory, download, exported, first, guarded, open, run, shows, sql, suits } = require('./browser.js');
const apps = require('./apps.js');
const editing = require('./editing.js');
const files = require('./files.js');
const recovery = require('./recovery.js');
const units = require('./units.js');

const MARKUP = '<img src=x onerror="document.title=\'broken\'">';

/** Opening the page creates no database, and lands in the one that has something: an empty `main` was made, and shown. */
async function visits(browser) {
  const postPath = async (path) => (await fetch(`http://${first}${path}`, { method: 'POST' })).text();
  const names = async () =>
    JSON.parse(await (await fetch(`http://${first}/db/list`)).text()).databases.map(({ name }) => name);
  const visit = async (text) => {
    const { context, page, faults } = await open(browser, first);
    await shows(page, '.side', text);
    assert.deepEqual(faults, []);
    await context.close();
  };
  await visit('No tables yet.');
  assert.deepEqual(await names(), []);
  await postPath('/db/create?db=app');
  await sql(first, ['CREATE TABLE customers(name)'], 'app');
  await visit('customers');
  assert.deepEqual(await names(), ['app']);
  // Another client requests it.
  await fetch(`http://${first}/db/query?q=SELECT%201`);
  await visit('customers');
  await postPath('/db/drop?db=app');
}

const status = '.result .status';

/** A statement goes as far as its semicolon, not as far as its line. */
async function lines({ page }) {
  await sql(first, [
    'CREATE TABLE lines(id INTEGER PRIMARY KEY, note TEXT)',
    "INSERT INTO lines VALUES(1, 'a'), (2, 'b'), (3, 'c')",
  ]);
  await run(page, 'SELECT 1;\n\nDELETE FROM lines|\nWHERE id = 2;\n\nDELETE FROM lines;');
  await shows(page, status, '1 row changed');
  assert.deepEqual((await sql(first, ['SELECT id FROM lines']))[0].values, [[1], [3]]);
}

/** What is in quotes is a value, whatever it looks like. */
async function texts({ page }) {
  const note = "to do:\nbuy milk;\nDELETE FROM lines;\nit's done; --";
  await run(page, `INSERT INTO lines VALUES(7, '${note.replace("'", "''")}')|`);
  await shows(page, status, '1 row changed');
  await run(page, 'SELECT note FROM lines WHERE id = 7;|');
  await page.locator('.grid .row [role=gridcell]').dblclick(HUMAN);
  assert.equal(await page.locator('dialog textarea').inputValue(), note);
  await page.keyboard.press('Escape');
  assert.equal((await sql(first, ['SELECT count(*) FROM lines']))[0].values[0][0], 3);
}

/** A trigger's semicolons don't end it. All statements run, up to the first that fails. */
async function triggers({ page }) {
  await run(
    page,
    `CREATE TABLE heard(note);
    CREATE TRIGGER listens AFTER INSERT ON lines BEGIN
      INSERT INTO heard VALUES(NEW.note);
      INSERT INTO heard VALUES('END;');
    END;
    INSERT INTO lines VALUES(8, 'x');
    SELECT count(*) FROM heard;
    SELECT * FROM missing;
    DELETE FROM heard;`,
  );
  await shows(page, '.result [role=alert]', 'no such table: missing');
  await shows(page, '.results', /4 1 row.*5 Error/);
  assert.deepEqual((await sql(first, ['SELECT * FROM heard']))[0].values, [['x'], ['END;']]);
  await page.getByRole('button', { name: 'Columns of lines' }).click();
  await shows(page, '.tree li li', 'listens');
}

/** All or nothing. */
async function transactions({ page }) {
  await page.getByLabel('Transaction').click();
  await run(page, 'DELETE FROM lines; SELECT * FROM missing; SELECT 1');
  await shows(page, '.result [role=alert]', 'no such table: missing');
  await page.getByLabel('Transaction').click();
  assert.equal((await sql(first, ['SELECT count(*) FROM lines']))[0].values[0][0], 4);
}

/** 64-bit integers, REAL, NULL and BLOB are shown as what they are, and none looks like another. */
async function types({ page }) {
  await run(page, "SELECT 9223372036854775807, -9007199254740993, 1.0, 1, NULL, 'NULL', x'00ff', 'x''00ff''', '', '1'");
  await shows(page, status, '1 row');
  assert.deepEqual(await cells(page), [
    '9223372036854775807',
    '-9007199254740993',
    '1.0',
    '1',
    'NULL',
    'NULL',
    'BLOB 2 bytes · 00ff',
    "x'00ff'",
    '',
    '1',
  ]);
  const kinds = await page
    .locator('.grid .row [role=gridcell]')
    .evaluateAll((all) => all.map((cell) => /is-\w+/.exec(cell.className)[0]));
  assert.deepEqual(
    kinds.map((kind) => kind.slice(3)),
    ['integer', 'integer', 'real', 'integer', 'null', 'text', 'blob', 'text', 'text', 'text'],
  );
}

/** The page stays responsive while many rows arrive, keeps few elements, and writes files that read back the same. */
async function many({ page }) {
  const rows = 200_000;
  await page.evaluate(() => {
    window.turns = 0;
    const turn = () => {
      window.turns += 1;
      window.nextTurn = requestAnimationFrame(turn);
    };
    turn();
  });
  // A busy machine may need more than the usual 30 s.
  await page.getByLabel('Timeout').selectOption({ label: '1 h' });
  await run(
    page,
    `WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < ${rows})
    SELECT i + 9007199254740992 AS id, i / 4.0 AS price, CASE i % 4 WHEN 0 THEN NULL WHEN 1 THEN '' WHEN 2 THEN 'a "b",\nc' ELSE 'tea' END AS note FROM n`,
  );
  await shows(page, status, '200,000 rows ·');
  const turns = await page.evaluate(() => {
    window.cancelAnimationFrame(window.nextTurn);
    return window.turns;
  });
  assert.ok(turns > 10, `the page was drawn only ${turns} times while the rows came`);
  await page.locator('.grid').focus();
  await page.keyboard.press('Control+End');
  await shows(page, '.grid .row', String(9007199254740992n + BigInt(rows)));
  assert.ok((await page.locator('.grid .row').count()) < 100);
  const wide = page.viewportSize();
  await page.setViewportSize({ width: 390, height: 780 });
  await page.locator('.menu').waitFor();
  await page.evaluate(
    () =>
      new Promise((drawn) => {
        requestAnimationFrame(() => requestAnimationFrame(drawn));
      }),
  );
  assert.ok((await page.locator('.grid .row').count()) < 100, 'a phone draws all rows');
  await page.setViewportSize(wide);

  const csv = await exported(page, 'Exact CSV');
  const json = await exported(page, 'JSON');
  assert.equal(readFileSync(json, 'utf8').split('\n', 3)[2], '{"id":9007199254740995,"price":0.75,"note":"tea"},');
  await sql(first, ['CREATE TABLE back(id INTEGER, price REAL, note TEXT)']);
  // Without blocking: `fetch` must notice when the node closes its idle connection meanwhile.
  const shell = promisify(execFile)(process.env.QUIRE, ['shell', first]);
  shell.child.stdin.end(`.import --csv ${csv} back\n`);
  await shell;
  const check = `SELECT count(*), sum(id - 9007199254740992), sum(price), sum(note IS NULL), sum(note = ''), sum(note = 'a "b",' || char(10) || 'c') FROM back`;
  assert.deepEqual((await sql(first, [check]))[0].values[0], [
    rows,
    (rows * (rows + 1)) / 2,
    (rows * (rows + 1)) / 8,
    rows / 4,
    rows / 4,
    rows / 4,
  ]);
}

/** A slow statement that was given up doesn't show up later; one can be cancelled. */
async function races({ page }) {
  const slow = 'WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n;|';
  await run(page, slow);
  await shows(page, status, 'Running');
  await run(page, "SELECT 'quick'|");
  await shows(page, '.grid .row', 'quick');
  await run(page, slow);
  await shows(page, status, 'Running');
  await page.getByRole('button', { name: 'Cancel' }).click();
  await shows(page, status, 'Cancelled');
  await run(page, "SELECT 'next'|");
  await shows(page, '.grid .row', 'next');
}

/** Names and values that look like markup are shown as they are. */
async function markup({ page }) {
  const name = `"${MARKUP.replaceAll('"', '""')}"`;
  await sql(first, [`CREATE TABLE ${name}(${name} TEXT)`, [`INSERT INTO ${name} VALUES(?)`, MARKUP]]);
  await page.getByRole('button', { name: 'Reload' }).first().click();
  await page.locator('.tree .name').filter({ hasText: '<img' }).click();
  await shows(page, '.grid .row', MARKUP);
  await shows(page, '.grid .heading', MARKUP);
  await page.getByRole('tab', { name: 'Definition' }).click();
  await shows(page, '.definition', MARKUP);
  await page.goto(`http://${first}/console/#query`);
  await run(page, `SELECT * FROM ${name};|`);
  await shows(page, '.result .grid .row', MARKUP);
  await run(page, `SELECT * FROM ${name.replace('img', 'gone')}|`);
  await shows(page, '.result [role=alert]', '<gone src=x');
  assert.equal(await page.locator('img[src=x]').count(), 0);
  assert.notEqual(await page.title(), 'broken');
}

/** Rows by page, sorted, filtered, changed, added and deleted. */
async function tables({ page }) {
  await sql(first, [
    'CREATE TABLE stock(id INTEGER PRIMARY KEY, item TEXT, amount INT)',
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 450) INSERT INTO stock SELECT i, 'item ' || i, 1000 - i FROM n",
  ]);
  await page.getByRole('button', { name: 'Reload' }).first().click();
  await page.locator('.tree .name').filter({ hasText: 'stock' }).click();
  await shows(page, '.foot', 'Rows 1 to 200 of 450');
  // The headings stay in sight.
  await page.locator('.grid').evaluate((grid) => {
    grid.scrollTop = 3000;
  });
  await shows(page, '.grid .row', 'item 120');
  const [grid, heading] = [
    await page.locator('.grid').boundingBox(),
    await page.locator('.heading').first().boundingBox(),
  ];
  assert.ok(heading.y >= grid.y && heading.y < grid.y + 5, 'the headings are scrolled away');
  await page.getByRole('button', { name: 'Next page' }).click();
  await shows(page, '.foot', 'Rows 201 to 400 of 450');
  await page.locator('.grid .heading').filter({ hasText: 'amount' }).click();
  await shows(page, '.grid .row >> nth=0', 'item 450');
  await page.getByLabel('Value to filter by').fill('tem 44');
  await shows(page, '.foot', '11 rows');
  // As in a spreadsheet: what is typed replaces a value, Enter and Tab move on, Escape and Ctrl+Z take back.
  const cell = (row, column) => page.locator('.grid .row').nth(row).locator('[role=gridcell]').nth(column);
  await cell(0, 1).click(HUMAN);
  await page.keyboard.type('changed;');
  await page.keyboard.press('Alt+Enter');
  await page.locator('dialog textarea').press('Control+End');
  await page.keyboard.press('Shift+Enter');
  await page.keyboard.type('DROP TABLE stock');
  await page.keyboard.press('Enter');
  await page.locator('dialog').waitFor({ state: 'detached' });
  await cell(1, 1).click(HUMAN);
  await page.keyboard.press('Alt+Enter');
  await page.locator('dialog textarea').waitFor();
  await page.keyboard.press('Escape');
  await page.keyboard.press('F2');
  await page.keyboard.press('End');
  await page.keyboard.type('!');
  await page.keyboard.press('Tab');
  await page.keyboard.type('7');
  await page.keyboard.press('Enter');
  await page.keyboard.type('8');
  await page.keyboard.press('Escape');
  await page.keyboard.press('Delete');
  await shows(page, '.unsaved', '4 changes in 3 rows');
  await page.keyboard.press('Control+z');
  await suits(page, 'a table');
  await page.keyboard.press('Control+s');
  await shows(page, 'dialog', /448\s*item\s*item 448\s*item 448!/);
  await page.keyboard.press('Enter');
  await shows(page, '.foot', '10 rows');
  assert.deepEqual(
    (await sql(first, ['SELECT item, amount FROM stock WHERE id > 446 AND id < 450 ORDER BY id']))[0].values,
    [
      ['item 447', 553],
      ['item 448!', 7],
      ['changed;\nDROP TABLE stock', 551],
    ],
  );
  // A row that another client has changed meanwhile isn't overwritten, nor is any other.
  await cell(1, 2).click(HUMAN);
  await page.keyboard.type('2');
  await sql(first, ['UPDATE stock SET amount = amount + 1000']);
  await page.keyboard.press('Control+s');
  await page.getByRole('button', { name: 'Save', exact: true }).click();
  await shows(page, 'dialog .message', 'Nothing was saved');
  await page.keyboard.press('Escape');
  await page.locator('.body-of-table').getByRole('button', { name: 'Reload' }).click();
  await shows(page, '.grid .row', '1554');
  await shows(page, '.notice', 'amount to 2 (id = 447)');
  await page.locator('.notice.error').getByRole('button', { name: 'Dismiss' }).click();
  await page.locator('.unsaved').waitFor({ state: 'hidden' });
  await page.getByRole('button', { name: 'Delete rows' }).click();
  await page.getByRole('button', { name: 'Delete', exact: true }).click();
  await shows(page, '.foot', '9 rows');
  await page.getByRole('button', { name: 'Add row' }).click();
  await page.locator('dialog .field').filter({ hasText: 'item' }).locator('input').fill('item 44x');
  await page.getByRole('button', { name: 'Add', exact: true }).click();
  await shows(page, '.foot', '10 rows');
  // A new row is shown, wherever one was.
  await page.getByRole('button', { name: 'Add row' }).click();
  await page.locator('dialog .field').filter({ hasText: 'item' }).locator('input').fill('the newest');
  await page.keyboard.press('Enter');
  await shows(page, '.grid .row .active', '452');
  await shows(page, '.grid .row', 'the newest');
  // Back leaves no dialog behind.
  await page.getByRole('button', { name: 'Add row' }).click();
  await page.goBack();
  await page.locator('dialog').waitFor({ state: 'detached' });
}

/** Tables are made, filled from a file, related and dropped without SQL. */
async function design({ page }) {
  const dialog = page.locator('dialog');
  const send = async () => {
    await dialog.locator('[type=submit]').click();
    await dialog.waitFor({ state: 'detached' });
  };
  await page.getByRole('button', { name: 'New table', exact: true }).click();
  await dialog.locator('input').first().fill('people');
  await dialog.getByLabel('Column').fill('full name');
  await shows(page, 'dialog .sql-text', 'CREATE TABLE people');
  await send();
  await shows(page, 'h1', 'people');
  const importFile = async (name, text, encoding = 'utf8') => {
    const file = join(directory, name);
    writeFileSync(file, text, encoding);
    await page.getByRole('button', { name: 'Import CSV' }).click();
    await dialog.locator('input').setInputFiles(file);
  };
  await importFile('people.csv', 'id;full name\r\n7;"Ada ""A"" Byron"\r\n8;\r\n');
  await shows(page, 'dialog', '2 rows will be added');
  await send();
  await shows(page, '.grid .row', 'Ada "A" Byron');
  const csv = await exported(page, 'Exact CSV');
  assert.equal(readFileSync(csv, 'utf8'), 'id,full name\n7,"Ada ""A"" Byron"\n8,\n');
  await page.getByRole('tab', { name: 'Definition' }).click();
  await page.getByRole('button', { name: 'Rename full name' }).click();
  await dialog.locator('input').fill('name');
  await send();
  // As European spreadsheets save it: decimal commas, which were taken for texts, and an old encoding.
  await sql(first, ['CREATE TABLE prices(name TEXT, price REAL)']);
  await page.getByRole('button', { name: 'Reload' }).first().click();
  await page.locator('.tree .name').filter({ hasText: 'prices' }).click();
  await importFile('prices.csv', 'name;price\r\nKäse;12,50\r\nBrot;1.234,50\r\n', 'latin1');
  await shows(page, 'dialog .error', 'not valid UTF-8; specify the encoding, such as “Encoding” windows-1252');
  await dialog.getByLabel('Encoding').selectOption('windows-1252');
  await shows(page, 'dialog', '2 rows will be added to prices: name, price (decimal commas)');
  await suits(page, 'an import');
  await send();
  assert.deepEqual((await sql(first, ['SELECT max(name), sum(price) FROM prices']))[0].values, [['Käse', 1247]]);
  // The row that a foreign key names, by a click and by the keyboard.
  await sql(first, [
    'CREATE TABLE letters_sent(person REFERENCES people, text)',
    "INSERT INTO letters_sent VALUES(8, 'x'), (7, 'y')",
  ]);
  await page.getByRole('button', { name: 'Reload' }).first().click();
  for (const go of [
    () => page.locator('.follow').first().click(),
    async () => {
      await page.locator('.grid').focus();
      await page.keyboard.press('Control+Enter');
    },
  ]) {
    await page.locator('.tree .name').filter({ hasText: 'letters_sent' }).click();
    await page.locator('.follow').first().waitFor();
    await go();
    await shows(page, 'h1', 'people');
    await shows(page, '.foot', '1 row');
  }
  assert.deepEqual((await cells(page))[0], '8');
  // A filter without a value hides nothing.
  await page.getByRole('button', { name: 'Add filter' }).click();
  await page.getByRole('button', { name: 'Reload' }).last().click();
  await shows(page, '.foot', '1 row');
  await page.getByLabel('Value to filter by 2').fill('9');
  await shows(page, '.foot', '0 rows');
  await page.getByRole('tab', { name: 'Definition' }).click();
  await suits(page, 'a definition');
  await page.getByRole('button', { name: 'Drop table' }).click();
  await send();
  await page.locator('.tree .name').filter({ hasText: 'people' }).waitFor({ state: 'detached' });
}

/** Who has deleted the wrong rows gets them back, without having read anything. */
async function undoing({ page }) {
  await sql(first, [
    'CREATE TABLE goods(id INTEGER PRIMARY KEY, name TEXT UNIQUE, stock INT)',
    "INSERT INTO goods VALUES(1, 'tea', 5), (2, 'milk', 6), (3, 'salt', NULL)",
    'CREATE TABLE gone(name)',
    'CREATE TRIGGER notes AFTER DELETE ON goods BEGIN INSERT INTO gone VALUES(OLD.name); END',
  ]);
  await run(page, 'DELETE FROM goods|');
  await shows(page, status, '3 rows changed');
  await page.locator('.foot').getByRole('button', { name: 'Undo…' }).click();
  await shows(page, 'dialog .difference', /goods\s*3 restored/);
  await shows(page, 'dialog', '6 rows will be reverted');
  await suits(page, 'the confirmation before an undo');
  await page.getByRole('button', { name: 'Undo', exact: true }).click();
  await shows(page, '#notices', '6 rows reverted');
  await page.locator('dialog').waitFor({ state: 'detached' });
  const left = await sql(first, ['SELECT count(*), sum(stock) FROM goods', 'SELECT count(*) FROM gone']);
  assert.deepEqual(
    left.map(({ values }) => values[0]),
    [[3, 11], [0]],
  );
  await run(page, 'DELETE FROM goods WHERE id = 9|');
  await shows(page, status, '0 rows changed');
  // A table with other columns can be put back as a whole only.
  await sql(first, ['ALTER TABLE goods DROP COLUMN stock']);
  await page.getByRole('link', { name: 'History' }).click();
  await shows(page, '.commits [aria-current]', 'goods altered');
  await page.locator('.detail').getByRole('button', { name: 'Undo…' }).click();
  await page.getByRole('button', { name: 'Restore table goods…' }).click();
  await page.getByRole('button', { name: 'Restore', exact: true }).click();
  await shows(page, '#notices', 'Restored goods');
  assert.deepEqual((await sql(first, ['SELECT sum(stock) FROM goods']))[0].values, [[11]]);
}

/** Commits, what each has changed, one row put back, the whole database as it was, and a copy of that. */
async function timeTravel({ page }) {
  await sql(first, ['UPDATE goods SET stock = 0']);
  await sql(first, ["INSERT INTO goods VALUES(4, 'rice', 1)"]);
  await page.getByRole('link', { name: 'History' }).click();
  await shows(page, '.commits [aria-current]', 'goods 1 inserted');
  await page.keyboard.press('Tab');
  await page.locator('.commits button').first().focus();
  await page.keyboard.press('ArrowDown');
  await page.keyboard.press('Enter');
  await shows(page, '.changed tr', /updated\s*2\s*milk\s*6\s*0/);
  await suits(page, 'the history');
  await page.locator('.detail').getByLabel('Changes').selectOption('now');
  await shows(page, '.difference', 'goods 3 updated, 1 inserted');
  await page.getByRole('button', { name: 'Undo updated row 2' }).click();
  await page.getByRole('button', { name: 'Undo', exact: true }).click();
  await shows(page, '.commits [aria-current]', 'goods 1 updated');
  const stock = async (database) => (await sql(first, ['SELECT id, stock FROM goods'], database))[0].values;
  assert.deepEqual(await stock(), [
    [1, 0],
    [2, 6],
    [3, 0],
    [4, 1],
  ]);
  // As it was before the last three commits.
  await page.locator('.commits button').nth(2).click();
  await shows(page, '.changed', 'milk');
  await page.getByRole('button', { name: 'Browse' }).click();
  await shows(page, '.banner', 'Read-only snapshot of main');
  await page.locator('.tree .name').filter({ hasText: 'goods' }).click();
  await shows(page, '.foot', '3 rows');
  assert.equal(await page.getByRole('button', { name: /Add row|Delete rows/ }).count(), 0);
  await suits(page, 'a historical table');
  await page.getByRole('button', { name: 'Fork…' }).click();
  await page.locator('dialog input').fill('trial');
  await page.getByRole('button', { name: 'Fork', exact: true }).click();
  await shows(page, '#notices', 'Forked main as trial');
  assert.deepEqual(await stock('trial'), [
    [1, 5],
    [2, 6],
    [3, null],
  ]);
  await page.locator('.side select').selectOption('main');
  await fetch(`http://${first}/db/drop?db=trial`, { method: 'POST' });
}

/** A full-text table stands alone, without those that it keeps its index in. */
async function fullText({ page }) {
  await sql(first, ['CREATE VIRTUAL TABLE letters USING fts5(body)']);
  await page.getByRole('button', { name: 'Reload' }).first().click();
  await shows(page, '.tree .name', /^letters$/);
  const names = page.locator('.tree .name').filter({ hasText: /^letters(?!_sent)/ });
  assert.deepEqual(await names.allTextContents(), ['letters']);
  await page.getByLabel('Filter tables and columns').fill('letters_');
  await shows(page, '.tree .name', 'letters_data');
  await page.getByLabel('Filter tables and columns').fill('');
}

/** Create, back up, import, restore and drop a database. */
async function databases({ page }) {
  await page.getByRole('link', { name: 'Databases' }).click();
  await page.getByRole('button', { name: 'New database' }).click();
  await page.locator('dialog input').fill('shop');
  await page.getByRole('button', { name: 'Create' }).click();
  await shows(page, '.databases tbody tr', /shop.*open/);
  await sql(first, ['CREATE TABLE t(a)', 'INSERT INTO t VALUES(9007199254740993)'], 'shop');
  const backup = async (format) => {
    await page.getByRole('button', { name: 'Back up shop' }).click();
    await page.locator('dialog select').selectOption(format);
    return download(page, () => page.getByRole('button', { name: 'Download' }).click());
  };
  const file = await backup('delete');
  assert.equal(readFileSync(file).subarray(0, 15).toString(), 'SQLite format 3');
  const script = await backup('sql');
  await sql(first, ['DELETE FROM t'], 'shop');
  await page.getByRole('button', { name: 'Restore shop' }).click();
  await page.locator('dialog input[type=file]').setInputFiles(file);
  const restore = page.getByRole('button', { name: 'Restore', exact: true });
  assert.ok(await restore.isDisabled());
  await page.locator('dialog .field').filter({ hasText: 'to confirm' }).locator('input').fill('shop');
  await restore.click();
  await shows(page, '#notices', 'Loaded shop.db into shop');
  await page.locator('#main').getByRole('button', { name: 'Import' }).click();
  await page.locator('dialog input[type=file]').setInputFiles(script);
  await page.locator('dialog .field').filter({ hasText: 'Database' }).locator('input').fill('copy');
  await page.getByRole('button', { name: 'Import' }).last().click();
  await shows(page, '.databases tbody tr', /copy.*open/);
  for (const name of ['shop', 'copy'])
    assert.deepEqual((await sql(first, ['SELECT count(*) FROM t WHERE a = 9007199254740993'], name))[0].values, [[1]]);
  const broken = join(directory, 'broken.sql');
  writeFileSync(broken, 'CREATE TABLE u(a);\nINSERT INTO missing VALUES(1);');
  await page.locator('#main').getByRole('button', { name: 'Import' }).click();
  await page.locator('dialog input[type=file]').setInputFiles(broken);
  await page.getByRole('button', { name: 'Import' }).last().click();
  await shows(page, 'dialog .message.error', 'no such table');
  await page.keyboard.press('Escape');
  await page.getByRole('button', { name: 'Drop copy' }).click();
  const drop = page.getByRole('button', { name: 'Drop', exact: true }).last();
  assert.ok(await drop.isDisabled());
  await page.locator('dialog input').fill('copy');
  await drop.click();
  await page.locator('.databases tbody tr').filter({ hasText: 'copy' }).waitFor({ state: 'detached' });
}

/** The verdict, the nodes by name, and whether all replicas agree. */
async function cluster({ page }) {
  await shows(page, '.health', /Healthy · leader web-\d/);
  await page.locator('.health').click();
  await shows(page, '.summary p.good', 'writes work');
  await shows(page, '.card', /web-\d\s*leader\s*up to date\s*v\d/);
  await shows(page, '.cluster th', 'web-3');
  await shows(page, '.cluster td', /in sync\s*[0-9a-f]{16}/);
  await page.getByRole('button', { name: 'Verify replicas' }).click();
  await shows(page, '.verified', /identical on 3 nodes/);
  await page.getByRole('button', { name: 'Transfer leadership' }).click();
  assert.match(await page.locator('dialog option').last().textContent(), /^web-\d · v\d/);
  await page.keyboard.press('Escape');
  await shows(page, '.legend', /web-1.*web-2.*web-3/);
  await shows(page, '.legend', /upload\d/);
  await page.getByRole('button', { name: 'Show all events' }).click();
  await shows(page, '.timeline li', /node web-\d was elected leader/);
  await suits(page, 'the cluster');
}

/** A mouse, a finger and the keyboard each find values, gaps and leader changes. Names stay text. */
async function plots({ browser }) {
  const { context, page, faults } = await open(browser, first, { hasTouch: true, timezoneId: 'Asia/Kolkata' });
  const history = {
    start: Date.UTC(2026, 0, 1, 6, 30),
    step_ms: 900_000,
    commits_per_second: [10, 20, null, 40, 1234],
    latency_p50_ms: [1, 2.5, null, 4, 5],
    latency_p99_ms: [2, 1500, null, 8, 9],
    lag_ms: { 7: [0, 30, null, 0, 0] },
    archive_lag_ms: [null, null, null, null, null],
    leader_changes: { 3: 7 },
    names: { 7: MARKUP },
  };
  await page.route('**/metrics/history?range=1h', (route) => route.fulfill({ json: history }));
  await page.getByRole('link', { name: 'Cluster' }).click();
  await page.getByRole('button', { name: '1h' }).click();
  await page.reload();
  await shows(page, '.legend', 'all nodes1,234');
  const plot = page.locator('.plot').first();
  assert.deepEqual(await plot.locator('.time').allTextContents(), ['12:00', '12:15', '12:30', '12:45', '13:00', '']);
  const { width } = await plot.boundingBox();
  const legends = () => page.locator('.legend').allTextContents();
  await plot.hover({ position: { x: width / 4, y: 40 } });
  assert.deepEqual(await legends(), ['all nodes20', 'p502.5 msp991.5 s', `${MARKUP}30 ms`, '']);
  await plot.tap({ position: { x: width / 2, y: 40 } });
  await shows(page, '.legend', 'all nodes–');
  await plot.press('ArrowRight');
  await shows(page, '.chart figcaption', `12:45 · new leader ${MARKUP}`);
  assert.equal(await page.locator('.leader-change').count(), 4);
  // A status class gets a line once it occurs.
  const zeros = [0, 0, null, 0, 0];
  history.responses_per_second = { '2xx': [5, 7, null, 0, 6], '3xx': zeros, '4xx': zeros, '5xx': zeros, none: [0, 0.2, null, 0, 0] };
  history.response_p50_ms = [3, 4, null, null, 3];
  history.response_p99_ms = [9, 5200, null, null, 9];
  await page.reload();
  await shows(page, '.chart', 'App responses per second');
  await plot.hover({ position: { x: width / 4, y: 40 } });
  assert.deepEqual((await legends()).slice(0, 3), ['2xx75xx0no response0.2', 'p504 msp995.2 s', 'all nodes20']);
  await suits(page, 'the plots of responses');
  // A verdict that the node no longer gives is not shown.
  await shows(page, '.health', 'Healthy');
  await page.route('**/nodes?*', (route) => route.fulfill({ status: 503 }));
  await shows(page, '.summary', 'Waiting for the node');
  assert.equal(await page.locator('.health .good').count(), 0);
  assert.deepEqual(faults, []);
  await context.close();
}

/** A user who may only read reads, and is asked for no other password. */
async function rights({ browser }) {
  const tab = await open(browser, guarded, { httpCredentials: { username: 'reader', password: 'secret' } });
  const { page } = tab;
  const refused = [];
  page.on('response', (response) => {
    if (response.headers()['www-authenticate'] && response.request().headers().authorization)
      refused.push(response.url());
  });
  await page.locator('.tree .name').filter({ hasText: 'things' }).click();
  await shows(page, '.grid .row', 'kettle');
  assert.equal(await page.getByRole('button', { name: /Add row|Delete rows/ }).count(), 0);
  await page.getByRole('link', { name: 'Query' }).click();
  await run(page, 'SELECT name FROM things|');
  await shows(page, '.result .grid .row', 'kettle');
  await run(page, 'DELETE FROM things|');
  await shows(page, '.result [role=alert]', 'requires the execute permission');
  // Without an archive, there is what the change feed has.
  await page.getByRole('link', { name: 'History' }).click();
  await shows(page, '.note', 'needs an archive');
  await shows(page, '.changed tr', /inserted\s*kettle/);
  await page.getByRole('link', { name: 'Databases' }).click();
  await shows(page, '.databases tbody tr', 'main');
  assert.equal(await page.getByRole('button', { name: /New database|Import|Drop|Restore|Back up/ }).count(), 0);
  await page.getByRole('link', { name: 'Cluster' }).click();
  await shows(page, '.summary', 'requires the status permission');
  assert.deepEqual([refused, tab.faults], [[], []]);
  await tab.context.close();
}

/** The link of `quire console` logs in, and leaves no token in the address. */
async function link({ browser }) {
  const { stdout } = await promisify(execFile)(process.env.QUIRE, ['console', '--http-addr', guarded]);
  const context = await browser.newContext();
  const page = await context.newPage();
  await page.goto(stdout.trim());
  await shows(page, '.top .user', 'token');
  await page.locator('.tree .name').filter({ hasText: 'things' }).click();
  await shows(page, '.grid .row', 'kettle');
  assert.ok(page.url().startsWith(`http://${guarded}/console/`), page.url());
  await context.close();
}

/** Text and history survive a reload, and the death of the node. */
async function death({ page }) {
  await page.getByRole('link', { name: 'Query' }).click();
  const text = '-- kept;\nSELECT \'é <b>\' AS "kept";';
  await run(page, text);
  await shows(page, '.result .grid .row', 'é <b>');
  await page.reload();
  await page.locator('.tree .name').first().waitFor();
  assert.equal(await page.locator('#sql').inputValue(), text);
  console.log('kill');
  await page.waitForURL((url) => url.host !== first);
  await shows(page, '#notices', 'stopped responding');
  assert.equal(await page.locator('#sql').inputValue(), text);
  await run(page, text);
  await shows(page, '.result .grid .row', 'é <b>');
  await page.getByRole('button', { name: 'Recent' }).click();
  await shows(page, '.recent-statements', 'WHERE id = 7');
  await shows(page, '.health', /Degraded · leader web-\d/);
}

/** With two of three nodes dead, the header says that writes are unavailable. */
async function quorumLoss({ page }) {
  console.log(`kill all but ${new URL(page.url()).host}`);
  await shows(page, '.health', 'Down · writes unavailable');
  await shows(page, '.banner', /no quorum: this node reaches 1 of 3 voters; writes fail. Start web-\d, web-\d/);
}

/** Pictures of all views, if they are wanted. */
async function pictures({ browser }) {
  const folder = process.env.SCREENSHOTS;
  if (!folder) return;
  const views = ['query', 'table/main/stock', 'history', 'databases', 'cluster'];
  for (const [name, options] of Object.entries({
    light: { colorScheme: 'light' },
    dark: { colorScheme: 'dark' },
    phone: { viewport: { width: 390, height: 780 } },
  })) {
    const { context, page } = await open(browser, first, options);
    await run(page, 'SELECT * FROM stock\nWHERE amount > 600;|');
    await shows(page, status, 'rows');
    for (const view of views) {
      await page.evaluate((hash) => {
        window.location.hash = hash;
      }, `#${view}`);
      await page.locator('.view .row, .view tbody tr').first().waitFor();
      await page.screenshot({ path: join(folder, `${name}-${view.split('/')[0]}.png`) });
    }
    await context.close();
  }
}

async function main() {
  for (const [name, check] of Object.entries(units)) {
    await check();
    console.log(`checked ${name}`);
  }
  const browser = await chromium.launch({
    executablePath: process.env.CHROMIUM ?? '/usr/bin/chromium',
    args: ['--no-sandbox'],
  });
  try {
    await visits(browser);
    console.log('checked visits');
    const tab = await open(browser, first);
    const cases = [
      lines,
      texts,
      triggers,
      transactions,
      types,
      many,
      races,
      markup,
      tables,
      design,
      undoing,
      timeTravel,
      fullText,
      cluster,
      plots,
      databases,
      ...editing,
      ...recovery,
      ...apps,
      ...files,
      rights,
      link,
      pictures,
      death,
      quorumLoss,
    ];
    for (const check of cases) {
      if (process.env.CASES && !process.env.CASES.split(',').includes(check.name)) continue;
      // After `death`, the first node is gone and the page is on another one.
      if (check !== quorumLoss) await tab.page.goto(`http://${first}/console/#query`);
      try {
        await check(tab);
      } catch (error) {
        const text = await tab.page.locator('body').innerText();
        console.error(`${check.name}: ${error.message}\n${tab.page.url()} shows: ${text.replaceAll(/\s+/g, ' ')}`);
        throw error;
      }
      assert.deepEqual(tab.faults, [], check.name);
      console.log(`checked ${check.name}`);
    }
  } finally {
    await browser.close();
    rmSync(directory, { recursive: true });
  }
}

main().catch((error) => {
  console.error(error);
  process.exitCode = 1;
});
