// Dialogs and what is often in them, and messages that go by themselves.

import { reason } from './api.js';
import { button, fill, h } from './dom.js';

/** @typedef {import('./dom.js').Child} Child */

/**
 * What the main button of a dialog does. It may throw: the dialog stays, and shows the error.
 * @typedef {object} Action
 * @property {string} text
 * @property {(report: (text: string) => void, signal: AbortSignal) => unknown} run `report` shows progress
 * @property {boolean} [isDangerous]
 * @property {string} [confirm] what has to be typed first
 */

let dialogs = 0;

/**
 * Opens a dialog. Escape closes it, and cancels what it does.
 * @param {string} title
 * @param {Child[]} content
 * @param {Action} [action]
 * @returns {HTMLDialogElement}
 */
export function openDialog(title, content, action) {
  const message = h('p', { class: 'message', role: 'status' });
  const cancelled = new AbortController();
  dialogs += 1;
  const id = `dialog-${dialogs}`;
  const close = button(null, action ? 'Cancel' : 'Close', () => dialog.close());
  const typed = h('input', { autocomplete: 'off', spellcheck: 'false', oninput: () => allow() });
  const submit = h('button', { type: 'submit', class: action?.isDangerous ? 'danger' : 'primary' }, action?.text ?? '');
  const allow = () => {
    submit.disabled = 'blocked' in dialog.dataset || (!!action?.confirm && typed.value !== action.confirm);
  };
  const run = async (/** @type {SubmitEvent} */ event) => {
    event.preventDefault();
    if (!action || submit.disabled) return;
    submit.disabled = true;
    message.classList.remove('error');
    try {
      await action.run((text) => fill(message, text), cancelled.signal);
      dialog.close();
    } catch (why) {
      message.classList.add('error');
      fill(message, reason(why));
      allow();
    }
  };
  const form = h(
    'form',
    { onsubmit: run },
    h('h2', { id }, title),
    ...content,
    !!action?.confirm &&
      h('label', { class: 'field' }, h('span', {}, 'Type ', h('b', {}, action.confirm), ' to confirm'), typed),
    message,
    h('footer', {}, close, !!action && submit),
  );
  const dialog = h(
    'dialog',
    {
      'aria-labelledby': id,
      onclose: () => {
        cancelled.abort();
        dialog.remove();
      },
    },
    form,
  );
  allow();
  document.body.append(dialog);
  dialog.showModal();
  return dialog;
}

/**
 * Enables or disables the main button of a dialog whose action depends on a preview.
 * @param {HTMLDialogElement} dialog
 * @param {boolean} isReady
 */
export function setReady(dialog, isReady) {
  dialog.toggleAttribute('data-blocked', !isReady);
  dialog.querySelector('[type=submit]')?.toggleAttribute('disabled', !isReady);
}

/**
 * A field for the name of a database.
 * @param {string} value
 */
export function nameField(value) {
  const rule = '1 to 64 letters, digits, _, - or ., beginning with a letter, a digit or _';
  return h('input', {
    value,
    required: true,
    maxlength: 64,
    pattern: '[A-Za-z0-9_][A-Za-z0-9_.\\-]*',
    title: rule,
    autocomplete: 'off',
    spellcheck: 'false',
  });
}

/**
 * A message at the edge of the page.
 * @param {string} text
 * @param {'info' | 'error'} [kind]
 * @param {{ text: string, run: () => unknown }} [action] what can be done about it
 */
export function notify(text, kind = 'info', action = undefined) {
  const region = document.getElementById('notices');
  const close = button('cross', 'Dismiss', () => notice.remove(), { bare: true });
  const notice = h(
    'div',
    { class: `notice ${kind}`, role: kind === 'error' ? 'alert' : 'status' },
    h('span', {}, text),
    !!action &&
      button(null, action.text, () => {
        notice.remove();
        action.run();
      }),
    close,
  );
  region?.append(notice);
  if (kind === 'info') setTimeout(() => notice.remove(), action ? 20_000 : 6000);
}
