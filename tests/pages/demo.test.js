// End-to-end tests that drive the demo page with real mouse and keyboard input.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { after, afterEach, before, describe, it } from "node:test";

import { withoutBrowser } from "../../clients/js/test/support/platform.js";
import { until } from "../../clients/js/test/support/wait.js";
import { artefact, Demo, pane } from "./support/demo.js";

const ANSWER = readFileSync(new URL("../../src/cli/serve/demo/answer.txt", import.meta.url), "utf8").trimEnd();
const ASSISTED = "ticket:44";
const PRIVATE = "ticket:41";

/** Extracts the node IDs from a route like `n1 → n2 · 2.3 ms`. */
function parseRoute(route) {
  const [, nodes] = /^(n\d(?: → n\d)*) · [\d.]+ m?s$/.exec(route) ?? assert.fail(`no route: ${route}`);
  return nodes.split(" → ");
}

describe("the demo page", { skip: withoutBrowser }, () => {
  /** @type {Demo} */
  let demo;

  before(async () => {
    demo = await Demo.open();
  });
  after(() => demo?.stop());
  afterEach(() => {
    assert.deepEqual(demo.errors, []);
    // Browsers always log failed connections to dead nodes.
    for (const failure of demo.failures) assert.match(failure, /127\.0\.0\.1:\d+\/(ws|locate)\?/);
  });

  async function ownerOf(key) {
    const { ring } = await (await fetch(`${demo.url}api/state?key=${key}`)).json();
    return ring.places[key].owner;
  }

  async function setTraffic(enabled) {
    const pressed = await demo.run(`document.getElementById("traffic").getAttribute("aria-pressed")`);
    if (pressed !== String(enabled)) await demo.click("#traffic");
  }

  /**
   * Sends a message and returns the route that each reader sees. The page omits the route for slow
   * messages, which can happen on a busy machine, so this makes up to five attempts.
   * @param {string} from
   * @param {string} text
   * @param {string[]} readers
   */
  async function routesOf(from, text, ...readers) {
    for (let attempt = 1; ; attempt += 1) {
      const written = attempt === 1 ? text : `${text} ${attempt}`;
      await demo.write(from, written);
      const routes = [];
      for (const reader of readers) routes.push(await demo.noteOf(reader, written));
      if (attempt === 5 || !routes.some((route) => route.endsWith(": waited for a connection"))) return routes;
    }
  }

  /** Stops the test traffic and asserts that every message arrived exactly once and in order. */
  async function endTraffic() {
    await setTraffic(false);
    // The counters refresh every 250 ms, and stale values could look complete.
    await demo.run("new Promise((resolve) => setTimeout(resolve, 600))");
    const { sent } = await until("all messages have arrived", async () => {
      const counts = await demo.counts();
      return counts.pending === 0 && counts.sent === counts.received && counts;
    });
    const zeros = { pending: 0, rejected: 0, lost: 0, duplicated: 0, reordered: 0 };
    assert.deepEqual(await demo.counts(), { sent, received: sent, ...zeros });
  }

  /** Waits until `user` sees a streaming response longer than `length`, and returns its text. */
  async function waitForResponse(user, length) {
    const { text } = await until(`the response streams to ${user}`, async () => {
      const last = (await demo.messages(user)).at(-1);
      return last?.from === "assistant" && last.state === "open" && last.text.length > length && last;
    });
    assert.equal(text, ANSWER.slice(0, text.length));
    return text;
  }

  /**
   * Returns the selectors that have a match outside the viewport, or no match.
   * @param {string[]} selectors
   */
  function outsideViewport(...selectors) {
    return demo.run(`scrollTo(0, 0), ${JSON.stringify(selectors)}.filter((selector) => {
      const boxes = [...document.querySelectorAll(selector)].map((element) => element.getBoundingClientRect());
      return !boxes.length || boxes.some(({ width, right, bottom }) => !width || right > innerWidth || bottom > innerHeight);
    })`);
  }

  async function expectBadges(user, expected) {
    const has = async () => String(await demo.badges(user)) === String(expected);
    await until("the badges", has).catch(async () => assert.deepEqual(await demo.badges(user), expected));
  }

  it("the chats, kill buttons and counters are visible without scrolling", async () => {
    assert.deepEqual(await outsideViewport(".write", "[data-command=kill]", "#count-lost", "#count-duplicated"), []);
  });

  it("rooms show titles and mention badges, and the unread total excludes muted rooms", async () => {
    assert.deepEqual(await demo.texts(`${pane("alice")} .title`), ["Node failures", "March invoice", "Lobby"]);
    assert.equal(await demo.text(`${pane("bob")} .subject`), "Node failures");
    assert.deepEqual(await demo.texts(`${pane("bob")} .muted .title`), ["Lobby"]);
    assert.equal(await demo.text(`${pane("bob")} .total b`), "3");
    assert.deepEqual(await demo.texts(`${pane("bob")} li:has(.mentions:not([hidden])) .title`), ["Cannot log in"]);
  });

  it("reactions and typing indicators reach the other user", async () => {
    const last = (user) => `${pane(user)} .bubble:last-child`;
    await demo.click(`${last("bob")} .reactions button`);
    await demo.last("alice", { reactions: "👍 2" });
    await demo.click(`${last("alice")} [data-action=choose]`);
    await demo.click(`${last("alice")} .choices [data-name="🎉"]`);
    await demo.last("bob", { reactions: "👍 2🎉 1" });
    await demo.click(`${last("alice")} .reactions [data-name="👍"]`);
    for (const user of ["alice", "bob"]) await demo.last(user, { reactions: "👍 1🎉 1" });
    assert.deepEqual(await demo.texts(`${last("alice")} [aria-pressed=true]`), ["🎉 1"]);
    assert.deepEqual(await demo.texts(`${last("bob")} [aria-pressed=true]`), ["👍 1"]);

    await demo.click(`${pane("bob")} [name=text]`);
    await demo.type("Hm");
    await until("bob is typing", async () => (await demo.text(`${pane("alice")} .typing`)) === "Bob is typing");
    await demo.run(`document.execCommand("selectAll"), document.execCommand("delete")`);
    await until("bob has stopped", async () => !(await demo.text(`${pane("alice")} .typing`)), 3000);
  });

  it("a new message adds a badge and moves its conversation up, and reading it sends a receipt", async () => {
    await expectBadges("bob", [[ASSISTED, 0], [PRIVATE, 0], ["ticket:40", 3], ["ticket:39", 0], ["lobby", 2]]);
    await expectBadges("alice", [[ASSISTED, 0], [PRIVATE, 1], ["lobby", 3]]);
    await demo.openRoom(PRIVATE, "alice");
    for (const text of ["thank you", "it is right now"]) await demo.write("alice", text);
    await expectBadges("bob", [[PRIVATE, 2], [ASSISTED, 0], ["ticket:40", 3], ["ticket:39", 0], ["lobby", 2]]);
    await expectBadges("alice", [[PRIVATE, 0], [ASSISTED, 0], ["lobby", 3]]);
    await demo.last("alice", { text: "it is right now", receipt: "✓ sent" });
    await demo.openRoom(PRIVATE, "bob");
    await demo.last("alice", { receipt: "✓✓ read by Bob" });
    await expectBadges("bob", [[PRIVATE, 0], [ASSISTED, 0], ["ticket:40", 3], ["ticket:39", 0], ["lobby", 2]]);
  });

  it("messages between two users show their route", async () => {
    const [alice, owner, bob] = [await demo.nodeOf("alice"), await ownerOf(PRIVATE), await demo.nodeOf("bob")];
    assert.notEqual(alice, bob);
    const nodes = [alice, owner, bob].filter((node, index, all) => node !== all[index - 1]);
    const [outbound] = await routesOf("alice", "good morning", "bob");
    assert.deepEqual(parseRoute(outbound), nodes);
    assert.match(await demo.noteOf("alice", "good morning"), /^2 replicas · /);
    const [inbound] = await routesOf("bob", "<b>you, too</b>", "alice");
    assert.deepEqual(parseRoute(inbound), nodes.toReversed());
  });

  it("edits and deletions reach both users and survive a reload", async () => {
    const button = (action) => `${pane("alice")} .bubble:last-child [data-action=${action}]`;
    await demo.write("alice", "see you at 5");
    await demo.last("alice", { text: "see you at 5", receipt: "✓✓ read by Bob" });
    await demo.click(button("edit"));
    await demo.type(":30");
    await demo.press("Enter");
    for (const user of ["alice", "bob"]) await demo.last(user, { text: "see you at 5:30", state: "edited" });
    await demo.write("alice", "my password is hunter2");
    await demo.last("alice", { text: "my password is hunter2", receipt: "✓✓ read by Bob" });
    await demo.click(button("delete"));
    for (const user of ["alice", "bob"]) await demo.last(user, { state: "deleted" });
    assert.doesNotMatch(await demo.text("#panes"), /hunter2/);
    await demo.reload();
    for (const user of ["alice", "bob"]) {
      await demo.last(user, { state: "deleted" });
      assert.equal((await demo.messages(user)).at(-2).text, "see you at 5:30");
    }
    assert.doesNotMatch(await demo.text("#panes"), /hunter2/);
  });

  it("the last line of a chat stays visible while receipts arrive", async () => {
    const hidden = `Math.max(...[...document.querySelectorAll(".messages")].map((list) =>
      list.querySelector("li:last-child").getBoundingClientRect().bottom - list.getBoundingClientRect().bottom))`;
    for (const number of [1, 2, 3, 4, 5]) await routesOf("alice", `a message that is longer than one line of the chat, number ${number}`, "bob");
    await demo.last("alice", { receipt: "✓✓ read by Bob" });
    assert.ok(await demo.run(`[...document.querySelectorAll(".messages")].every((list) => list.scrollHeight > list.clientHeight)`));
    assert.ok((await demo.run(hidden)) <= 0);
  });

  it("the assistant's response survives a crash of the room's owner and a page reload", async () => {
    await demo.openRoom(ASSISTED, "alice", "bob");
    await demo.waitForReplication();
    const owner = await demo.text(`${pane("alice")} .owner .chip`);
    assert.equal(owner, await ownerOf(ASSISTED));
    await setTraffic(true);
    await demo.click(`${pane("alice")} .suggestion`);
    await until("the tool runs", () => demo.text(`${pane("alice")} .tool:not([hidden]) code`));
    await waitForResponse("alice", 20);
    await demo.command(owner, "kill");
    await until("the node is dead", async () => (await demo.text("#announcement")) === `${owner} was killed`);
    // A word or two may still have been in flight when the node died.
    const { length } = await waitForResponse("alice", (await waitForResponse("alice", 0)).length + 30);
    // Check the counters now, because reloading resets them.
    await endTraffic();
    await demo.reload();
    for (const user of ["alice", "bob"]) await waitForResponse(user, length);
    await until("the page shows the room's owner", () => demo.text(`${pane("alice")} .owner .chip`));
    await demo.screenshot(artefact("demo-answer"), { fullPage: false });
    for (const user of ["alice", "bob"]) {
      assert.equal((await demo.last(user, { from: "assistant", state: "complete" })).text, ANSWER);
      assert.equal(await demo.text(`${pane(user)} [data-from=assistant] .tool`), "check_cluster()Running: n1, n2, n3");
      assert.deepEqual((await demo.messages(user)).map(({ from }) => from), ["alice", "bob", "alice", "assistant"]);
    }
    await endTraffic();
    await demo.command(owner, "start");
    await until("the node has a share", async () => (await demo.waitForState(owner, "running")) > 20);
    for (const user of ["alice", "bob"]) await demo.waitForOwner(user);
  });

  it("either user can stop a response, and the assistant handles the next question", async () => {
    const stopped = [];
    for (const user of ["bob", "alice"]) {
      await demo.write("alice", "and once more?");
      await waitForResponse(user, 20);
      await demo.click(`${pane(user)} [data-state=open] [data-action=cancel]`);
      const { text } = await demo.last("alice", { state: "cancelled" });
      await demo.last("bob", { state: "cancelled", text });
      assert.ok(ANSWER.startsWith(text) && text.length < ANSWER.length, text);
      stopped.push(text);
    }
    assert.deepEqual(await demo.texts(`${pane("bob")} [data-state=cancelled] .text`), stopped);
  });

  it("the counters detect a lost message, a lost word and a duplicated word", async () => {
    await endTraffic();
    // Corrupt frames as the clients parse them. An append is corrupted only for the first client
    // that receives it, and a message for all clients.
    await demo.run(`{
      const parse = JSON.parse;
      window.corrupt = {};
      JSON.parse = (text) => {
        const frame = parse(text);
        const how = corrupt[frame.type];
        if (!how || (frame.type === "message" && frame.body.text !== "vanishes")) return frame;
        if (frame.type === "appended") delete corrupt.appended;
        return how === "drop" ? { type: "pong" } : { ...frame, text: frame.text.repeat(2) };
      };
    }`);
    const counts = (expected) => until(`the counts ${expected}`, async () => {
      const { lost, duplicated } = await demo.counts();
      return String([lost, duplicated]) === String(expected);
    });
    for (const [mode, expected] of [["drop", [1, 0]], ["double", [1, 1]]]) {
      await demo.write("alice", `${mode} a word`);
      await waitForResponse("alice", 20);
      await demo.run(`corrupt.appended = "${mode}"`);
      await demo.until("a word is corrupted", "!corrupt.appended");
      const { length } = (await demo.messages("alice")).at(-1).text;
      for (const user of ["alice", "bob"]) await until("more words", async () => (await demo.messages(user)).at(-1).text.length > length + 30);
      await demo.click(`${pane("alice")} [data-state=open] [data-action=cancel]`);
      await counts(expected);
    }
    await demo.run(`corrupt.message = "drop"`);
    for (const text of ["vanishes", "overtakes"]) await demo.write("bob", text);
    await counts([2, 1]);
    await demo.reload();
  });

  it("the page links to the dashboard", async () => {
    const page = await fetch(await demo.run(`document.querySelector("#dashboard").href`));
    assert.match(await page.text(), /dashboard\.js/);
  });

  it("the lobby shows presence, and messages to and from an offline user are queued", async () => {
    await demo.openRoom("lobby", "alice", "bob");
    await demo.seesOnline("alice", "carol", false);
    await demo.click("#add-user");
    await demo.seesOnline("alice", "carol");
    await demo.waitForOwner("carol");
    const [toBob, toAlice] = await routesOf("carol", "hello all", "bob", "alice");
    const [from, owner, to] = [await demo.nodeOf("carol"), await ownerOf("lobby"), await demo.nodeOf("bob")];
    assert.deepEqual(parseRoute(toBob), [from, owner, to].filter((node, index, all) => node !== all[index - 1]));
    assert.equal(parseRoute(toAlice).at(-1), await demo.nodeOf("alice"));

    await demo.click("[data-user=carol] .network");
    await demo.seesOnline("bob", "carol", false);
    await demo.write("bob", "are you there?");
    await demo.last("bob", { text: "are you there?", receipt: "✓✓ read by Alice" });
    assert.equal(await demo.text("[data-user=carol] .here"), "offline");
    await demo.write("carol", "in a tunnel");
    await demo.last("carol", { text: "in a tunnel", state: "pending", receipt: "waiting for connection" });
    await demo.click("[data-user=carol] .network");
    await demo.last("carol", { text: "in a tunnel", receipt: "✓✓ read by Alice, Bob" });
    await until("carol has read it", async () => (await demo.messages("bob")).at(-2).receipt === "✓✓ read by Alice, Carol");
    assert.equal((await demo.messages("carol")).filter(({ text }) => text === "are you there?").length, 1);
  });

  it("a user who reconnects under load receives every message once, in order", async () => {
    await setTraffic(true);
    await demo.waitForTraffic(10);
    for (let times = 0; times < 5; times += 1) {
      await demo.run(`for (const _ of [0, 1]) document.querySelector("[data-user=bob] .network").click()`);
      await demo.waitForTraffic(10);
    }
    await demo.seesOnline("bob", "alice");
    await endTraffic();
  });

  it("all messages arrive once and in order when a user's node is killed under load", async () => {
    await setTraffic(true);
    await demo.waitForTraffic(20);
    await demo.waitForReplication();
    await demo.screenshot(artefact("demo-light"));
    const killed = await demo.nodeOf("bob");
    await demo.click("[data-user=alice] [name=text]");
    await demo.type("still there?");
    await demo.command(killed, "kill");
    await until("the node is dead", async () => (await demo.text("#announcement")) === `${killed} was killed`);
    // Send the message before the other nodes detect the crash.
    await demo.run(`document.querySelector("[data-user=alice] .write").requestSubmit()`);
    assert.match(await demo.noteOf("bob", "still there?"), /: ring changed in transit$/);
    assert.equal(await demo.waitForState(killed, "stopped"), 0);
    await until("bob is on another node", async () => ![undefined, killed].includes(await demo.nodeOf("bob")));
    assert.equal(await demo.text(`#ring-nodes .ring-node:nth-child(${killed.slice(1)}) .share`), "gone");
    await demo.waitForTraffic(30);
    assert.equal((await demo.messages("bob")).filter(({ text }) => text === "still there?").length, 1);
    await demo.waitForReplication();
    await demo.screenshot(artefact("demo-killed"));
    await endTraffic();
    await demo.command(killed, "start");
    await until("the node has a share", async () => (await demo.waitForState(killed, "running")) > 20);
  });

  it("all messages arrive once and in order when nodes join, stop and start", async () => {
    await setTraffic(true);
    await demo.click("#add-node");
    await until("n4 has a share", async () => (await demo.waitForState("n4", "running")) > 15);
    await demo.waitForTraffic(20);
    // The new node may now own alice, so wait for her to be redirected.
    await demo.waitForOwner("alice");
    const leaving = await demo.nodeOf("alice");
    await demo.command(leaving, "stop");
    assert.equal(await demo.waitForState(leaving, "stopped"), 0);
    await until("alice is elsewhere", async () => ![undefined, leaving].includes(await demo.nodeOf("alice")));
    await demo.waitForEvent("alice", /^Moved n\d → n\d: the node is stopping$/);
    await demo.waitForTraffic(20);
    await demo.command(leaving, "start");
    await until("the node is back", async () => (await demo.waitForState(leaving, "running")) > 15);
    await until("alice is back", async () => (await demo.nodeOf("alice")) === leaving);
    await demo.waitForTraffic(20);
    await endTraffic();
  });

  it("fits on a phone with the chat first, in light and dark mode", async () => {
    for (const dark of [false, true]) {
      await demo.emulate({ width: 390, height: 844, phone: true, dark });
      await until("the layout", async () => (await demo.run("innerWidth")) === 390);
      assert.equal(await demo.run("document.documentElement.scrollWidth"), 390);
      assert.deepEqual(await outsideViewport(`${pane("alice")} .write`, `${pane("alice")} .conversations`), []);
      await demo.screenshot(artefact(`demo-phone-${dark ? "dark" : "light"}`));
    }
    await demo.emulate({ width: 1440, dark: true });
    await demo.screenshot(artefact("demo-dark"));
  });
});

