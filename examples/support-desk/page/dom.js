// Minimal DOM helpers, in place of a framework. User text is only ever assigned to `textContent`.

/** @param {string} selector @param {ParentNode} [parent] */
export const $ = (selector, parent = document) => /** @type {HTMLElement} */ (parent.querySelector(selector));

/** @param {string} selector */
export const input = (selector) => /** @type {HTMLInputElement} */ ($(selector));

/**
 * Sets an element's text only if it changed, which preserves the user's selection.
 * @param {HTMLElement} element
 * @param {string} text
 */
export function setText(element, text) {
  if (element.textContent !== text) element.textContent = text;
}

/**
 * Wraps an action in an event handler that displays any error to the user. The handler ignores
 * events while the action is running, so a double click runs it once.
 * @param {() => unknown} action
 */
export function withErrorBanner(action) {
  let isRunning = false;
  return async (/** @type {Event} */ event) => {
    event.preventDefault();
    if (isRunning) return;
    isRunning = true;
    setText($("#problem"), "");
    try {
      await action();
    } catch (error) {
      setText($("#problem"), /** @type {Error} */ (error).message);
    } finally {
      isRunning = false;
    }
  };
}

/**
 * Renders one row per item. Existing rows are reused, so that a click during an update is not lost.
 * @template T
 * @param {string} list
 * @param {string} template
 * @param {readonly T[]} items
 * @param {(row: HTMLElement, item: T) => void} render
 */
export function renderRows(list, template, items, render) {
  const { children } = $(list);
  const { content } = /** @type {HTMLTemplateElement} */ ($(template));
  while (children.length > items.length) children[items.length].remove();
  while (children.length < items.length) $(list).append($("li", content).cloneNode(true));
  items.forEach((item, index) => render(/** @type {HTMLElement} */ (children[index]), item));
}
