// What is in a database: tables, views, their columns, indexes and triggers.

/** @typedef {import('./api.js').Api} Api */
/**
 * @typedef {object} Column
 * @property {string} name
 * @property {string} type
 * @property {boolean} isKey part of the primary key
 * @property {number} keyPosition in the primary key, from 1
 * @property {boolean} isRequired NOT NULL
 * @property {string | null} fallback its default, as SQL
 * @property {boolean} isGenerated
 */

/** @typedef {{ name: string, sql: string | null }} Part an index or a trigger */
/**
 * A column of foreign key `id`; `to` is null for the primary key.
 * @typedef {{ id: number, column: string, table: string, to: string | null, onDelete: string, onUpdate: string }} Reference
 */

/**
 * @typedef {object} Relation
 * @property {'table' | 'view'} type
 * @property {string} name
 * @property {string} sql
 * @property {Column[]} columns
 * @property {string | null} fault why its columns aren't known
 * @property {Part[]} indexes
 * @property {Part[]} triggers
 * @property {Reference[]} references
 * @property {boolean} isVirtual
 * @property {boolean} isShadow a virtual table keeps its own data there
 */

/** @typedef {{ database: string, relations: Relation[] }} Schema */

/** Hidden columns of virtual tables are 1, generated ones 2 and 3. */
const COLUMNS =
  'SELECT name, type, "notnull", dflt_value, pk, hidden FROM pragma_table_xinfo(?) WHERE hidden <> 1 ORDER BY cid';
const ALL_COLUMNS = `SELECT m.name, p.name, p.type, p."notnull", p.dflt_value, p.pk, p.hidden
  FROM sqlite_schema m JOIN pragma_table_xinfo(m.name) p WHERE m.type IN ('table', 'view') AND p.hidden <> 1
  ORDER BY m.rowid, p.cid`;
const REFERENCES = `SELECT m.name, k."from", k."table", k."to", k.on_delete, k.on_update, k.id FROM sqlite_schema m
  JOIN pragma_foreign_key_list(m.name) k WHERE m.type = 'table' ORDER BY k.id, k.seq`;
const SHADOWS = "SELECT name FROM pragma_table_list WHERE type = 'shadow'";

/**
 * @param {import('./value.js').Value[]} row
 * @returns {Column}
 */
function column([name, type, required, fallback, key, hidden]) {
  return {
    name: String(name),
    type: String(type ?? ''),
    isKey: Number(key) > 0,
    keyPosition: Number(key),
    isRequired: Number(required) === 1,
    fallback: fallback === null || fallback === undefined ? null : String(fallback),
    isGenerated: Number(hidden) > 1,
  };
}

/**
 * Reads the schema of a database.
 * @param {Api} api
 * @param {string} database
 * @returns {Promise<Schema>}
 */
export async function readSchema(api, database) {
  const parts = await api.rows(
    database,
    `SELECT type, name, tbl_name, sql FROM sqlite_schema
    WHERE name NOT LIKE 'sqlite\\_%' ESCAPE '\\' OR type = 'index' ORDER BY type = 'view', name COLLATE NOCASE`,
  );
  const shadows = new Set((await api.rows(database, SHADOWS)).map(([name]) => name));
  /** @type {Relation[]} */
  const relations = [];
  for (const [type, name, , sql] of parts) {
    if (type !== 'table' && type !== 'view') continue;
    relations.push({
      type,
      name: String(name),
      sql: String(sql ?? ''),
      columns: [],
      fault: null,
      indexes: [],
      triggers: [],
      references: [],
      isShadow: shadows.has(name),
      isVirtual: /^\s*create\s+virtual\b/i.test(String(sql)),
    });
  }
  // SQLite's names are the same in upper and lower case.
  const named = new Map(relations.map((relation) => [relation.name.toLowerCase(), relation]));
  for (const [type, name, of, sql] of parts) {
    const relation = named.get(String(of).toLowerCase());
    const part = { name: String(name), sql: sql === null || sql === undefined ? null : String(sql) };
    if (type === 'index') relation?.indexes.push(part);
    if (type === 'trigger') relation?.triggers.push(part);
  }
  for (const [of, from, table, to, onDelete, onUpdate, id] of await api.rows(database, REFERENCES)) {
    const reference = {
      column: String(from),
      table: String(table),
      to: to ? String(to) : null,
      onDelete: String(onDelete),
      onUpdate: String(onUpdate),
      id: Number(id),
    };
    named.get(String(of).toLowerCase())?.references.push(reference);
  }
  try {
    for (const [of, ...row] of await api.rows(database, ALL_COLUMNS)) {
      named.get(String(of).toLowerCase())?.columns.push(column(row));
    }
  } catch {
    // One view that names what isn't there fails the query for all.
    await Promise.all(
      relations.map(async (relation) => {
        try {
          relation.columns = (await api.rows(database, COLUMNS, [relation.name])).map(column);
        } catch (why) {
          relation.fault = why instanceof Error ? why.message : String(why);
        }
      }),
    );
  }
  return { database, relations };
}
