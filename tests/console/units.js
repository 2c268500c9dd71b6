'use strict';

// What of the console needs no browser: run by Node.

const assert = require('node:assert/strict');
const { File } = require('node:buffer');
const { readFileSync } = require('node:fs');
const { join } = require('node:path');
const { gzipSync } = require('node:zlib');

const sources = join(__dirname, '../../node/console');
const load = (name) => import(join(sources, name));

/** The vectors that the node's own splitter is tested with. */
async function statements() {
  const { split, statementAt } = await load('split.js');
  for (const { text, statements: expected } of JSON.parse(readFileSync(join(__dirname, 'statements.json'), 'utf8'))) {
    const found = split(text).map(({ start, end }) => text.slice(start, end));
    assert.deepEqual(found, expected, JSON.stringify(text));
  }
  const text = 'SELECT 1; SELECT 2;\n\nSELECT 3;  \n-- end\n';
  const at = (cursor) => {
    const { start, end } = statementAt(text, cursor);
    return text.slice(start, end);
  };
  assert.deepEqual(
    [0, 9, 10, 19, 21, 33, text.length].map(at).join(''),
    'SELECT 1;SELECT 1;SELECT 2;SELECT 2;SELECT 3;SELECT 3;SELECT 3;',
  );
  assert.equal(statementAt(' \n', 1), null);
}

/** A response means the same, however it is cut into pieces. */
async function responses() {
  const { ResponseParser } = await load('response.js');
  const text =
    '{"results":[{"columns":["id","a\\"b"],"types":["integer",""],"values":[[9007199254740993,"x\\\\"],[1.0,null],' +
    '[[1,255],"é\\n\\"]"],[-9e999,[]]]},{"rows_affected":2},{"error":"no"},{"columns":["a"],"types":[""]}],"time":0.5}';
  const read = (size) => {
    const found = [];
    const parser = new ResponseParser({
      columns: (names) => found.push(names),
      row: (row) => found.push(row),
      end: ({ error, rows_affected: changed }) => found.push([error, changed]),
    });
    for (let from = 0; from < text.length; from += size) parser.take(text.slice(from, from + size));
    return [...found, parser.finish().time];
  };
  const none = [undefined, undefined];
  const expected = [
    ['id', 'a"b'],
    [9007199254740993n, 'x\\'],
    [1, null],
    [Uint8Array.of(1, 255), 'é\n"]'],
    [-Infinity, new Uint8Array()],
    none,
    [undefined, 2n],
    ['no', undefined],
    ['a'],
    none,
    0.5,
  ];
  for (let size = 1; size <= text.length; size += 1) assert.deepEqual(read(size), expected, `pieces of ${size}`);
  const cut = new ResponseParser({ columns() {}, row() {}, end() {} });
  cut.take(text.slice(0, -1));
  assert.throws(() => cut.finish(), /cut off/);
}

async function values() {
  const { compare, guess, json, literal, plain, real } = await load('value.js');
  assert.deepEqual([1, -0, 1e21, 0.1, Infinity, -Infinity].map(real), [
    '1.0',
    '-0.0',
    '1e+21',
    '0.1',
    '9e999',
    '-9e999',
  ]);
  assert.equal(plain(Uint8Array.of(0, 255)), "x'00ff'");
  assert.deepEqual([null, 1n, 1, 'a"', Uint8Array.of(1, 2)].map(json), ['null', '1', '1.0', '"a\\""', '[1,2]']);
  assert.deepEqual(['9223372036854775807', '9223372036854775808', '1.5', '.5e1', '1a', ''].map(guess), [
    9223372036854775807n,
    9223372036854775808,
    1.5,
    5,
    '1a',
    '',
  ]);
  assert.deepEqual(["'it''s'", "'NULL'", 'NULL', '9007199254740993', '1.0', "X'00FF'", '-9.0e+999'].map(literal), [
    "it's",
    'NULL',
    null,
    9007199254740993n,
    1,
    Uint8Array.of(0, 255),
    -Infinity,
  ]);
  const sorted = [Uint8Array.of(1), 'a', 2n, null, 1.5, 'B'].sort(compare);
  assert.deepEqual(sorted, [null, 1.5, 2n, 'B', 'a', Uint8Array.of(1)]);
}