describe("a muted room on the demo page", { skip: withoutBrowser }, () => {
  it("counts only mentions toward the unread total and stays muted after a reload", async () => {
    const [lobby, total] = [`${pane("bob")} [data-room=lobby]`, `${pane("bob")} .total:not([hidden]) b`];
    const demo = await Demo.open(2);
    try {
      const has = (selector, text) => until(`${selector} shows ${text}`, async () => (await demo.text(selector)) === text);
      await demo.openRoom("lobby", "alice");
      assert.deepEqual(await demo.texts(`${pane("alice")} .mentioned .mention`), ["@alice"]);
      for (const text of ["in Rome, write to me@bob.example", "and you, @Bob?"]) await demo.write("alice", text);
      await has(`${lobby} .unread b`, "4");
      await has(`${lobby} .mentions:not([hidden]) b`, "@");
      await has(total, "4");
      await demo.click(`${pane("alice")} .mute`);
      await has(`${pane("alice")} .muted .title`, "Lobby");
      await demo.reload();
      await has(`${pane("alice")} .mute`, "Unmute");
      await demo.click(`${pane("alice")} .mute`);
      await has(`${pane("alice")} .muted .title`, "");
      assert.deepEqual(demo.errors, []);
    } finally {
      await demo.stop();
    }
  });
});

