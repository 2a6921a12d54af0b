// The tree that `useAssistantUiSync` imports. examples/integrations tests it with assistant-ui.

import assert from "node:assert/strict";
import { test } from "node:test";

import { combine } from "../src/ai/assistant-ui.js";

const words = (list) => list.split(" ").filter(Boolean);
const message = (id) => ({ id, role: id[0] === "a" ? "assistant" : "user", parts: [] });
/** `u1>a1` is `a1` with the parent `u1`. A trailing `!` marks a withdrawn response. */
const items = (list) =>
  words(list).map((word) => {
    const [, parentId = null, id, mark] = /^(?:(\w+)>)?(\w+)(!?)$/.exec(word);
    return { parentId, message: message(id), isWithdrawn: mark === "!" };
  });

const cases = {
  "the room's other branches are added in the room's order": {
    page: "u1 a2",
    room: "u1 u1>a1 u1>a2 u2 u2>a3",
    held: "u1 u1>a2",
    result: "u1 u1>a1 u1>a2 u2 u2>a3",
  },
  "a branch that only the runtime has stays": {
    page: "u2 a2",
    room: "u2 u2>a2",
    held: "u1 u1>a1 u2 u2>a2",
    result: "u2 u2>a2 u1 u1>a1",
  },
  "a withdrawn response is removed together with its prompt": {
    page: "u2 a2",
    room: "u1 u1>a1! u2 u2>a2",
    held: "u1 u1>a1",
    result: "u2 u2>a2",
  },
  "a withdrawn regeneration leaves the prompt and the earlier response": {
    page: "u2 a3",
    room: "u1 u1>a1 u1>a2! u2 u2>a3",
    result: "u1 u1>a1 u2 u2>a3",
  },
  "a withdrawn response stays if the chat has continued from it": {
    page: "u3",
    room: "u1 u1>a1! a1>u2 u3",
    result: "u1 u1>a1 a1>u2 u3",
  },
  "messages that the page has deleted do not become a branch": {
    page: "u1 a2",
    room: "u1 u1>a1 a1>u2 u2>a2",
    result: "u1 u1>a2",
  },
  "messages that the page has cut off do not return": {
    page: "u1",
    room: "u1 u1>a1 a1>u2",
    result: "u1",
  },
  "a branch whose beginning is not loaded is left out": {
    page: "u3 a3",
    room: "u1>a1 a1>u2 a0>u3 u3>a3",
    result: "u3 u3>a3",
  },
};

for (const [name, { page, room, held = "", result }] of Object.entries(cases)) {
  test(name, () => {
    const tree = combine(words(page).map(message), items(room), items(held));
    const edgeOf = ({ parentId, message: { id } }) => (parentId ? `${parentId}>${id}` : id);
    assert.deepEqual(tree.map(edgeOf), words(result));
  });
}