/** Every value keeps its type in CSV, as the shell's `.import` reads it. */
async function saving() {
  const { written } = await load('save.js');
  const row = ['', 'NULL', "x'00'", "X'' ", 'sep=;', 'a,"b"\n', null, 1n, 1, Uint8Array.of(0, 255), new Uint8Array()];
  assert.equal(
    [...written('csv', ['a', "x'00'"], [row])].join(''),
    `a,"x'00'"\n"",NULL,"x'00'","X'' ","sep=;","a,""b""\n",,1,1.0,x'00ff',x''\n`,
  );
}

/** A spreadsheet gets an apostrophe before any text that it would evaluate or convert, and before nothing else. */
async function spreadsheets() {
  const { clipboardText, spreadsheetText } = await load('spreadsheet.js');
  const formulas = ['=1+1', '+1', '-x', '@SUM(A1:A2)', ' =1', '\t=1', '\r=1', '＝1', "'quoted"];
  const converted = ['007', '1e5', '1-2', '2026-01-02', '2026-01-02T10:00:00Z', '5%', '$5', '9:30 pm', 'SEPT2', '1 March', 'true'];
  for (const text of [...formulas, ...converted]) assert.equal(spreadsheetText(text), `'${text}`);
  for (const text of ['', 'tea', 'Иван', 'a=b', 'item 5', 'March', 'a@b.c']) assert.equal(spreadsheetText(text), text);
  assert.deepEqual([-5n, -1.5, null, 1234567890123456n].map(spreadsheetText), ['-5', '-1.5', '', "'1234567890123456"]);
  const single = (value) => clipboardText([[value]]);
  assert.deepEqual(['007', '=1', 'a\t=1', -5n].map(single), ['007', "'=1", '"a\t=1"', '-5']);
}

/** Which commits the filters of History match. */
async function searching() {
  const { formatSearch, matches, parseSearch } = await load('search.js');
  const commit = (counts) => ({
    commit_timestamp: Date.parse('2026-01-02T10:00:00.500Z'),
    tables: [{ table: 'Orders', inserted: 0, updated: 0, deleted: 0, ...counts }],
  });
  const cases = [
    ['kind=delete&min=100', { deleted: 100 }, true],
    ['kind=delete&min=100', { deleted: 99, inserted: 500 }, false],
    ['kind=delete&min=100', { schema: 'dropped' }, true],
    ['min=10', { deleted: 5, updated: 5 }, true],
    ['kind=insert', { schema: 'dropped' }, false],
    ['kind=schema', { schema: 'altered' }, true],
    ['kind=schema', { updated: 1 }, false],
    ['table=orders', { updated: 1 }, true],
    ['table=order', { updated: 1 }, false],
    ['to=2026-01-02T10:00:00Z', { updated: 1 }, true],
    ['to=2026-01-02T09:59:59Z', { updated: 1 }, false],
    ['from=2026-01-02T10:00:01Z', { updated: 1 }, false],
  ];
  for (const [query, counts, expected] of cases) assert.equal(matches(commit(counts), parseSearch(query)), expected, query);
  assert.equal(formatSearch(parseSearch('kind=toString&min=x&from=never&table=a%26b')), 'table=a%26b');
}

/** Import tells rows from scripts by their content when the name doesn't. */
async function fileTypes() {
  const { hasRows } = await load('csv.js');
  const cases = [
    ['a.csv', 'DROP TABLE t;', true],
    ['a.txt', 'id,name\n1,x', true],
    ['a.txt', 'begin;end\n1;2', true],
    ['a.txt', 'update\tname\n1\t2', true],
    ['a.sql', 'id,name\n1,x', true],
    ['a.gz', gzipSync('id,name\n1,x'), true],
    ['a.gz', gzipSync('BEGIN;\nCREATE TABLE t(a, b);'), false],
    ['a.txt', '-- a, b\n/* c */ CREATE TABLE t(a, b);', false],
    ['a.sql', 'CREAT TABLE t(a, b);', false],
    ['a', 'SQLite format 3\0', false],
  ];
  for (const [name, body, expected] of cases) assert.equal(await hasRows(new File([body], name)), expected, `${name}: ${body}`);
}

