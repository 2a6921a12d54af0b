// The example servers, as apps for `Cluster`.

import { execFileSync } from "node:child_process";

import { PYTHON, scratch, TOMCAT } from "./harness.js";

const HANDOFF = ["--handoff-path=/handoff"];

// uvicorn ignores PORT.
const uvicorn = (app) => ["sh", "-c", `exec "$0" -m uvicorn --app-dir fastapi --port "$PORT" ${app}`, PYTHON];

export const colyseus = {
  key: "path:3,path:2",
  flags: HANDOFF,
  command: [process.execPath, "colyseus/server.js"],
};

export const fastapi = { key: "path:2", command: uvicorn("main:app") };

export const fastapiInMemory = { key: "path:2", flags: HANDOFF, command: uvicorn("memory:app") };

export const hocuspocus = {
  key: "query:doc",
  command: [process.execPath, "hocuspocus/server.js"],
};

export const hocuspocusInMemory = {
  key: "query:doc",
  flags: HANDOFF,
  command: [process.execPath, "hocuspocus/memory.js"],
};

export const socketIoLists = { key: "query:room", command: ["npm", "start"] };

export const socketIo = {
  key: "query:room",
  command: [process.execPath, "socket.io/server.js"],
};

export const tldraw = {
  key: "path:2",
  flags: HANDOFF,
  command: [process.execPath, "tldraw/server.js"],
};

export const yjs = {
  key: "path:1",
  command: [process.execPath, "yjs/server.js"],
};

/** Compiles the `single` or `clustered` version of the desk. */
export function desk(t, version) {
  const cwd = scratch(t, "desk");
  const env = { CLASSPATH: ["classes", ...TOMCAT].join(":"), DELIVERY_SECRET: "for tests" };
  const sources = ["Main.java", `${version}/Desk.java`];
  execFileSync("javac", ["-d", "classes", ...sources], { cwd, env: { ...process.env, ...env } });
  const command = ["java", "-XX:TieredStopAtLevel=1", "Main"];
  // The default of two minutes is too slow for a test.
  const flags = ["--stateless", "--rebalance=2s"];
  // The JVM handles SIGTERM, and then exits with 143.
  return { key: "query:user", flags, command, cwd, env, status: 143 };
}
