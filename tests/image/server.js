// The app that the tests of deploy/proxy run. It counts the visits to each room, and saves them only
// when it exits, to the directory in STORE. A second copy of a room, or a kill, loses visits.

import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { createServer } from "node:http";
import { join } from "node:path";

const SAVE_MS = 1000;
const rooms = new Map();
const fileOf = (room) => join(process.env.STORE, room);
const load = (room) => (existsSync(fileOf(room)) ? Number(readFileSync(fileOf(room), "utf8")) : 0);

function saveAndExit() {
  setTimeout(() => {
    for (const [room, visits] of rooms) writeFileSync(fileOf(room), String(visits));
    process.exit(0);
  }, SAVE_MS);
}

// A second SIGTERM kills it unsaved.
process.once("SIGTERM", saveAndExit);

createServer(({ url, headers, socket }, response) => {
  if (url === "/exit") saveAndExit();
  const room = headers["ringpost-key"];
  if (room) rooms.set(room, (rooms.get(room) ?? load(room)) + 1);
  response.end(JSON.stringify({ visits: rooms.get(room), headers, listensOn: socket.server.address().address }));
}).listen(process.env.PORT, process.env.HOST);