const column = (name, type, isKey = false) => ({
  name,
  type,
  isKey,
  isRequired: false,
  fallback: null,
  isGenerated: false,
});
const orders = {
  type: 'table',
  name: 'my orders',
  sql: 'CREATE TABLE "my orders"(id INTEGER PRIMARY KEY, "a""b" TEXT)',
  fault: null,
  indexes: [],
  triggers: [],
  references: [],
  isVirtual: false,
  columns: [column('id', 'INTEGER', true), column('a"b', 'TEXT')],
};

async function completions() {
  const { complete } = await load('complete.js');
  const offered = (text) => {
    const cursor = text.indexOf('|');
    const found = complete(text.replace('|', ''), cursor, { database: 'main', relations: [orders] }, true);
    return found && [found.start, ...found.items.slice(0, 2).map((item) => item.text)];
  };
  assert.deepEqual(offered('SELECT | FROM "my orders"'), [7, 'id', '"a""b"']);
  assert.deepEqual(offered('SELECT 1; SELECT * FROM my|'), [24, '"my orders"']);
  assert.deepEqual(offered('SELECT o.i| FROM "my orders" AS o'), [9, 'id']);
  assert.deepEqual(offered('UPDATE "my orders" SET |'), [23, 'id', '"a""b"']);
  assert.equal(offered("SELECT 'my|"), null);
  assert.equal(offered('SELECT 1 -- my|'), null);
}

async function browsing() {
  const { identity, page, remove } = await load('browse.js');
  const any = { column: '', operator: 'contains', value: '1%_*?[Яß' };
  const { sql, params } = page(orders, [any], { column: 1, isDown: true }, 200, 100);
  assert.equal(
    sql,
    'SELECT rowid, * FROM "my orders" WHERE CAST(id AS TEXT) GLOB ?1 OR CAST("a""b" AS TEXT) GLOB ?1 ' +
      'ORDER BY "a""b" DESC, rowid LIMIT 100 OFFSET 200',
  );
  assert.deepEqual(params, ['*1%_[*][?][[][Яя]ß*']);
  const one = { column: 'id', operator: '=', value: '7' };
  const both = page(orders, [one, any, { column: 'a"b', operator: '<>', value: 'x' }], null, 0, 1);
  assert.match(
    both.sql,
    /WHERE \(\(id = \?1 OR id = \?2\)\) AND \(CAST\(id AS TEXT\) GLOB \?3 .*\) AND \("a""b" <> \?4\) ORDER/,
  );
  assert.deepEqual(both.params, ['7', 7n, params[0], 'x']);
  assert.deepEqual(identity({ ...orders, type: 'view' }), []);
  assert.deepEqual(identity({ ...orders, sql: `${orders.sql} WITHOUT ROWID` }), ['id']);
  assert.deepEqual(identity({ ...orders, columns: [column('RowID', 'TEXT')] }), ['_rowid_']);
  assert.deepEqual(remove(orders, [[1n], [2n]]), {
    sql: 'DELETE FROM "my orders" WHERE (rowid) IN (VALUES (?1), (?2))',
    params: [1n, 2n],
  });
}

/** Changes of cells are one until they are as before, and each row is found by what its user saw. */
async function editing() {
  const { Edits } = await load('edits.js');
  const { cellsOf } = await load('grid.js');
  const edits = new Edits(orders);
  const put = (row, name, before, after) => edits.put({ keys: [row], column: name, before, after });
  put(1n, 'a"b', 'tea', 'coffee');
  put(1n, 'a"b', 'coffee', 'milk');
  put(1n, 'id', 1n, 9n);
  put(2n, 'a"b', null, '');
  assert.equal(edits.summary, '3 changes in 2 rows');
  assert.deepEqual(edits.statements[0], {
    sql: 'UPDATE "my orders" SET "a""b" = ?, id = ? WHERE rowid IS ? AND "a""b" IS ? AND id IS ?',
    params: ['milk', 9n, 1n, 'tea', 1n],
  });
  edits.undo();
  edits.undo();
  edits.undo();
  assert.equal(edits.get([1n], 'a"b').after, 'coffee');
  put(1n, 'a"b', 'coffee', 'tea');
  assert.equal(edits.all.size, 0);
  assert.deepEqual(cellsOf('a\t"b ""c""\nd"\r\n\t5\n'), [
    ['a', 'b "c"\nd'],
    ['', '5'],
  ]);
  assert.deepEqual(cellsOf('one'), [['one']]);
}

