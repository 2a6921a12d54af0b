// Shared lists, one per room. A list stays in memory once it is loaded, and is saved on SIGTERM.

import { createServer } from "node:http";
import { DatabaseSync } from "node:sqlite";

import { Server } from "socket.io";

const db = new DatabaseSync(`${process.env.DATA_DIR ?? "."}/lists.db`, { timeout: 5000 });
db.exec("CREATE TABLE IF NOT EXISTS lists (room TEXT PRIMARY KEY, items TEXT)");

/** @type {Map<string, string[]>} */
const lists = new Map();

/** @type {(room: string) => string[]} */
function load(room) {
  const row = db.prepare("SELECT items FROM lists WHERE room = ?").get(room);
  return row ? JSON.parse(String(row.items)) : [];
}

const http = createServer();
const io = new Server(http);

io.on("connection", (socket) => {
  const room = String(socket.handshake.query.room);
  const items = lists.getOrInsertComputed(room, load);
  socket.join(room);
  socket.emit("items", items);
  socket.on("add", (item, acknowledge) => {
    items.push(String(item));
    socket.to(room).emit("added", String(item));
    if (typeof acknowledge === "function") acknowledge();
  });
});

process.once("SIGTERM", () => {
  const save = db.prepare("REPLACE INTO lists VALUES (?, ?)");
  for (const [room, items] of lists) save.run(room, JSON.stringify(items));
  process.exit();
});

http.listen(Number(process.env.PORT ?? 3000), "127.0.0.1");
