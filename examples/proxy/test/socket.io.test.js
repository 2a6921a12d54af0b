import assert from "node:assert/strict";
import { test } from "node:test";

import { socketIo } from "./examples.js";
import { browser, Cluster, platform, until } from "./harness.js";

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

  await cluster.changeThreeTimes(room, async (label) => {
    for (const member of members) {
      const { name, transport, page } = member;
      const newSession = () => page.evaluate((old) => socket.id !== old && socket.id, member.id);
      member.id = await until(`${name} has a new session ${label}`, newSession);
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
