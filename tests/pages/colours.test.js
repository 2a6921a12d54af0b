// Node colors must match between the demo page and the dashboard.

import assert from "node:assert/strict";
import { it } from "node:test";

import * as dashboard from "../../src/serve/admin/page/dom.js";
import * as demo from "../../src/cli/serve/demo/page/dom.js";

/**
 * Returns the hue that `tint` assigns to a node.
 * @param {(element: any, id: string) => void} tint
 * @param {string} id
 */
function hueOf(tint, id) {
  let hue = "";
  tint({ classList: { toggle() {} }, style: { setProperty: (_, value) => (hue = value) } }, id);
  return Number(hue);
}

it("a node has the same color on both pages, regardless of the order in which nodes appear", () => {
  const ids = ["n8", "n2", "n1", "n7", "n3", "n6", "n5", "n4"];
  const hues = ids.map((id) => hueOf(dashboard.tint, id));
  assert.deepEqual(hues, ids.map((id) => hueOf(demo.tint, id)));
  assert.equal(new Set(hues).size, ids.length);
  // IDs without a small, unique numeric suffix also get distinct colors.
  const others = ["eu-1", "us-1", "a", "b", "ringpost-0", "n100"].map((id) => hueOf(dashboard.tint, id));
  assert.equal(new Set([...hues, ...others]).size, ids.length + others.length);
});
