// Runs the `ws` client from docs/guides/other-languages.md for many users, each of whom keeps
// sending messages to another.
//
// See snippet.py for the arguments and the output format.

import { readFileSync, writeFileSync } from "node:fs";

// Exit eventually even if the test dies without killing this process.
setTimeout(() => process.exit(1), 600_000).unref();
const [clientFile, url, usersFile] = process.argv.slice(2);
const program = readFileSync(clientFile, "utf8").split("\nconst [url,")[0];
// Patch the client: inject its console, and make `ws` public so that disconnects can be observed.
const changed = program.replaceAll("#", "").replace("class Client", "export const clientWith = (console) => class");
writeFileSync("changed.mjs", changed);
const { clientWith } = await import(`${process.cwd()}/changed.mjs`);

async function runUser({ user, to, token, pause }) {
  let isStopped = false;
  const log = (...words) => {
    const text = words.join(" ");
    console.log(Date.now(), user, text);
    isStopped ||= text.endsWith(': "stop"');
  };
  const Client = clientWith({ log });
  const client = new Client(url, token);
  let current = null;
  const set = (ws) => {
    if (current && !ws) log("lost");
    current = ws;
  };
  Object.defineProperty(client, "ws", { get: () => current, set });
  let sent = 0;
  while (!isStopped) {
    client.send(to, sent);
    sent += 1;
    await new Promise((resolve) => setTimeout(resolve, pause * 1000));
  }
  log("sent", sent);
}

JSON.parse(readFileSync(usersFile, "utf8")).forEach(runUser);
