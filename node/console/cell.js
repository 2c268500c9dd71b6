// One value in full, and a way to change it.

import { button, h } from './dom.js';
import { notify, openDialog } from './dialog.js';
import { save } from './save.js';
import { hex, kindOf, plain, size, unhex } from './value.js';

/** @typedef {import('./value.js').Value} Value */
/** @typedef {import('./value.js').Kind} Kind */

/** Longer values are shown as their beginning, and can only be saved. */
const MAX_SHOWN = 500_000;
/** Bytes of a BLOB that are shown. */
const MAX_BYTES = 16_384;
/** @type {Kind[]} */
const KINDS = ['text', 'integer', 'real', 'blob', 'null'];

/**
 * Shows a value.
 * @param {string} column
 * @param {Value} value
 * @param {((value: Value) => Promise<unknown>) | null} store replaces the value, if the user may
 */
export function showValue(column, value, store) {
  const isBlob = value instanceof Uint8Array;
  const text = isBlob ? '' : plain(value);
  const isComplete = isBlob ? value.length <= MAX_BYTES : text.length <= MAX_SHOWN;
  const canChange = store !== null && isComplete;
  const length = isBlob ? size(value.length) : `${text.length.toLocaleString('en')} characters`;
  const before = isBlob ? hex(value) : text;
  const field = h('textarea', {
    class: 'value',
    readonly: !canChange,
    autofocus: true,
    spellcheck: 'false',
    'aria-label': `Value of ${column}`,
    onkeydown: (/** @type {KeyboardEvent} */ event) => {
      // Enter also ends a word that is being composed, as in Chinese.
      if (event.key !== 'Enter' || event.shiftKey || event.isComposing || !canChange) return;
      event.preventDefault();
      field.form?.requestSubmit();
    },
  });
  field.value = isBlob && !canChange ? dump(value) : before.slice(0, MAX_SHOWN);
  const shown = field.value;
  const kinds = h(
    'select',
    {
      'aria-label': 'Type',
      onchange: () => {
        field.hidden = kinds.value === 'null';
      },
    },
    ...KINDS.map((kind) => {
      return h(
        'option',
        { value: kind, selected: kind === kindOf(value) },
        kind === 'blob' ? 'BLOB (hex)' : kind.toUpperCase(),
      );
    }),
  );
  field.hidden = value === null;
  const read = () => {
    const kind = /** @type {Kind} */ (kinds.value);
    if (kind === kindOf(value) && field.value === shown) return value;
    // A text field turns all line ends into \n.
    const typed = text.includes('\r\n') ? field.value.replaceAll('\n', '\r\n') : field.value;
    return parse(kind, typed);
  };
  const indent = () => {
    field.value = pretty(field.value) ?? field.value;
  };
  const tools = h(
    'p',
    { class: 'row-of-buttons' },
    !isBlob &&
      pretty(before) !== null &&
      button('json', 'Format JSON', indent),
    !!navigator.clipboard &&
      button('copy', 'Copy', () => navigator.clipboard.writeText(plain(value)).then(() => notify('Copied.'))),
    button('download', 'Download', () =>
      save([isBlob ? /** @type {Uint8Array<ArrayBuffer>} */ (value) : text], `${column}.${isBlob ? 'bin' : 'txt'}`),
    ),
  );
  const content = [
    h(
      'p',
      { class: 'faint' },
      canChange ? kinds : h('span', { class: `tag is-${kindOf(value)}` }, kindOf(value).toUpperCase()),
      ' ',
      value === null ? 'No value' : length,
      !isComplete && ' (truncated; download it to see all)',
      canChange && ' · Enter to apply, Shift+Enter for a new line',
    ),
    isBlob && imagePreview(value),
    field,
    value !== null && tools,
  ];
  openDialog(column, content, canChange ? { text: 'Apply', run: () => store(read()) } : undefined);
}

/**
 * JSON with a line for each part, all digits of its numbers as they were; `null` if a text is none, or has no parts.
 * @param {string} text
 */
export function pretty(text) {
  if (!/^\s*[[{]/.test(text)) return null;
  try {
    JSON.parse(text);
  } catch {
    return null;
  }
  let depth = 0;
  const line = () => `\n${'  '.repeat(depth)}`;
  const parts = text.match(/"(?:[^"\\]|\\.)*"|[[\]{},:]|[^\s"[\]{},:]+/g) ?? [];
  return parts
    .map((part, at) => {
      const isEmpty = /^[[{]$/.test(parts[at - 1] ?? '');
      switch (part) {
        case '{':
        case '[':
          depth += 1;
          return part + (/^[\]}]$/.test(parts[at + 1] ?? '') ? '' : line());
        case '}':
        case ']':
          depth -= 1;
          return (isEmpty ? '' : line()) + part;
        case ',':
          return part + line();
        case ':':
          return ': ';
        default:
          return part;
      }
    })
    .join('');
}

/** The magic numbers of image formats, in hexadecimal. @type {[RegExp, string][]} */
const IMAGE_SIGNATURES = [
  [/^89504e470d0a1a0a/, 'image/png'],
  [/^ffd8ff/, 'image/jpeg'],
  [/^47494638/, 'image/gif'],
  [/^52494646.{8}57454250/, 'image/webp'],
];

/**
 * Shows a BLOB as an image, if it is one.
 * @param {Uint8Array} bytes
 */
function imagePreview(bytes) {
  const kind = IMAGE_SIGNATURES.find(([begin]) => begin.test(hex(bytes, 12)))?.[1];
  if (!kind) return null;
  const blob = new Blob([/** @type {Uint8Array<ArrayBuffer>} */ (bytes)], { type: kind });
  const address = URL.createObjectURL(blob);
  const drop = () => URL.revokeObjectURL(address);
  return h('img', {
    class: 'picture',
    src: address,
    alt: `Image preview (${kind})`,
    onload: drop,
    onerror: drop,
  });
}

/**
 * What was typed, as a value of a type.
 * @param {Kind} kind
 * @param {string} text
 * @returns {Value}
 */
export function parse(kind, text) {
  const bare = text.trim();
  switch (kind) {
    case 'null':
      return null;
    case 'text':
      return text;
    case 'integer': {
      const integer = /^[+-]?\d+$/.test(bare) ? BigInt(bare) : null;
      if (integer !== null && BigInt.asIntN(64, integer) === integer) return integer;
      throw new Error(
        `“${bare}” is not a valid INTEGER. Enter a 64-bit integer, or choose another type.`,
      );
    }
    case 'real': {
      const number = Number(bare);
      if (bare !== '' && !Number.isNaN(number)) return number;
      throw new Error(`“${bare}” is not a valid REAL. Enter a number such as 1.5, or choose another type.`);
    }
    case 'blob': {
      const bytes = unhex(bare.replace(/\s/g, ''));
      if (bytes) return bytes;
      throw new Error('This is not a valid BLOB. Enter two hex digits per byte, such as 00ff.');
    }
  }
}

/**
 * The bytes of a BLOB, sixteen to a line, with the letters that they stand for.
 * @param {Uint8Array} bytes
 */
function dump(bytes) {
  const lines = [];
  for (let at = 0; at < Math.min(bytes.length, MAX_BYTES); at += 16) {
    const line = bytes.subarray(at, at + 16);
    const digits = hex(line).replace(/../g, '$& ').padEnd(48);
    const letters = String.fromCharCode(...line).replace(/[^ -~]/g, '·');
    lines.push(`${at.toString(16).padStart(6, '0')}  ${digits} ${letters}`);
  }
  return lines.join('\n');
}