/** JSON is indented as it stands there. */
async function indenting() {
  const { pretty } = await load('cell.js');
  assert.equal(pretty('{"a":[1.0,{}],"b":"x,[y"}'), '{\n  "a": [\n    1.0,\n    {}\n  ],\n  "b": "x,[y"\n}');
  assert.equal(pretty('[not'), null);
}

/** How the page describes what the nodes report. */
async function descriptions() {
  const { compareReplicas, describeArchive, nodeName, severityOf, work } = await load('members.js');
  const names = { 1: 'web', 2: 'twin', 3: 'twin', 4: null };
  assert.deepEqual([1, 2, 4, 5].map((id) => nodeName(names, id)), ['web', 'twin (2)', 'node 4', 'node 5']);
  assert.deepEqual(['ok', 'warning', 'degraded', 'down', 'new'].map(severityOf), ['good', 'busy', 'bad', 'bad', 'bad']);
  const member = (id, replica = {}, archive = null) => ({
    id,
    name: `web-${id}`,
    details: {
      archive,
      database_count: 1,
      arriving: [],
      awaited: [],
      databases: [{ name: 'main', index: 9, checksum: 'a', pages: 4, ...replica }],
    },
  });
  const third = (replica) => compareReplicas([member('1'), member('2'), member('3', replica)]).get('main').get('3').text;
  assert.equal(third({}), 'in sync');
  assert.equal(third({ index: 7, checksum: 'b' }), 'applying');
  assert.equal(third({ checksum: 'b' }), 'checksum mismatch');
  assert.equal(third({ fenced: 'corrupt' }), 'being repaired');
  assert.deepEqual(work([member('3', { transfer: { received: 1, total: 4 } })]), ['web-3 is receiving main: 25 %']);
  const archive = { size: 3_000_000, oldest: 1_777_630_830_000, holes: 2 };
  assert.match(describeArchive([member('1', {}, archive)]), /^2.9 MiB, back to .*2026.*, with 2 gaps\.$/);
  const encrypted = { ...archive, key_fingerprint: '0123456789abcdef'.repeat(4) };
  assert.match(describeArchive([member('1', {}, encrypted)]), /gaps\. Its key has the fingerprint 0123456789abcdef\.$/);
  assert.equal(describeArchive([member('1')]), '');
}

