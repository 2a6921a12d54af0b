// A plain-text editor for /?server=ws://127.0.0.1:7001&doc=notes. It knows nothing of Ringpost.

import { simpleDiffString } from "lib0/diff";
import { WebsocketProvider } from "y-websocket";
import * as Y from "yjs";

const query = new URLSearchParams(location.search);
const server = query.get("server") ?? "ws://127.0.0.1:7001";
const doc = new Y.Doc();
const text = doc.getText();
// This connects to SERVER/DOC. Without `disableBc`, tabs would also sync through the browser.
const provider = new WebsocketProvider(server, query.get("doc") ?? "notes", doc, {
  disableBc: true,
});

const editor = document.querySelector("textarea");
editor.oninput = () => {
  const { index, remove, insert } = simpleDiffString(text.toString(), editor.value);
  doc.transact(() => {
    text.delete(index, remove);
    text.insert(index, insert);
  });
};
text.observe(({ delta, transaction }) => {
  if (transaction.local) return;
  let index = 0;
  for (const { retain = 0, insert = "", delete: remove = 0 } of delta) {
    index += retain;
    editor.setRangeText(insert, index, index + remove, "preserve");
    index += insert.length;
  }
});

function showStatus() {
  const editors = provider.awareness.getStates().size;
  const status = provider.wsconnected ? `Connected. Editors: ${editors}` : "Reconnecting…";
  document.querySelector("[role=status]").textContent = status;
}
provider.on("status", showStatus);
provider.awareness.on("change", showStatus);
// After a reconnect, editors ignore each other's old presence, which Yjs renews only every 15 s.
provider.on("sync", () => provider.awareness.setLocalStateField("editing", true));
