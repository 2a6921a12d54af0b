// The example servers, as apps for `Cluster`.

import { execFileSync } from "node:child_process";

import { scratch, TOMCAT } from "./harness.js";

/** For apps that work with the default `--rebalance`, which is too slow for a test. */
const SOON = "2s";

export const colyseus = {
  key: "path:3,path:2",
  rebalance: "never",
  command: [process.execPath, "colyseus/server.js"],
};

export const socketIo = {
  key: "query:room",
  rebalance: SOON,
  command: [process.execPath, "socket.io/server.js"],
};

export const yjs = {
  key: "path:1",
  rebalance: "never",
  command: [process.execPath, "yjs/server.js"],
};

/** Compiles the `single` or `clustered` version of the desk. */
export function desk(t, version) {
  const cwd = scratch(t, "desk");
  const env = { CLASSPATH: ["classes", ...TOMCAT].join(":"), DELIVERY_SECRET: "for tests" };
  const sources = ["Main.java", `${version}/Desk.java`];
  execFileSync("javac", ["-d", "classes", ...sources], { cwd, env: { ...process.env, ...env } });
  const command = ["java", "-XX:TieredStopAtLevel=1", "Main"];
  return { key: "query:user", rebalance: SOON, command, cwd, env };
}
