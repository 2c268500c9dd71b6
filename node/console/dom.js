// Makes elements. Whatever comes from users becomes text nodes and attributes, never markup: the page's policy forbids
// `innerHTML` and its like altogether.

/** @typedef {Node | string | number | null | undefined | false} Child */
/** @typedef {Record<string, string | number | boolean | null | undefined | ((event: any) => unknown)>} Attributes */

/**
 * An element with attributes, listeners (`onclick`) and children.
 * @template {keyof HTMLElementTagNameMap} K
 * @param {K} tag
 * @param {Attributes} [attributes] `true` sets one without a value; `false` and `null` leave it out
 * @param {...Child} children
 * @returns {HTMLElementTagNameMap[K]}
 */
export function h(tag, attributes = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) {
    if (typeof value === 'function') element.addEventListener(name.slice(2), value);
    else if (value === true) element.setAttribute(name, '');
    else if (value !== false && value !== null && value !== undefined) element.setAttribute(name, String(value));
  }
  element.append(...present(children));
  return element;
}

/**
 * Replaces what is in an element.
 * @param {Element} element
 * @param {...Child} children
 */
export function fill(element, ...children) {
  element.replaceChildren(...present(children));
}

/**
 * @param {Child[]} children
 * @returns {(Node | string)[]}
 */
function present(children) {
  return children
    .filter((child) => child !== null && child !== undefined && child !== false)
    .map((child) => (child instanceof Node ? child : String(child)));
}

const SVG = 'http://www.w3.org/2000/svg';

/**
 * An element of SVG.
 * @param {string} tag
 * @param {Record<string, string | number>} attributes
 * @param {...(SVGElement | string)} children
 * @returns {SVGElement}
 */
export function svg(tag, attributes, ...children) {
  const element = document.createElementNS(SVG, tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, String(value));
  element.append(...children);
  return element;
}

