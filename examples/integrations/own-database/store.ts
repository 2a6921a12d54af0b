// The app's own database, which knows nothing about Ringpost.

import { DatabaseSync } from "node:sqlite";

import type { UIMessage } from "ai";

const database = new DatabaseSync(process.env.DATABASE ?? "chats.db", { timeout: 5000 });
database.exec("CREATE TABLE IF NOT EXISTS chats (id TEXT PRIMARY KEY, owner TEXT, messages TEXT)");

/** Returns a chat's messages, or `undefined` if it belongs to another user. Creates a new chat. */
export function openChat(id: string, user: string): UIMessage[] | undefined {
  database.prepare("INSERT OR IGNORE INTO chats VALUES (?, ?, '[]')").run(id, user);
  const select = database.prepare("SELECT messages FROM chats WHERE id = ? AND owner = ?");
  const row = select.get(id, user);
  return row && JSON.parse(String(row.messages));
}

export function saveChat(id: string, messages: UIMessage[]) {
  database.prepare("UPDATE chats SET messages = ? WHERE id = ?").run(JSON.stringify(messages), id);
}
