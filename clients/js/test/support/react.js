// Renders React into a simulated DOM. Import this module before anything that checks for
// `document`.

import { Window } from "happy-dom";
import { createElement, StrictMode } from "react";

globalThis.window = new Window();
globalThis.document = window.document;

export const { createRoot, hydrateRoot } = await import("react-dom/client");

/** Renders an element in StrictMode until the test ends. */
export function mount(t, element) {
  const container = document.body.appendChild(document.createElement("div"));
  const root = createRoot(container);
  const render = (element) => root.render(createElement(StrictMode, null, element));
  render(element);
  t.after(() => root.unmount());
  return { container, render, unmount: () => root.unmount() };
}