/** Outlines in a square of 16 by 16. */
const ICONS = {
  play: 'M5 3.2v9.6l7.6-4.8z',
  playAll: 'M3 3.2v9.6L8.6 8zM9 3.2v9.6L14.6 8z',
  stop: 'M4 4h8v8H4z',
  table: 'M2 3h12v10H2zM2 6.5h12M2 9.8h12M6.5 6.5V13',
  view: 'M1.5 8S4 3.8 8 3.8 14.5 8 14.5 8 12 12.2 8 12.2 1.5 8 1.5 8zM8 6.2a1.8 1.8 0 1 0 0 3.6 1.8 1.8 0 0 0 0-3.6z',
  column: 'M5.5 2.5h5v11h-5z',
  key: 'M5 5.5a2.5 2.5 0 1 1 0 5.0 2.5 2.5 0 0 1 0-5.0zM7.5 8h6v2.5M11 8v2',
  index: 'M2.5 3.5h7M2.5 8h5M2.5 12.5h7M12 5v6M10 9l2 2.2L14 9',
  trigger: 'M9 1.5 3.5 9h4l-.8 5.5L12.5 7h-4z',
  database: 'M2.5 4c0-2.6 11-2.6 11 0v8c0 2.6-11 2.6-11 0zM2.5 4c0 2.6 11 2.6 11 0M2.5 8c0 2.6 11 2.6 11 0',
  cluster:
    'M8 1.5a2 2 0 1 1 0 4 2 2 0 0 1 0-4zM3.5 10a2 2 0 1 1 0 4 2 2 0 0 1 0-4z' +
    'M12.5 10a2 2 0 1 1 0 4 2 2 0 0 1 0-4zM7 5.3l-2.6 4.9M9 5.3l2.6 4.9M5.5 12h5',
  sql: 'M2 3h12v10H2zM4.5 6l2 2-2 2M8 10.3h3.5',
  folder: 'M2 3.5h4.3L7.8 5H14v7.5H2z',
  file: 'M4 2h5l3 3v9H4zM9 2v3h3',
  refresh: 'M13 8a5 5 0 1 1-1.5-3.6M13 2.5v3h-3',
  plus: 'M8 3v10M3 8h10',
  cross: 'M4 4l8 8M12 4l-8 8',
  download: 'M8 2.5v7.5M4.8 7 8 10.2 11.2 7M3 13h10',
  upload: 'M8 10.5V3M4.8 6 8 2.8 11.2 6M3 13h10',
  trash: 'M3 4.5h10M6 4.5v-2h4v2M4.5 4.5l.6 9h5.8l.6-9',
  history: 'M3.2 5.5A5.2 5.2 0 1 1 2.8 8M3 2.8v2.9h2.9M8 5v3.3l2.2 1.3',
  json: 'M6 2.5C3.8 2.5 5.5 8 3 8c2.5 0 .8 5.5 3 5.5M10 2.5c2.2 0 .5 5.5 3 5.5-2.5 0-.8 5.5-3 5.5',
  undo: 'M6 3 3 6l3 3M3.3 6H10a3.4 3.4 0 0 1 0 6.8H6.5',
  plan: 'M3 2.5h4v3H3zM9 7h4v3H9zM9 11.5h4v3H9zM5 5.5v7.5h4M5 8.5h4',
  menu: 'M2.5 4.5h11M2.5 8h11M2.5 11.5h11',
  theme: 'M8 2.5a5.5 5.5 0 1 0 0 11zM8 2.5a5.5 5.5 0 0 1 0 11',
  check: 'M3 8.5l3.3 3.3L13 4.8',
  warning: 'M8 2 1.5 13.5h13zM8 6.5v3.3M8 11.5v.4',
  chevron: 'M6 4l4 4-4 4',
  search: 'M7 2.5a4.5 4.5 0 1 0 0 9 4.5 4.5 0 0 0 0-9zM10.3 10.3 14 14',
  help: 'M6 6a2 2 0 1 1 2.8 1.9c-.6.3-.8.7-.8 1.4M8 11.5v.4M8 1.8a6.2 6.2 0 1 0 0 12.4A6.2 6.2 0 0 0 8 1.8z',
  copy: 'M5.5 5.5h8v8h-8zM10.5 5.5v-3h-8v8h3',
  user: 'M8 2.5a2.8 2.8 0 1 0 0 5.6 2.8 2.8 0 0 0 0-5.6zM2.8 14c.4-3 2.4-4.3 5.2-4.3s4.8 1.3 5.2 4.3',
};

/** @typedef {keyof typeof ICONS} IconName */

/**
 * A decorative icon, hidden from screen readers.
 * @param {IconName} name
 */
export function icon(name) {
  return svg(
    'svg',
    { viewBox: '0 0 16 16', class: `icon icon-${name}`, 'aria-hidden': 'true' },
    svg('path', { d: ICONS[name] }),
  );
}

/**
 * A button with an icon and a text, or with a text for screen readers and the mouse alone.
 * @param {IconName | null} name
 * @param {string} text
 * @param {(event: MouseEvent) => unknown} onclick
 * @param {Attributes & { bare?: boolean }} [attributes] `bare`: the text isn't shown
 */
export function button(name, text, onclick, attributes = {}) {
  const { bare = false, ...rest } = attributes;
  const label = bare ? { 'aria-label': text, title: text } : {};
  const made = h('button', { type: 'button', ...label, ...rest, onclick }, name && icon(name), !bare && text);
  if (bare) made.classList.add('bare');
  return made;
}

/** @param {string} colour a class of style.css */
export function dot(colour) {
  return h('i', { class: `dot ${colour}`, 'aria-hidden': 'true' });
}

/**
 * A text of the node, with what it has in backticks as code.
 * @param {string} text
 */
export function prose(text) {
  return h('span', {}, ...text.split(/`([^`]+)`/).map((part, at) => (at % 2 ? h('code', {}, part) : part)));
}
