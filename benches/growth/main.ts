// Measures how the CPU cost of each operation in operations.ts grows with the size of its data.
// See "How cost grows" in docs/operations/sizing.md.

import { parseArgs } from "node:util";

import { callerMs, Node } from "./node.ts";
import { SCENARIOS, type Operation, type Scenario, type World } from "./operations.ts";

/** An operation whose job does not grow is too cheap to measure once. */
const REPEATS = 20;
/** How much faster than its job a cost may grow before it is marked, which allows for noise. */
const TOLERANCE = 3;
/** Smaller measurements are mostly noise, and are never marked. */
const MARKED_MS_MIN = 50;

/** Milliseconds per call. */
type Cost = { node: number; caller: number; elapsed: number; calls: number };

async function measure(world: World, [, job, run, prepare]: Operation): Promise<Cost> {
  await prepare?.(world);
  const { node } = world;
  const calls = job === "constant" ? REPEATS : 1;
  // The first call may load a room from the archive, or compile the caller's code.
  if (job === "constant") await run(world, calls);
  await node.archived();
  const [nodeBefore, callerBefore, startedAt] = [node.cpuMs(), callerMs(), performance.now()];
  for (let call = 0; call < calls; call += 1) await run(world, call);
  const [caller, elapsed] = [callerMs() - callerBefore, performance.now() - startedAt];
  await node.quiet();
  return { node: (node.cpuMs() - nodeBefore) / calls, caller: caller / calls, elapsed: elapsed / calls, calls };
}

/** Returns the costs of each operation, by size. Each size gets a new node. */
async function measureAll(scenario: Scenario, operations: Operation[], sizes: number[]): Promise<Cost[][]> {
  const costs = operations.map((): Cost[] => []);
  for (const size of sizes) {
    await using node = await Node.start(scenario.flags);
    await scenario.fill?.(node, size);
    const world = { node, size, api: node.api, ann: await node.connect("ann") };
    for (const [index, operation] of operations.entries()) {
      const cost = await measure(world, operation).catch((cause: unknown) => {
        throw new Error(`${operation[0]} failed at size ${size}`, { cause });
      });
      costs[index].push(cost);
    }
  }
  return costs;
}

const { values, positionals: names } = parseArgs({
  options: { scales: { type: "string", default: "1,10,100" } },
  allowPositionals: true,
});
const scales = values.scales.split(",").map(Number);
if (!scales.every((scale) => scale > 0 && scale <= 100)) throw new Error("each scale must be from 1 to 100");
const step = scales.at(-1)! / (scales.at(-2) ?? scales[0]);
const figure = (value: number): string => value.toFixed(value < 10 ? 2 : 0).padStart(8);
const marked: string[] = [];
let count = 0;

for (const scenario of SCENARIOS) {
  const fullName = ([name]: Operation): string => `${scenario.name}: ${name}`;
  const isChosen = (operation: Operation): boolean => names.some((name) => fullName(operation).includes(name));
  const operations = scenario.operations.filter((operation) => names.length === 0 || isChosen(operation));
  if (operations.length === 0) continue;
  count += operations.length;
  const sizes = scales.map((scale) => Math.ceil(scale * scenario.usualSize));
  const heads = `${sizes.map((size) => `${size}`.padStart(8)).join("")}  growth `;
  console.log(`\n${`${scenario.name}: ${scenario.unit}`.padEnd(54)}${"node, CPU ms".padEnd(heads.length)}caller, CPU ms`);
  console.log(`${"".padEnd(42)}job     ${heads}${heads} elapsed`);
  for (const [index, costs] of (await measureAll(scenario, operations, sizes)).entries()) {
    const [name, job] = operations[index];
    const [last, previous = last] = costs.toReversed();
    const columns = (["node", "caller"] as const).map((side) => {
      const growth = last[side] / previous[side];
      const isMarked = growth > TOLERANCE * (job === "linear" ? step : 1) && last[side] * last.calls > MARKED_MS_MIN;
      if (isMarked) marked.push(`${fullName(operations[index])} (${side})`);
      return `${costs.map((cost) => figure(cost[side])).join("")}${figure(growth)}${isMarked ? "!" : " "}`;
    });
    console.log(`  ${name.padEnd(40)}${job.padEnd(8)}${columns.join("")}${figure(last.elapsed)}`);
  }
}
if (count === 0) throw new Error(`no operation's name contains ${names.join(" or ")}`);
console.log(`\n${marked.length} costs of ${count} operations grow faster than their job`);
for (const name of marked) console.log(`  ${name}`);
