// The demo page, used like a person would.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { after, afterEach, before, describe, it } from "node:test";

import { withoutBrowser } from "../../clients/js/test/support/platform.js";
import { until } from "../../clients/js/test/support/wait.js";
import { artefact, Demo, pane } from "./support/demo.js";

const ANSWER = readFileSync(new URL("../../src/cli/demo/answer.txt", import.meta.url), "utf8").trimEnd();
const ASSISTED = "ticket:44";
const PRIVATE = "ticket:41";

/** Returns the nodes in a note like `n1 → n2 · 2.3 ms`. */
function parse(way) {
  const [, nodes] = /^(n\d(?: → n\d)*) · [\d.]+ m?s$/.exec(way) ?? assert.fail(`no path: ${way}`);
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

  async function traffic(is) {
    const pressed = await demo.run(`document.getElementById("traffic").getAttribute("aria-pressed")`);
    if (pressed !== String(is)) await demo.click("#traffic");
  }

  /**
   * Writes a message and returns the paths that its readers see. The page shows no path for a slow message. On a busy
   * machine this may happen, so further messages are written then.
   * @param {string} from @param {string} text @param {string[]} readers
   */
  async function waysOf(from, text, ...readers) {
    for (let tries = 1; ; tries += 1) {
      const written = tries === 1 ? text : `${text} ${tries}`;
      await demo.write(from, written);
      const ways = [];
      for (const reader of readers) ways.push(await demo.way(reader, written));
      if (tries === 5 || !ways.some((way) => way.endsWith(": it waited for a connection"))) return ways;
    }
  }

  /** Stops the traffic and checks that all messages have arrived. */
  async function endTraffic() {
    await traffic(false);
    // The page updates its counters every 250 ms. Old ones may look complete.
    await demo.run("new Promise((resolve) => setTimeout(resolve, 600))");
    const { sent } = await until("all messages have arrived", async () => {
      const counts = await demo.counts();
      return counts["under-way"] === 0 && counts.sent === counts.received && counts;
    });
    const nothing = { "under-way": 0, refused: 0, lost: 0, twice: 0, disordered: 0 };
    assert.deepEqual(await demo.counts(), { sent, received: sent, ...nothing });
  }

  /** Waits until a user sees an open answer with more than this many characters, and returns its text. */
  async function growsBeyond(user, length) {
    const { text } = await until(`the answer grows for ${user}`, async () => {
      const last = (await demo.messages(user)).at(-1);
      return last?.from === "assistant" && last.state === "open" && last.text.length > length && last;
    });
    assert.equal(text, ANSWER.slice(0, text.length));
    return text;
  }

  /** Returns the selectors whose elements are not all inside the window. @param {string[]} selectors */
  function outOfSight(...selectors) {
    return demo.run(`scrollTo(0, 0), ${JSON.stringify(selectors)}.filter((selector) => {
      const boxes = [...document.querySelectorAll(selector)].map((element) => element.getBoundingClientRect());
      return !boxes.length || boxes.some(({ width, right, bottom }) => !width || right > innerWidth || bottom > innerHeight);
    })`);
  }

  async function hasBadges(user, expected) {
    const has = async () => String(await demo.badges(user)) === String(expected);
    await until("the badges", has).catch(async () => assert.deepEqual(await demo.badges(user), expected));
  }

  it("the chats, the buttons that kill and the counters are visible without scrolling", async () => {
    assert.deepEqual(await outOfSight(".write", "[data-order=kill]", "#count-lost", "#count-twice"), []);
  });

  it("the rooms have titles, a mention has a badge, and a muted room is not in the total", async () => {
    assert.deepEqual(await demo.texts(`${pane("alice")} .title`), ["Node failures", "March invoice", "Lobby"]);
    assert.equal(await demo.text(`${pane("bob")} .subject`), "Node failures");
    assert.deepEqual(await demo.texts(`${pane("bob")} .muted .title`), ["Lobby"]);
    assert.equal(await demo.text(`${pane("bob")} .total b`), "3");
    assert.deepEqual(await demo.texts(`${pane("bob")} li:has(.mentions:not([hidden])) .title`), ["Cannot log in"]);
  });

  it("a reaction and typing show at the other end", async () => {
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

  it("a message raises a badge and moves its conversation up, and reading it gives a receipt", async () => {
    await hasBadges("bob", [[ASSISTED, 0], [PRIVATE, 0], ["ticket:40", 3], ["ticket:39", 0], ["lobby", 2]]);
    await hasBadges("alice", [[ASSISTED, 0], [PRIVATE, 1], ["lobby", 3]]);
    await demo.choose(PRIVATE, "alice");
    for (const text of ["thank you", "it is right now"]) await demo.write("alice", text);
    await hasBadges("bob", [[PRIVATE, 2], [ASSISTED, 0], ["ticket:40", 3], ["ticket:39", 0], ["lobby", 2]]);
    await hasBadges("alice", [[PRIVATE, 0], [ASSISTED, 0], ["lobby", 3]]);
    await demo.last("alice", { text: "it is right now", receipt: "✓ sent" });
    await demo.choose(PRIVATE, "bob");
    await demo.last("alice", { receipt: "✓✓ read by Bob" });
    await hasBadges("bob", [[PRIVATE, 0], [ASSISTED, 0], ["ticket:40", 3], ["ticket:39", 0], ["lobby", 2]]);
  });

  it("two users write to each other, and each message shows its path", async () => {
    const [alice, owner, bob] = [await demo.nodeOf("alice"), await ownerOf(PRIVATE), await demo.nodeOf("bob")];
    assert.notEqual(alice, bob);
    const nodes = [alice, owner, bob].filter((node, index, all) => node !== all[index - 1]);
    const [there] = await waysOf("alice", "good morning", "bob");
    assert.deepEqual(parse(there), nodes);
    assert.match(await demo.way("alice", "good morning"), /^2 copies · /);
    const [back] = await waysOf("bob", "<b>you, too</b>", "alice");
    assert.deepEqual(parse(back), nodes.toReversed());
  });

  it("a message is edited and deleted at both ends, and stays so after a reload", async () => {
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
    for (const number of [1, 2, 3, 4, 5]) await waysOf("alice", `a message that is longer than one line of the chat, number ${number}`, "bob");
    await demo.last("alice", { receipt: "✓✓ read by Bob" });
    assert.ok(await demo.run(`[...document.querySelectorAll(".messages")].every((list) => list.scrollHeight > list.clientHeight)`));
    assert.ok((await demo.run(hidden)) <= 0);
  });

  it("the assistant's answer is whole after its room's owner is killed and the page is reloaded", async () => {
    await demo.choose(ASSISTED, "alice", "bob");
    await demo.allCopiesMade();
    const owner = await demo.text(`${pane("alice")} .owner .chip`);
    assert.equal(owner, await ownerOf(ASSISTED));
    await traffic(true);
    await demo.click(`${pane("alice")} .suggestion`);
    await until("the tool runs", () => demo.text(`${pane("alice")} .tool:not([hidden]) code`));
    await growsBeyond("alice", 20);
    await demo.order(owner, "kill");
    await until("the node is dead", async () => (await demo.text("#said")) === `${owner} was killed`);
    // A word or two may still have been on their way.
    const { length } = await growsBeyond("alice", (await growsBeyond("alice", 0)).length + 30);
    // The counters begin anew with the page.
    await endTraffic();
    await demo.reload();
    for (const user of ["alice", "bob"]) await growsBeyond(user, length);
    await until("the page knows the room's node", () => demo.text(`${pane("alice")} .owner .chip`));
    await demo.picture(artefact("demo-answer"), { whole: false });
    for (const user of ["alice", "bob"]) {
      assert.equal((await demo.last(user, { from: "assistant", state: "complete" })).text, ANSWER);
      assert.equal(await demo.text(`${pane(user)} [data-from=assistant] .tool`), "check_cluster()Running: n1, n2, n3");
      assert.deepEqual((await demo.messages(user)).map(({ from }) => from), ["alice", "bob", "alice", "assistant"]);
    }
    await endTraffic();
    await demo.order(owner, "start");
    await until("the node has a share", async () => (await demo.isNow(owner, "running")) > 20);
    for (const user of ["alice", "bob"]) await demo.isHome(user);
  });

  it("the other end stops an answer, and the assistant takes the next question", async () => {
    const stopped = [];
    for (const user of ["bob", "alice"]) {
      await demo.write("alice", "and once more?");
      await growsBeyond(user, 20);
      await demo.click(`${pane(user)} [data-state=open] [data-action=cancel]`);
      const { text } = await demo.last("alice", { state: "cancelled" });
      await demo.last("bob", { state: "cancelled", text });
      assert.ok(ANSWER.startsWith(text) && text.length < ANSWER.length, text);
      stopped.push(text);
    }
    assert.deepEqual(await demo.texts(`${pane("bob")} [data-state=cancelled] .text`), stopped);
  });

  it("the counters notice a chat's message and an answer's word that do not arrive, and a word that comes twice", async () => {
    await endTraffic();
    // Spoils the frames as the clients parse them: a word for the first client that gets it, a message for all.
    await demo.run(`{
      const parse = JSON.parse;
      window.spoil = {};
      JSON.parse = (text) => {
        const frame = parse(text);
        const how = spoil[frame.type];
        if (!how || (frame.type === "message" && frame.body.text !== "vanishes")) return frame;
        if (frame.type === "appended") delete spoil.appended;
        return how === "drop" ? { type: "pong" } : { ...frame, text: frame.text.repeat(2) };
      };
    }`);
    const counts = (expected) => until(`the counts ${expected}`, async () => {
      const { lost, twice } = await demo.counts();
      return String([lost, twice]) === String(expected);
    });
    for (const [how, expected] of [["drop", [1, 0]], ["double", [1, 1]]]) {
      await demo.write("alice", `${how} a word`);
      await growsBeyond("alice", 20);
      await demo.run(`spoil.appended = "${how}"`);
      await demo.until("a word is spoilt", "!spoil.appended");
      const { length } = (await demo.messages("alice")).at(-1).text;
      for (const user of ["alice", "bob"]) await until("more words", async () => (await demo.messages(user)).at(-1).text.length > length + 30);
      await demo.click(`${pane("alice")} [data-state=open] [data-action=cancel]`);
      await counts(expected);
    }
    await demo.run(`spoil.message = "drop"`);
    for (const text of ["vanishes", "overtakes"]) await demo.write("bob", text);
    await counts([2, 1]);
    await demo.reload();
  });

  it("the page links to the dashboard", async () => {
    const page = await fetch(await demo.run(`document.querySelector("#dashboard").href`));
    assert.match(await page.text(), /dashboard\.js/);
  });

  it("the lobby shows who is online, and messages wait for and from a user who is offline", async () => {
    await demo.choose("lobby", "alice", "bob");
    await demo.seesOnline("alice", "carol", false);
    await demo.click("#add-user");
    await demo.seesOnline("alice", "carol");
    await demo.isHome("carol");
    const [toBob, toAlice] = await waysOf("carol", "hello all", "bob", "alice");
    const [from, owner, to] = [await demo.nodeOf("carol"), await ownerOf("lobby"), await demo.nodeOf("bob")];
    assert.deepEqual(parse(toBob), [from, owner, to].filter((node, index, all) => node !== all[index - 1]));
    assert.equal(parse(toAlice).at(-1), await demo.nodeOf("alice"));

    await demo.click("[data-user=carol] .network");
    await demo.seesOnline("bob", "carol", false);
    await demo.write("bob", "are you there?");
    await demo.last("bob", { text: "are you there?", receipt: "✓✓ read by Alice" });
    assert.equal(await demo.text("[data-user=carol] .here"), "offline");
    await demo.write("carol", "in a tunnel");
    await demo.last("carol", { text: "in a tunnel", state: "pending", receipt: "waits for a connection" });
    await demo.click("[data-user=carol] .network");
    await demo.last("carol", { text: "in a tunnel", receipt: "✓✓ read by Alice, Bob" });
    await until("carol has read it", async () => (await demo.messages("bob")).at(-2).receipt === "✓✓ read by Alice, Carol");
    assert.equal((await demo.messages("carol")).filter(({ text }) => text === "are you there?").length, 1);
  });

  it("a user who goes offline and returns under load gets all messages once, in order", async () => {
    await traffic(true);
    await demo.traffic(10);
    for (let times = 0; times < 5; times += 1) {
      await demo.run(`for (const _ of [0, 1]) document.querySelector("[data-user=bob] .network").click()`);
      await demo.traffic(10);
    }
    await demo.seesOnline("bob", "alice");
    await endTraffic();
  });

  it("all messages arrive once and in order when a user's node is killed under load", async () => {
    await traffic(true);
    await demo.traffic(20);
    await demo.allCopiesMade();
    await demo.picture(artefact("demo-light"));
    const gone = await demo.nodeOf("bob");
    await demo.click("[data-user=alice] [name=text]");
    await demo.type("still there?");
    await demo.order(gone, "kill");
    await until("the node is dead", async () => (await demo.text("#said")) === `${gone} was killed`);
    // Send the message before the other nodes know of the crash.
    await demo.run(`document.querySelector("[data-user=alice] .write").requestSubmit()`);
    assert.match(await demo.way("bob", "still there?"), /: a node came or went meanwhile$/);
    assert.equal(await demo.isNow(gone, "stopped"), 0);
    await until("bob is on another node", async () => ![undefined, gone].includes(await demo.nodeOf("bob")));
    assert.equal(await demo.text(`#stands .stand:nth-child(${gone.slice(1)}) .part-of`), "gone");
    await demo.traffic(30);
    assert.equal((await demo.messages("bob")).filter(({ text }) => text === "still there?").length, 1);
    await demo.allCopiesMade();
    await demo.picture(artefact("demo-killed"));
    await endTraffic();
    await demo.order(gone, "start");
    await until("the node has a share", async () => (await demo.isNow(gone, "running")) > 20);
  });

  it("all messages arrive once and in order when nodes join, stop and start", async () => {
    await traffic(true);
    await demo.click("#add-node");
    await until("n4 has a share", async () => (await demo.isNow("n4", "running")) > 15);
    await demo.traffic(20);
    // The new node may have become alice's owner, and then she moves first.
    await demo.isHome("alice");
    const leaving = await demo.nodeOf("alice");
    await demo.order(leaving, "stop");
    assert.equal(await demo.isNow(leaving, "stopped"), 0);
    await until("alice is elsewhere", async () => ![undefined, leaving].includes(await demo.nodeOf("alice")));
    await demo.sees("alice", /^Moved n\d → n\d: the node is stopping$/);
    await demo.traffic(20);
    await demo.order(leaving, "start");
    await until("the node is back", async () => (await demo.isNow(leaving, "running")) > 15);
    await until("alice is back", async () => (await demo.nodeOf("alice")) === leaving);
    await demo.traffic(20);
    await endTraffic();
  });

  it("fits on a phone, where the chat comes first, light and dark", async () => {
    for (const dark of [false, true]) {
      await demo.appear({ width: 390, height: 844, phone: true, dark });
      await until("the layout", async () => (await demo.run("innerWidth")) === 390);
      assert.equal(await demo.run("document.documentElement.scrollWidth"), 390);
      assert.deepEqual(await outOfSight(`${pane("alice")} .write`, `${pane("alice")} .conversations`), []);
      await demo.picture(artefact(`demo-phone-${dark ? "dark" : "light"}`));
    }
    await demo.appear({ width: 1440, dark: true });
    await demo.picture(artefact("demo-dark"));
  });
});

describe("a muted room of the demo page", { skip: withoutBrowser }, () => {
  it("counts for the total where it mentions the user, and stays muted after a reload", async () => {
    const [lobby, total] = [`${pane("bob")} [data-room=lobby]`, `${pane("bob")} .total:not([hidden]) b`];
    const demo = await Demo.open(2);
    try {
      const has = (selector, text) => until(`${selector} shows ${text}`, async () => (await demo.text(selector)) === text);
      await demo.choose("lobby", "alice");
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

describe("a visitor of the demo page", { skip: withoutBrowser }, () => {
  /** @type {Demo} */
  let demo;
  const alice = (selector) => `${pane("alice")} ${selector}`;
  const has = (selector, text) => until(`${selector} shows ${text}`, async () => (await demo.text(selector)) === text);

  before(async () => {
    demo = await Demo.open(2);
  });
  after(() => demo?.stop());
  afterEach(() => assert.deepEqual(demo.errors, []));

  it("has a draft in each room, which outlasts an edit and ends when it is sent", async () => {
    const draft = () => demo.run(`document.querySelector("${alice("[name=text]")}").value`);
    await demo.choose(PRIVATE, "alice");
    await demo.write("alice", "sent");
    await demo.last("alice", { text: "sent", state: "complete" });
    await demo.type("private");
    await demo.choose("lobby", "alice");
    assert.equal(await draft(), "");
    await demo.choose(PRIVATE, "alice");
    assert.equal(await draft(), "private");
    await demo.click(alice(".bubble:last-child [data-action=edit]"));
    await demo.type("!");
    await demo.press("Enter");
    await demo.last("alice", { text: "sent!" });
    assert.equal(await draft(), "private");
    await demo.press("Enter");
    await demo.choose("lobby", "alice");
    await demo.choose(PRIVATE, "alice");
    assert.equal(await draft(), "");
  });

  it("is told what waits for a connection, and not who is offline", async () => {
    await demo.choose(ASSISTED, "alice");
    await demo.seesOnline("alice", "bob");
    await demo.click(alice(".network"));
    await has(alice(".members"), "Assistant. Bob. ");
    await demo.click(alice(".reactions button"));
    await has(alice(".waiting"), "1 change waits for a connection");
    await demo.click(alice(".mute"));
    await has(alice(".waiting"), "2 changes wait for a connection");
    assert.equal(await demo.text(alice(".unloaded:not([hidden])")), "");
    await demo.click(alice("[data-room=lobby] button"));
    assert.match(await demo.text(alice(".unloaded:not([hidden])")), /when there is a connection/);
    await demo.click(alice(".network"));
    await has(alice(".muted .title"), "Node failures");
    await demo.seesOnline("alice", "bob");
    assert.deepEqual(await demo.texts(alice(":is(.waiting, .unloaded:not([hidden]))")), [""]);
  });

  it("sees all of the ring's labels, also if they are long and at one place", async () => {
    const cutOff = await demo.run(`Promise.all([import("/cluster.js"), import("/ring.js")]).then(([{ cluster }, { drawRing }]) => {
      const rooms = ["A long title of a room", "A second", "A third"];
      return [0, 0.25, 0.5, 0.75].filter((at) => {
        for (const room of rooms) cluster.places.set(room, { at });
        drawRing([], rooms);
        const [ring, marks] = ["ring", "marks"].map((id) => document.getElementById(id).getBoundingClientRect());
        return Math.max(ring.left - marks.left, ring.top - marks.top, marks.right - ring.right, marks.bottom - ring.bottom) > 1;
      });
    })`);
    assert.deepEqual(cutOff, []);
  });
});

describe("the Content-Security-Policy of the demo page", { skip: withoutBrowser }, () => {
  it("blocks inline scripts and foreign hosts", async () => {
    const demo = await Demo.open(2);
    try {
      const added = (tag, content) => `(() => {
        const added = document.createElement("${tag}");
        added.append(${JSON.stringify(content)});
        document.head.append(added);
      })()`;
      await demo.run(added("script", "window.isIn = true"));
      await demo.run(added("style", "h1 { color: rgb(1, 2, 3) }"));
      assert.equal(await demo.run("window.isIn"), undefined);
      assert.notEqual(await demo.run(`getComputedStyle(document.querySelector("h1")).color`), "rgb(1, 2, 3)");
      const asked = `fetch("http://elsewhere.invalid/").then(() => "", ({ name }) => name)`;
      assert.equal(await demo.run(asked), "TypeError");
      for (const kept of [/script element/i, /inline style/, /connect-src 'self'/]) {
        await until(`the browser reports ${kept}`, () => demo.errors.some((error) => kept.test(error)));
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

  /** Presses Tab until a matching element has the focus. @param {string} selector */
  async function tabTo(selector) {
    for (let steps = 0; steps < 120; steps += 1) {
      await demo.press("Tab");
      if (await demo.run(`document.activeElement.matches(${JSON.stringify(selector)})`)) return;
    }
    assert.fail(`Tab does not reach ${selector}`);
  }

  it("everything works with the keyboard, and a screen reader gets all changes", async () => {
    await tabTo("#add-node");
    await demo.press("Enter");
    await until("n3 is running", async () => (await demo.isNow("n3", "running")) > 0);
    await until("n3 is announced", async () => (await demo.text("#said")) === "n3 joins");
    await tabTo("#nodes li:nth-child(3) [data-order=kill]");
    await demo.press(" ");
    await demo.isNow("n3", "stopped");
    await until("the crash is announced", async () => (await demo.text("#said")) === "n3 was killed");
    // The focus stays on the button, although it is disabled now.
    assert.equal(await demo.run("document.activeElement.getAttribute('aria-label')"), "Kill -9 n3");
    await tabTo("#add-user");
    await demo.press(" ");
    await demo.isHome("carol");
    await tabTo(`[data-user=alice] [data-room="${PRIVATE}"] button`);
    await demo.press("Enter");
    await tabTo("[data-user=alice] [name=text]");
    await demo.type("by keyboard");
    await demo.press("Enter");
    await until("the message is announced", async () => (await demo.text("#said")) === "alice to bob: by keyboard");
    await demo.last("alice", { text: "by keyboard", state: "complete" });
    await tabTo("[data-user=alice] .bubble:last-child [data-action=delete]");
    await demo.press("Enter");
    await demo.last("alice", { state: "deleted" });
    assert.deepEqual(demo.errors, []);
  });

  it("every element has a name for screen readers", async () => {
    const nameless = await demo.run(`[...document.querySelectorAll("button, input, select, section, ol, ul, svg")]
      .filter((element) => !element.ariaLabel && !element.getAttribute("aria-labelledby"))
      .filter((element) => !(element.matches("button") && element.textContent.trim()))
      .map(({ outerHTML }) => outerHTML.slice(0, 80))`);
    assert.deepEqual(nameless, []);
  });
});
