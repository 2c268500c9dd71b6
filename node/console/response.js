// Parses an SQL response of the HTTP API as it streams in: `{"results":[{"columns":…,"values":[[…],…]},…],…}`. Rows are
// handed over one by one, so a response of any size needs no more memory than the caller keeps. JSON.parse would
// round integers beyond 2^53, and take 1.0 for 1; here the digits decide (see value.js).

/** @typedef {import('./value.js').Value} Value */

/**
 * A result's metadata.
 * @typedef {object} Summary
 * @property {string} [error]
 * @property {string[]} [columns]
 * @property {string[]} [types]
 * @property {bigint} [rows_affected]
 * @property {bigint} [last_insert_id]
 * @property {number} [time]
 * @property {bigint} [raft_index] the log entry of what was written
 */

/**
 * Receives results as they are parsed.
 * @typedef {object} ResultSink
 * @property {(columns: string[], types: string[]) => void} columns a result with rows begins
 * @property {(row: Value[]) => void} row
 * @property {(summary: Summary) => void} end a result has ended
 */

/** @typedef {Record<string, unknown>} Fields */

/**
 * An array or an object that has begun and not ended.
 * @typedef {object} Open
 * @property {unknown[] | null} items of an array
 * @property {Fields} fields of an object
 * @property {string} key the one whose value comes next
 * @property {'' | 'rows' | 'row' | 'blob' | 'result'} role
 */

const QUOTE = 34;
const BACKSLASH = 92;
/** What may come between two tokens: space, comma, colon. */
const BETWEEN = new Set([32, 10, 13, 9, 44, 58]);

export class ResponseParser {
  /** @param {ResultSink} sink */
  constructor(sink) {
    this.sink = sink;
    this.text = '';
    /** Chunks that are buffered until parsing is worthwhile. @type {string[]} */
    this.later = [];
    this.laterLength = 0;
    /** @type {Open[]} */
    this.open = [];
    /** The top-level fields, once the response is complete. @type {Summary | null} */
    this.trailer = null;
    this.hasColumns = false;
  }

  /**
   * Takes the next piece of the text.
   * @param {string} piece
   */
  take(piece) {
    this.later.push(piece);
    this.laterLength += piece.length;
    // A long value comes in many pieces. Rescanning it for each would take quadratic time.
    if (this.laterLength >= this.text.length) this.read();
  }

  /**
   * There is nothing more.
   * @returns {Summary} the top-level fields
   */
  finish() {
    this.read();
    if (!this.trailer) throw new Error('The response was cut off before the last row. Try again.');
    return this.trailer;
  }

  read() {
    const text = this.text + this.later.join('');
    this.later = [];
    this.laterLength = 0;
    let at = 0;
    for (;;) {
      while (BETWEEN.has(text.charCodeAt(at))) at += 1;
      const end = this.token(text, at);
      if (end === at) break;
      at = end;
    }
    this.text = text.slice(at);
  }

  /**
   * Takes the token at an offset, if all of it is there.
   * @param {string} text
   * @param {number} at
   * @returns {number} where it ends
   */
  token(text, at) {
    const first = text[at];
    switch (first) {
      case undefined:
        return at;
      case '[':
      case '{':
        this.begin(first === '[');
        return at + 1;
      case ']':
      case '}':
        this.end();
        return at + 1;
      case '"': {
        const end = endOfString(text, at);
        if (end < 0) return at;
        const raw = text.slice(at, end);
        const value = raw.includes('\\') ? /** @type {string} */ (JSON.parse(raw)) : raw.slice(1, -1);
        const open = this.open[this.open.length - 1];
        if (open && !open.items && open.key === '') open.key = value;
        else this.put(value);
        return end;
      }
      default: {
        let end = at;
        while (end < text.length && !endsScalar(text.charCodeAt(end))) end += 1;
        // A number may continue.
        if (end === text.length) return at;
        this.put(this.scalar(text.slice(at, end)));
        return end;
      }
    }
  }

  /** @param {string} text */
  scalar(text) {
    if (text === 'null') return null;
    if (text === 'true' || text === 'false') return text === 'true';
    if (!/^-?\d/.test(text)) throw new Error(`Malformed response from the node: ${text.slice(0, 80)}`);
    if (this.open[this.open.length - 1]?.role === 'blob' || /[.eE]/.test(text)) return Number(text);
    return BigInt(text);
  }

  /** @param {boolean} isArray */
  begin(isArray) {
    const parent = this.open[this.open.length - 1];
    /** @type {Open['role']} */
    let role = '';
    if (parent?.role === 'result' && parent.key === 'values') {
      role = 'rows';
      this.announce(parent.fields);
    } else if (parent?.role === 'rows') {
      role = 'row';
    } else if (parent?.role === 'row') {
      role = 'blob';
    } else if (!isArray && this.open.length === 2) {
      role = 'result';
      this.hasColumns = false;
    }
    this.open.push({ items: isArray ? [] : null, fields: {}, key: '', role });
  }

  end() {
    const ended = this.open.pop();
    if (!ended) throw new Error('Malformed response from the node: unbalanced brackets.');
    switch (ended.role) {
      case 'row':
        this.sink.row(/** @type {Value[]} */ (ended.items));
        break;
      case 'blob':
        this.put(Uint8Array.from(/** @type {number[]} */ (ended.items)));
        break;
      case 'result':
        this.announce(ended.fields);
        this.sink.end(summary(ended.fields));
        break;
      default:
        if (this.open.length === 0) this.trailer = summary(ended.fields);
        else this.put(ended.items ?? ended.fields);
    }
    const parent = this.open[this.open.length - 1];
    if (parent && !parent.items) parent.key = '';
  }

  /**
   * Reports the columns before the first row.
   * @param {Fields} fields
   */
  announce(fields) {
    if (this.hasColumns || !fields.columns) return;
    this.hasColumns = true;
    this.sink.columns(/** @type {string[]} */ (fields.columns), /** @type {string[]} */ (fields.types ?? []));
  }

  /** @param {unknown} value */
  put(value) {
    const parent = this.open[this.open.length - 1];
    if (!parent) return;
    if (parent.items) {
      parent.items.push(value);
    } else {
      parent.fields[parent.key] = value;
      parent.key = '';
    }
  }
}

/**
 * @param {Fields} fields
 * @returns {Summary}
 */
function summary(fields) {
  return /** @type {Summary} */ (fields);
}

/**
 * Space, comma, `]`, `}`.
 * @param {number} code
 */
function endsScalar(code) {
  return code <= 32 || code === 44 || code === 93 || code === 125;
}

/**
 * Where the string ends that begins there; -1 if it isn't all there.
 * @param {string} text
 * @param {number} at
 */
function endOfString(text, at) {
  let end = at + 1;
  for (;;) {
    end = text.indexOf('"', end);
    if (end < 0) return -1;
    let slashes = 0;
    while (text.charCodeAt(end - 1 - slashes) === BACKSLASH) slashes += 1;
    if (slashes % 2 === 0 && text.charCodeAt(end) === QUOTE) return end + 1;
    end += 1;
  }
}