describe("the demo page UI", { skip: withoutBrowser }, () => {
  /** @type {Demo} */
  let demo;
  const alice = (selector) => `${pane("alice")} ${selector}`;
  const has = (selector, text) => until(`${selector} shows ${text}`, async () => (await demo.text(selector)) === text);

  before(async () => {
    demo = await Demo.open(2);
  });
  after(() => demo?.stop());
  afterEach(() => assert.deepEqual(demo.errors, []));

  it("keeps a draft per room, restores it after an edit, and clears it on send", async () => {
    const draft = () => demo.run(`document.querySelector("${alice("[name=text]")}").value`);
    await demo.openRoom(PRIVATE, "alice");
    await demo.write("alice", "sent");
    await demo.last("alice", { text: "sent", state: "complete" });
    await demo.type("private");
    await demo.openRoom("lobby", "alice");
    assert.equal(await draft(), "");
    await demo.openRoom(PRIVATE, "alice");
    assert.equal(await draft(), "private");
    await demo.click(alice(".bubble:last-child [data-action=edit]"));
    await demo.type("!");
    await demo.press("Enter");
    await demo.last("alice", { text: "sent!" });
    assert.equal(await draft(), "private");
    await demo.press("Enter");
    await demo.openRoom("lobby", "alice");
    await demo.openRoom(PRIVATE, "alice");
    assert.equal(await draft(), "");
  });

  it("shows pending changes and hides presence while offline", async () => {
    await demo.openRoom(ASSISTED, "alice");
    await demo.seesOnline("alice", "bob");
    await demo.click(alice(".network"));
    await has(alice(".members"), "Assistant. Bob. ");
    await demo.click(alice(".reactions button"));
    await has(alice(".waiting"), "1 change waiting for connection");
    await demo.click(alice(".mute"));
    await has(alice(".waiting"), "2 changes waiting for connection");
    assert.equal(await demo.text(alice(".unloaded:not([hidden])")), "");
    await demo.click(alice("[data-room=lobby] button"));
    assert.match(await demo.text(alice(".unloaded:not([hidden])")), /once you are connected/);
    await demo.click(alice(".network"));
    await has(alice(".muted .title"), "Node failures");
    await demo.seesOnline("alice", "bob");
    assert.deepEqual(await demo.texts(alice(":is(.waiting, .unloaded:not([hidden]))")), [""]);
  });

  it("sends a message that was waiting for a connection once after a reload", async () => {
    await demo.openRoom(PRIVATE, "alice", "bob");
    await demo.click(alice(".network"));
    await demo.write("alice", "before the reload");
    await demo.last("alice", { text: "before the reload", receipt: "waiting for connection" });
    await demo.reload();
    for (const user of ["alice", "bob"]) {
      await demo.last(user, { text: "before the reload", state: "complete" });
      assert.equal((await demo.messages(user)).filter(({ text }) => text === "before the reload").length, 1);
    }
    const { lost, duplicated } = await demo.counts();
    assert.deepEqual({ lost, duplicated }, { lost: 0, duplicated: 0 });
  });

  it("does not clip long or stacked ring labels", async () => {
    const clipped = await demo.run(`Promise.all([import("/cluster.js"), import("/ring.js")]).then(([{ cluster }, { drawRing }]) => {
      const rooms = ["A long title of a room", "A second", "A third"];
      return [0, 0.25, 0.5, 0.75].filter((at) => {
        for (const room of rooms) cluster.places.set(room, { at });
        drawRing([], rooms);
        const [ring, marks] = ["ring", "marks"].map((id) => document.getElementById(id).getBoundingClientRect());
        return Math.max(ring.left - marks.left, ring.top - marks.top, marks.right - ring.right, marks.bottom - ring.bottom) > 1;
      });
    })`);
    assert.deepEqual(clipped, []);
  });
});

