// A chat server for a single process. It has no adapter, and only checks each client's key.

import { readFileSync } from "node:fs";
import { createServer } from "node:http";

import { Server } from "socket.io";

import { isRoutedBy } from "../key.js";

const page = readFileSync(new URL("index.html", import.meta.url));
const http = createServer((request, response) => {
  if (request.url === "/healthz") return response.writeHead(204).end();
  response.setHeader("Content-Type", "text/html").end(page);
});
const io = new Server(http);

io.use(({ handshake: { query, headers } }, next) => {
  next(isRoutedBy(query.room, headers["ringpost-key"]) ? undefined : new Error("wrong key"));
});

io.on("connection", (socket) => {
  const { room } = socket.handshake.query;
  socket.join(room);
  socket.on("chat", (text) => io.to(room).emit("chat", text));
});

http.listen(process.env.PORT ?? 3000, "127.0.0.1");
