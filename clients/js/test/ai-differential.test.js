// Adding Ringpost must change nothing that worked without it. Generated responses and user actions
// run through the AI SDK's default transport and through a room, and the results must be equal.
// `RINGPOST_SIM_RUNS` sets the number of runs, and `RINGPOST_SIM_SEED` reproduces a single run.

import { after, before, describe, test } from "node:test";

import { Cluster } from "./support/cluster.js";
import { play } from "./support/differential.js";
import { withoutCluster } from "./support/platform.js";
import { BODIES } from "./support/scenario.js";
import { createBackend } from "ringpost/backend";

const { RINGPOST_SIM_RUNS = 6, RINGPOST_SIM_SEED } = process.env;
const SEEDS = RINGPOST_SIM_SEED
  ? [Number(RINGPOST_SIM_SEED)]
  : Array.from({ length: RINGPOST_SIM_RUNS }, (_, index) => index + 1);

describe("a room and the default transport", { skip: withoutCluster, concurrency: 4 }, () => {
  let cluster;
  before(async () => (cluster = await Cluster.start(1)));
  after(() => cluster?.stop());

  for (const seed of SEEDS) {
    for (const [index, api] of ["relay", "respond", "relay"].entries()) {
      const body = Object.keys(BODIES)[(seed + index) % Object.keys(BODIES).length];
      const hasHistory = index === 2;
      const setup = `${api}, ${body}${hasHistory ? " and an older history" : ""}`;
      test(`with ${setup}, prompts and messages are equal everywhere, with seed ${seed}`, (t) => {
        const [{ url, adminAddress }] = cluster.running;
        const backend = createBackend({ nodes: [`http://${adminAddress}`] });
        return play(t, { backend, url, seed, api, body, hasHistory });
      });
    }
  }
});
