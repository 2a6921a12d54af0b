// Starts a single node that requires tokens.

import { randomUUID } from "node:crypto";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createBackend, signToken } from "ringpost/backend";

import { Cluster } from "./cluster.js";

export async function startTokenNode() {
  const [secret, folder] = [randomUUID(), await mkdtemp(join(tmpdir(), "ringpost-"))];
  await writeFile(join(folder, "secret"), secret);
  const tokenOf = (sub) => signToken({ sub }, secret);
  const cluster = await Cluster.start(1, ["--jwt-secret-file", join(folder, "secret")], [], tokenOf);
  const [{ url, adminAddress }] = cluster.nodes;
  const stop = () => cluster.stop().then(() => rm(folder, { recursive: true }));
  return { url, adminAddress, secret, tokenOf, stop, backend: createBackend({ nodes: `http://${adminAddress}` }) };
}
