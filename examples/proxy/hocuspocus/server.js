// A Hocuspocus server, which saves a document shortly after a change and when it is stopped.

import { DatabaseSync } from "node:sqlite";

import { Database } from "@hocuspocus/extension-database";
import { Server } from "@hocuspocus/server";

const db = new DatabaseSync(`${process.env.DATA_DIR ?? "."}/documents.db`, { timeout: 5000 });
db.exec("CREATE TABLE IF NOT EXISTS documents (name TEXT PRIMARY KEY, state BLOB)");

const database = new Database({
  async fetch({ documentName }) {
    const row = db.prepare("SELECT state FROM documents WHERE name = ?").get(documentName);
    return row ? /** @type {Uint8Array} */ (row.state) : null;
  },
  async store({ documentName, state }) {
    db.prepare("REPLACE INTO documents VALUES (?, ?)").run(documentName, state);
  },
});

const port = Number(process.env.PORT ?? 1234);
await new Server({ address: "127.0.0.1", port, extensions: [database] }).listen();
