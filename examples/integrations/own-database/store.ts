// The app's own database, which knows nothing about Ringpost.

import { DatabaseSync } from "node:sqlite";

import { isToolUIPart, type UIMessage } from "ai";

const database = new DatabaseSync(process.env.DATABASE ?? "chats.db", { timeout: 5000 });
database.exec("CREATE TABLE IF NOT EXISTS chats (id TEXT PRIMARY KEY, owner TEXT, messages TEXT)");

/** Returns a chat's messages, or `undefined` if it belongs to another user. Creates a new chat. */
export function openChat(id: string, user: string): UIMessage[] | undefined {
  database.prepare("INSERT OR IGNORE INTO chats VALUES (?, ?, '[]')").run(id, user);
  const select = database.prepare("SELECT messages FROM chats WHERE id = ? AND owner = ?");
  const row = select.get(id, user);
  return row && JSON.parse(String(row.messages));
}

/**
 * Saves a chat. Another device's copy of a message can have placeholders for large parts, so a
 * saved part changes only if it is a waiting tool call, or the user has edited its message.
 */
export function saveChat(id: string, messages: UIMessage[], editedId: string | undefined) {
  const row = database.prepare("SELECT messages FROM chats WHERE id = ?").get(id);
  const saved: UIMessage[] = JSON.parse(String(row?.messages));
  const byId = new Map(saved.map((message) => [message.id, message]));
  const merged = messages.map((message) => {
    const old = byId.get(message.id);
    if (!old) return message;
    if (old.role === "user") return message.id === editedId ? message : old;
    const parts = message.parts.map((part, index) => {
      const own = old.parts[index];
      return !own || (isToolUIPart(own) && !own.state.startsWith("output-")) ? part : own;
    });
    return { ...message, parts };
  });
  database.prepare("UPDATE chats SET messages = ? WHERE id = ?").run(JSON.stringify(merged), id);
}