describe("the demo page's Content-Security-Policy", { skip: withoutBrowser }, () => {
  it("blocks inline scripts and cross-origin requests", async () => {
    const demo = await Demo.open(2);
    try {
      const added = (tag, content) => `(() => {
        const added = document.createElement("${tag}");
        added.append(${JSON.stringify(content)});
        document.head.append(added);
      })()`;
      await demo.run(added("script", "window.injected = true"));
      await demo.run(added("style", "h1 { color: rgb(1, 2, 3) }"));
      assert.equal(await demo.run("window.injected"), undefined);
      assert.notEqual(await demo.run(`getComputedStyle(document.querySelector("h1")).color`), "rgb(1, 2, 3)");
      const crossOriginFetch = `fetch("http://elsewhere.invalid/").then(() => "", ({ name }) => name)`;
      assert.equal(await demo.run(crossOriginFetch), "TypeError");
      for (const violation of [/script element/i, /inline style/, /connect-src 'self'/]) {
        await until(`the browser reports ${violation}`, () => demo.errors.some((error) => violation.test(error)));
      }
    } finally {
      await demo.stop();
    }
  });
});

describe("the demo page without a mouse", { skip: withoutBrowser }, () => {
  /** @type {Demo} */
  let demo;

  before(async () => {
    demo = await Demo.open(2);
  });
  after(() => demo?.stop());

  /**
   * Presses Tab until `selector` is focused.
   * @param {string} selector
   */
  async function tabTo(selector) {
    for (let steps = 0; steps < 120; steps += 1) {
      await demo.press("Tab");
      if (await demo.run(`document.activeElement.matches(${JSON.stringify(selector)})`)) return;
    }
    assert.fail(`Tab does not reach ${selector}`);
  }

  it("is fully keyboard-operable and announces changes to screen readers", async () => {
    await tabTo("#add-node");
    await demo.press("Enter");
    await until("n3 is running", async () => (await demo.waitForState("n3", "running")) > 0);
    await until("n3 is announced", async () => (await demo.text("#announcement")) === "n3 is joining");
    await tabTo("#nodes li:nth-child(3) [data-command=kill]");
    await demo.press(" ");
    await demo.waitForState("n3", "stopped");
    await until("the crash is announced", async () => (await demo.text("#announcement")) === "n3 was killed");
    // The button keeps focus even though it is now disabled.
    assert.equal(await demo.run("document.activeElement.getAttribute('aria-label')"), "Kill -9 n3");
    await tabTo("#add-user");
    await demo.press(" ");
    await demo.waitForOwner("carol");
    await tabTo(`[data-user=alice] [data-room="${PRIVATE}"] button`);
    await demo.press("Enter");
    await tabTo("[data-user=alice] [name=text]");
    await demo.type("by keyboard");
    await demo.press("Enter");
    await until("the message is announced", async () => (await demo.text("#announcement")) === "alice to bob: by keyboard");
    await demo.last("alice", { text: "by keyboard", state: "complete" });
    await tabTo("[data-user=alice] .bubble:last-child [data-action=delete]");
    await demo.press("Enter");
    await demo.last("alice", { state: "deleted" });
    assert.deepEqual(demo.errors, []);
  });

  it("gives every element an accessible name", async () => {
    const unlabeled = await demo.run(`[...document.querySelectorAll("button, input, select, section, ol, ul, svg")]
      .filter((element) => !element.ariaLabel && !element.getAttribute("aria-labelledby"))
      .filter((element) => !(element.matches("button") && element.textContent.trim()))
      .map(({ outerHTML }) => outerHTML.slice(0, 80))`);
    assert.deepEqual(unlabeled, []);
  });
});
