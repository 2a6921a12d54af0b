import assert from "node:assert/strict";
import { once } from "node:events";
import { test } from "node:test";

import { WebSocket } from "ws";

import { socketIo } from "./examples.js";
import { browser, Cluster, handshake, platform, until } from "./harness.js";

const skip = platform.withoutBrowser;

test("a room stays together over polling and WebSockets while it moves", { skip }, async (t) => {
  const [room] = await Cluster.findKeys(t, { n4: "lobby" });
  const cluster = await Cluster.start(t, socketIo);
  const open = await browser(t);
  const join = async (name, transport) => {
    const option = transport === "polling" ? "&polling" : "";
    const page = await open(`http://${cluster.address}/?room=${room}${option}`);
    return { name, transport, page };
  };
  // Every client starts with polling, and alice upgrades. Between the checks carol sends nothing,
  // so only her pending poll can tell her that the room has moved.
  const members = [
    await join("alice", "websocket"),
    await join("bob", "polling"),
    await join("carol", "polling"),
  ];
  for (const { name, page } of members.slice(0, 2)) {
    await page.evaluate((name) => setInterval(() => socket.emit("chat", name), 200), name);
  }

  await cluster.changeThreeTimes(room, async (label, hasMoved) => {
    for (const member of members) {
      const { name, transport, page } = member;
      const newSession = () => page.evaluate((old) => socket.id !== old && socket.id, member.id);
      if (hasMoved) member.id = await until(`${name} has a new session ${label}`, newSession);
      await page.getByText(`In ${room} over ${transport}`).waitFor();
    }
    for (const { name, page } of members) {
      await page.getByLabel("Message").fill(`${name} ${label}`);
      await page.keyboard.press("Enter");
    }
    for (const { page } of members) {
      for (const { name } of members) await page.getByText(`${name} ${label}`).waitFor();
    }
    for (const { page, id } of members) assert.equal(await page.evaluate(() => socket.id), id);
  });
});

test("an odd URL cannot open a second copy", { skip: platform.withoutCluster }, async (t) => {
  const { address, nodes } = await Cluster.start(t, socketIo, 2);
  /** Returns the server's response to a Socket.IO CONNECT packet. */
  const connect = async (query) => {
    const socket = new WebSocket(`ws://${address}/socket.io/?EIO=4&transport=websocket&${query}`);
    t.after(() => socket.terminate());
    await once(socket, "message");
    socket.send("40");
    const [packet] = await once(socket, "message");
    return String(packet);
  };
  assert.match(await connect("room=%EF%BF%BD"), /^40/);
  // The server decodes this as the room above.
  assert.match(await connect("room=%FF"), /^44.*wrong key/);
  for (const keyless of ["room=", "other=lobby"]) {
    const path = `/socket.io/?EIO=4&transport=websocket&${keyless}`;
    assert.equal(await handshake(nodes[0].port, path), 400, keyless);
  }
});
