// Runs ours.js in Node.
//
// Arguments: file of the JavaScript client, URL, file with the users, file with the intruder.

import { readFileSync } from "node:fs";
import { WebSocket } from "ws";

import { intrude, live } from "./ours.js";

// Ends this process if the test has died.
setTimeout(() => process.exit(1), 600_000).unref();
const [clientFile, url, usersFile, intruderFile] = process.argv.slice(2);
const { connect } = await import(clientFile);
const read = (file) => JSON.parse(readFileSync(file, "utf8"));
for (const user of read(usersFile)) live(connect, { url, WebSocket }, user);
intrude(connect, { url, WebSocket }, read(intruderFile));