/** What the cards of apps say. */
async function appRows() {
  const { appSeverity, describeApp, describeJob, describeMachines, groupApps } = await load('apps.js');
  const names = { 1: 'a', 2: 'b' };
  const members = Object.entries(names).map(([id, name]) => ({ id, name, reachable: true }));
  const rows = (...apps) => describeMachines(groupApps(apps, [])[0], members);
  const headline = (apps, jobs = []) => describeApp(groupApps(apps, jobs)[0], names);
  const exits = [{ node: '1', time: 0, uptime_ms: 1500, reason: 'exit status: 3' }];
  const unreplicated = [{ node: '1', databases: ['/a.db'], files: [], truncated: false }];
  const app = { name: 'shop', single: true, service: true, state: 'running', node: '2', since: 0, standby: ['1'], ready: ['1'], exits, unreplicated };
  assert.match(headline([app]).text, /^shop is running on b since [^.]*\.$/);
  assert.equal(headline([{ ...app, state: 'down', node: null, standby: [] }]).text, 'shop is down.');
  const [standby, active] = rows(app);
  assert.match(standby.reasons[0], /^It exited at .*, after 1.5 s: exit status: 3$/);
  assert.equal(standby.reasons[1], 'Unreplicated databases: /a.db');
  assert.deepEqual([standby.role, standby.severity, active.role, active.severity, active.reasons], ['standby', 'busy', 'active', 'good', []]);

  const sound = { ...app, unreplicated: [] };
  assert.deepEqual(rows(sound)[0].reasons, []);
  assert.deepEqual(rows({ ...sound, releases: { 1: '42', 2: '41' } }).map(({ release }) => release), ['42', '41']);
  assert.equal(rows({ ...sound, moving_to: '1' })[0].role, 'destination');
  // The obstacle isn't repeated.
  const files = [{ node: '1', problem: 'its disk is full', skipped: [], more_skipped: 0, set_aside: [] }];
  const [full] = rows({ ...sound, exits: [], ready: [], files, obstacles: { 1: "its files aren't ready: its disk is full" } });
  assert.deepEqual([full.severity, full.state, full.reasons], ['bad', 'not ready', ["Its files aren't ready: its disk is full"]]);
  const faulty = { ...sound, faults: [{ node: '1', problem: 'it fails' }] };
  assert.equal(rows(faulty)[0].reasons[0], 'It fails');
  assert.equal(appSeverity({ ...sound, faults: [{ node: '1', problem: 'a hint', level: 'ok' }] }), 'good');
  const others = [{ ...sound, stopped: ['3'] }, { ...sound, files }, { ...sound, state: 'unknown' }];
  assert.equal(appSeverity({ ...sound, files: [{ ...files[0], problem: null, skipped: [{ path: '/a', reason: 'unreadable' }] }] }), 'bad');
  assert.deepEqual([sound, faulty, ...others].map(appSeverity), ['good', 'bad', 'busy', 'bad', 'bad']);

  // An app without `--single` has one card.
  const instance = { ...sound, single: false, standby: [], ready: [], exits: [] };
  const instances = [instance, { ...instance, node: '1', state: 'unhealthy' }];
  assert.deepEqual(headline(instances), { severity: 'bad', text: 'shop has 2 instances, 1 running.' });
  assert.deepEqual(rows(...instances).map(({ name, role, state }) => `${name} ${role} ${state}`), ['a instance unhealthy', 'b instance running']);

  // A job that runs is listed as an app too. A worker without its app, and a command without a name, aren't lost.
  const last = { node: '1', started: 0, ended: 2000, failed: true, result: 'exit status: 1' };
  const job = { name: 'shop.mail', app: 'shop', running: { node: '2', started: 0 }, last, last_success: 0, failures: 3 };
  const sidecar = (name, service, of = 'shop') => ({ ...instance, name, service, with: of });
  const groups = groupApps([sound, sidecar('shop.job', false), sidecar('shop.mail', false), sidecar('shop.queue', true), sidecar('x', true, 'blog')], [job]);
  assert.deepEqual(groups.map((group) => [group.instances[0].name, group.workers.length, group.jobs.length]), [['shop', 1, 1], ['shop.job', 0, 0], ['x', 0, 0]]);
  assert.deepEqual([headline([sound]).severity, headline([sound], [job]).severity], ['good', 'busy']);
  assert.match(describeJob(job, names).reasons.join('|'), /^3 runs in a row have failed\. The last success was at .*\|Running on b since /);
  assert.match(describeJob({ ...job, last: { ...last, failed: false } }, names).state, /^succeeded at .*, after 2.0 s$/);
  assert.equal(describeJob({ ...job, last: null }, names).state, 'none has ended yet');
}

/** A line neither crosses a gap nor falls to zero in it. */
async function gaps() {
  const { path } = await load('chart.js');
  assert.equal(path([null, 2, 0, null, 5, null]), 'M1 -2h0L2 0M4 -5h0');
}

module.exports = {
  statements,
  responses,
  values,
  saving,
  spreadsheets,
  searching,
  fileTypes,
  completions,
  browsing,
  editing,
  indenting,
  descriptions,
  appRows,
  gaps,
};
