import assert from "node:assert/strict";
import { test } from "node:test";

import { WebSocket } from "ws";

import { desk } from "./examples.js";
import { Cluster, freePorts, platform, start, until, withoutJava } from "./harness.js";

const skip = platform.withoutCluster || withoutJava();

/** A client that reconnects whenever its socket closes. */
class User {
  received = [];
  connections = 0;
  /** The close codes of the connections that it has lost. */
  closes = [];
  #socket;

  constructor(t, address, name) {
    this.name = name;
    let isOver = false;
    const connect = () => {
      if (isOver) return;
      this.#socket = new WebSocket(`ws://${address}/chat?user=${encodeURIComponent(name)}`)
        .on("open", () => this.connections++)
        .on("message", (line) => this.received.push(String(line)))
        .on("error", () => {})
        .on("close", (code) => (this.closes.push(code), setTimeout(connect, 100)));
    };
    connect();
    t.after(() => ((isOver = true), this.#socket.terminate()));
  }

  send(to, text) {
    if (this.#socket.readyState === WebSocket.OPEN) this.#socket.send(`${to}: ${text}`);
  }

  /** Waits until this user is connected to the right instance, and its queue there is empty. */
  async settle(label) {
    const timer = setInterval(() => this.send(this.name, `echo ${label}`), 100);
    await this.gets(`${this.name}: echo ${label}`).finally(() => clearInterval(timer));
  }

  gets(line) {
    return until(`${this.name} gets "${line}"`, () => this.received.includes(line));
  }
}

/** Checks direct messages between all users, a broadcast, and a message to an absent user. */
async function talk(users, label) {
  await Promise.all(users.map((user) => user.settle(label)));
  for (const from of users) {
    for (const to of users) from.send(to.name, `hello ${label}`);
    from.send("*", `news ${label}`);
    from.send(`nobody ${label}`, "hello");
  }
  for (const user of users) {
    await user.gets(`Could not reach nobody ${label}`);
    for (const from of users) await user.gets(`${from.name}: hello ${label}`);
    for (const from of users) await user.gets(`${from.name}: news ${label}`);
  }
}

test("the single-node desk delivers messages and broadcasts", { skip }, async (t) => {
  const { command, cwd, env } = desk(t, "single");
  const [PORT] = await freePorts(1);
  start(t, command, { cwd, env: { ...env, PORT } });
  await talk(["alice", "bob"].map((name) => new User(t, `127.0.0.1:${PORT}`, name)), "alone");
});

test("a customer and two agents keep talking while the customer moves", { skip }, async (t) => {
  const names = await Cluster.findKeys(t, { n4: "Zoë +/% ", n1: "agent-a", n2: "agent-b" });
  const cluster = await Cluster.start(t, desk(t, "clustered"));
  const users = names.map((name) => new User(t, cluster.address, name));
  const [customer, ...agents] = users;

  let sent = 0;
  const traffic = setInterval(() => {
    for (const agent of agents) {
      agent.send(customer.name, `connection ${agent.connections} #${++sent}`);
      customer.send(agent.name, `connection ${customer.connections} #${++sent}`);
    }
  }, 200);
  t.after(() => clearInterval(traffic));

  let connections = 0;
  await cluster.changeThreeTimes(customer.name, async (label) => {
    await talk(users, label);
    assert.ok(customer.connections > connections, `the customer connected ${label}`);
    connections = customer.connections;
  });

  assert.equal(customer.closes[0], 1001);

  // A move can lose messages, but those from one connection arrive in order, and at most once.
  for (const { received } of users) {
    const latest = new Map();
    for (const [line, source, number] of received.join("\n").matchAll(/^(.*) #(\d+)$/gm)) {
      assert.ok(Number(number) > (latest.get(source) ?? 0), `"${line}" is in order`);
      latest.set(source, Number(number));
    }
    assert.notEqual(latest.size, 0);
    const checked = received.filter((line) => /: (hello|news) /.test(line));
    assert.deepEqual(checked, [...new Set(checked)]);
  }
});
