// Runs ours.js in Node.
//
// Usage: ours.mjs CLIENT_FILE URL USERS_FILE INTRUDER_FILE

import { readFileSync } from "node:fs";
import { WebSocket } from "ws";

import { intrude, runUser } from "./ours.js";

// Exit eventually even if the test dies without killing this process.
setTimeout(() => process.exit(1), 600_000).unref();
const [clientFile, url, usersFile, intruderFile] = process.argv.slice(2);
const { connect } = await import(clientFile);
const read = (file) => JSON.parse(readFileSync(file, "utf8"));
for (const user of read(usersFile)) runUser(connect, { url, WebSocket }, user);
intrude(connect, { url, WebSocket }, read(intruderFile));
