// Values of SQLite: each of its types is one of JavaScript's, so that none is taken for another.

/**
 * INTEGER is a bigint, which keeps all 64 bits; REAL a number, TEXT a string, BLOB bytes.
 * @typedef {null | bigint | number | string | Uint8Array} Value
 */

/** @typedef {'null' | 'integer' | 'real' | 'text' | 'blob'} Kind */

/**
 * @param {Value} value
 * @returns {Kind}
 */
export function kindOf(value) {
  switch (typeof value) {
    case 'bigint':
      return 'integer';
    case 'number':
      return 'real';
    case 'string':
      return 'text';
    default:
      return value === null ? 'null' : 'blob';
  }
}

/**
 * A REAL as SQLite writes it: never without a point or an exponent, so that it isn't taken for an INTEGER.
 * @param {number} value
 */
export function real(value) {
  if (!Number.isFinite(value)) return value > 0 ? '9e999' : '-9e999';
  const text = Object.is(value, -0) ? '-0' : String(value);
  return /[.e]/.test(text) ? text : `${text}.0`;
}

/**
 * @param {Uint8Array} bytes
 * @param {number} [most] how many bytes are written; all by default
 */
export function hex(bytes, most = bytes.length) {
  let text = '';
  for (let at = 0; at < Math.min(bytes.length, most); at += 1) {
    text += /** @type {number} */ (bytes[at]).toString(16).padStart(2, '0');
  }
  return text;
}

/**
 * A value as text: NULL is empty, a BLOB the literal `x'…'`.
 * @param {Value} value
 */
export function plain(value) {
  if (value === null) return '';
  if (typeof value === 'number') return real(value);
  return value instanceof Uint8Array ? `x'${hex(value)}'` : String(value);
}

/**
 * A value as the HTTP API takes it for a parameter. JSON.stringify knows neither 64 bits nor 1.0.
 * @param {Value} value
 */
export function json(value) {
  if (value === null) return 'null';
  if (typeof value === 'string') return JSON.stringify(value);
  if (value instanceof Uint8Array) return `[${value.join(',')}]`;
  return typeof value === 'number' ? real(value) : String(value);
}

const RANK = { null: 0, integer: 1, real: 1, text: 2, blob: 3 };

/**
 * The order of SQLite: NULL, numbers, texts, BLOBs.
 * @param {Value} one
 * @param {Value} other
 * @returns {number}
 */
export function compare(one, other) {
  const rank = RANK[kindOf(one)] - RANK[kindOf(other)];
  if (rank !== 0 || one === null || other === null) return rank;
  if (one instanceof Uint8Array && other instanceof Uint8Array) {
    const end = Math.min(one.length, other.length);
    for (let at = 0; at < end; at += 1) {
      const difference = /** @type {number} */ (one[at]) - /** @type {number} */ (other[at]);
      if (difference !== 0) return difference;
    }
    return one.length - other.length;
  }
  return one < other ? -1 : Number(one > other);
}

/**
 * Whether two values are equal, and of one type.
 * @param {Value} one
 * @param {Value} other
 */
export function isSame(one, other) {
  return kindOf(one) === kindOf(other) && compare(one, other) === 0;
}

/**
 * @param {Value[]} one
 * @param {Value[]} other
 */
export function isSameRow(one, other) {
  return one.length === other.length && one.every((value, at) => isSame(value, other[at] ?? null));
}

/**
 * What a person typed, as the value that it looks like.
 * @param {string} text
 * @returns {Value}
 */
export function guess(text) {
  if (/^[+-]?\d+$/.test(text)) {
    const integer = BigInt(text);
    return BigInt.asIntN(64, integer) === integer ? integer : Number(text);
  }
  return /^[+-]?(\d+\.?\d*|\.\d+)(e[+-]?\d+)?$/i.test(text) ? Number(text) : text;
}

/**
 * The value that a literal of SQL stands for, as `quote()` writes it.
 * @param {string} text
 * @returns {Value}
 */
export function literal(text) {
  if (text === 'NULL') return null;
  if (text.startsWith("'")) return text.slice(1, -1).replaceAll("''", "'");
  if (/^x'/i.test(text)) return unhex(text.slice(2, -1));
  return /^-?\d+$/.test(text) ? BigInt(text) : Number(text);
}

/**
 * The bytes of hexadecimal digits; `null` if it has others.
 * @param {string} digits
 */
export function unhex(digits) {
  if (!/^([0-9a-f]{2})*$/i.test(digits)) return null;
  return Uint8Array.from(digits.match(/../g) ?? [], (pair) => parseInt(pair, 16));
}

const UNITS = ['bytes', 'KiB', 'MiB', 'GiB', 'TiB'];

/**
 * A size for people.
 * @param {number} bytes
 */
export function size(bytes) {
  let unit = 0;
  let amount = bytes;
  while (amount >= 1024 && unit < UNITS.length - 1) {
    amount /= 1024;
    unit += 1;
  }
  return `${unit === 0 || amount >= 100 ? Math.round(amount).toLocaleString('en') : amount.toFixed(1)} ${UNITS[unit]}`;
}

/**
 * A number with its noun.
 * @param {number | bigint} number
 * @param {string} noun
 * @param {string} [many]
 */
export function count(number, noun, many = `${noun}s`) {
  return `${number.toLocaleString('en')} ${Number(number) === 1 ? noun : many}`;
}

/** Quotes a table's name for a comma-separated list. @param {string} name */
export function listItem(name) {
  return /^"|,/.test(name) ? `"${name.replaceAll('"', '""')}"` : name;
}
