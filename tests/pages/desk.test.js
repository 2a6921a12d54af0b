// End-to-end tests for examples/support-desk, from startup to Ctrl-C. The first suite follows one
// ticket, so its tests must run in order.

import assert from "node:assert/strict";
import { createHmac } from "node:crypto";
import { existsSync } from "node:fs";
import { after, afterEach, before, beforeEach, describe, it } from "node:test";

import { connect } from "../../clients/js/src/index.js";
import { WebSocket } from "../../clients/js/test/support/platform.js";
import { START_MS, until } from "../../clients/js/test/support/wait.js";
import { artefact } from "./support/demo.js";
import { Desk, parcelResponse, Visitor, withoutDesk } from "./support/desk.js";

const NOT_ALLOWED = { code: "not_allowed" };
const TITLE = "My parcel is late";
const STREAMING = "[data-from=assistant][aria-busy=true]";

describe("the support desk", { skip: withoutDesk }, () => {
  const [alice, bob] = [new Visitor(), new Visitor()];
  /** @type {Desk} */
  let desk;
  let room = "";

  before(async () => {
    desk = new Desk();
    await desk.ready();
    for (const [user, page] of Object.entries({ alice, bob })) {
      await page.start(desk.account(user).url);
      await page.emulate({ width: 1100, height: 760, dark: page === bob });
    }
  });
  after(() => Promise.all([alice.stop(), bob.stop(), desk?.stop()]));
  afterEach(() => assert.deepEqual([...alice.errors, ...bob.errors, desk.errors], [""]));

  const stored = async () => (await desk.admin(`/v1/rooms/${room}/messages`)).messages;

  /** Logs in with a raw client that bypasses the web app, and closes it when the test ends. */
  async function rawClient(test, user) {
    const api = await desk.session(user);
    const [{ nodes }, { token }] = [await (await api("me")).json(), await (await api("token")).json()];
    const client = connect({ url: nodes, token, WebSocket });
    test.after(() => client.close());
    return { api, client, nodes };
  }

  it("requires the correct password", async () => {
    await alice.logIn("alice", desk.account("bob").password);
    await alice.sees("#problem", "Incorrect username or password.");
    await alice.screenshot(artefact("desk-login"));
    await alice.logIn("alice", desk.account("alice").password);
    await alice.sees("#connection", "Connected to n1");
    assert.equal(await alice.run("document.cookie"), "");
  });

  it("moderates ticket titles", async () => {
    await alice.openTicket("See https://evil.example");
    await alice.sees("#problem", "Please do not send links.");
    await alice.openTicket("Refund to 4242 4242 4242 4242");
    for (const place of ["#title", ".name"]) await alice.sees(place, "Refund to [card number removed]");
    room = await alice.run(`document.querySelector("#tickets li").dataset.room`);
  });

  it("streams the assistant's response in a new ticket until it is stopped", async () => {
    // A later test kills n1, which must own the ticket. A room and a user with the same name have
    // the same owner.
    do {
      await alice.openTicket(TITLE);
      const chosen = `document.querySelector("li:not([data-room='${room}']) > [aria-current=true]")?.parentNode.dataset.room`;
      room = await alice.until("a new ticket", chosen);
    } while ((await desk.admin(`/v1/users/${encodeURIComponent(room)}`)).owner !== "n1");
    await alice.sees("#title", TITLE);
    await alice.write("Where is my parcel?");
    await alice.sees(STREAMING, "Parcels leave");
    // Click from a script, because the button moves while the response streams.
    await alice.run(`document.querySelector("${STREAMING} .stop").click()`);
    await alice.sees(".note", "Stopped");
  });

  it("notifies an offline agent, who then opens the ticket from another node", async () => {
    await alice.click("#escalate");
    await alice.sees("#members", "With bob");
    await until("a push", () => desk.pushesTo("bob").length);
    assert.deepEqual(desk.pushesTo("bob"), [`push to bob (1 unread in '${TITLE}'): 'desk: alice asked to talk to a person.'`]);
    await bob.logIn("bob", desk.account("bob").password);
    await bob.sees("#connection", "Connected to n3");
    await bob.sees(".unread", "1");
    await bob.sees(".name", TITLE);
    await bob.click("#tickets button");
    await bob.sees("#title", TITLE);
    await bob.sees(".text", "Where is my parcel?");
    await bob.write("Hello Alice. How did you pay?");
    await bob.sees(".note", "Read by alice");
  });

  it("rejects links and never stores card numbers", async () => {
    await alice.write("See https://evil.example");
    await alice.sees("[data-state=failed] .note", "Not sent: Please do not send links.");
    await alice.screenshot(artefact("desk-rejected"));
    await alice.click("[data-state=failed] .discard");
    await alice.write("With my card, 28.12.2026. 4242 4242 4242 4242, or _4242424242424242_.");
    for (const page of [alice, bob]) await page.sees(".text", "With my card, [card number removed], or _[card number removed]_.");
    assert.doesNotMatch((await stored()).map(({ body }) => body).join(), /4242|evil/);
  });

  it("completes a response after a crash of the node serving the customer, ticket and backend", async () => {
    const response = parcelResponse();
    await bob.write("@assistant what can Alice do about a late parcel?");
    for (const page of [alice, bob]) {
      await page.sees(STREAMING, "Parcels leave");
      await page.run(`window.shown = [];
        new MutationObserver(() => shown.push(document.querySelectorAll("[data-from=assistant] .text")[1]?.textContent))
          .observe(document.querySelector("#messages"), { childList: true, subtree: true })`);
    }
    process.kill(desk.nodes[0].pid, "SIGKILL");
    await alice.until("the loss of n1", `!document.querySelector("#connection").textContent.includes("n1")`);
    assert.ok((await alice.textsOf("assistant"))[1].length < response.length, "the kill came too late");
    await alice.write("Thank you both!");
    await alice.until("another node", `/to n[23]/.test(document.querySelector("#connection").textContent)`);
    // Wait for several more words, because one may have been in flight when the node was killed.
    await bob.sees(".text", response.slice(0, (await bob.textsOf("assistant"))[1].length + 30));
    assert.equal(desk.nodes.length, 3, "the response stalled until the node restarted");

    for (const page of [alice, bob]) {
      await page.sees("[aria-busy=false] .text", response);
      await page.sees("[data-state=''] .text", "Thank you both!");
      assert.deepEqual((await page.textsOf("assistant")).slice(1), [response]);
      assert.deepEqual((await page.textsOf("alice")).slice(2), ["Thank you both!"]);
      const shown = await page.run("shown");
      assert.equal(shown.at(-1), response);
      shown.forEach((text, index) => assert.ok(text.startsWith(shown[index - 1] ?? ""), `the text was not append-only: ${text}`));
    }
    await alice.screenshot(artefact("desk-customer"));
    await bob.screenshot(artefact("desk-agent"));
  });

  it("never renders markup or unmoderated text", async (test) => {
    const { client } = await rawClient(test, "alice");
    await assert.rejects(client.send({ room }, { text: "evil" }), NOT_ALLOWED);
    await assert.rejects(client.send({ room }, null), NOT_ALLOWED);
    await assert.rejects(client.send({ room }, "evil", { open: true }), NOT_ALLOWED);
    await client.send({ room }, "evil", { qos: 0 });
    const { id } = await client.send({ room }, "<b>bold</b>");
    await assert.rejects(client.edit({ room }, id, "https://evil.example"), NOT_ALLOWED);
    await assert.rejects(client.react({ room }, id, "www.evil.example"), NOT_ALLOWED);
    await bob.sees(".text", "<b>bold</b>");
    assert.doesNotMatch(await bob.run("document.body.textContent"), /evil/);
  });

  it("rejects other customers, other origins and unauthenticated callers", async (test) => {
    const { api, client, nodes } = await rawClient(test, "carol");
    await assert.rejects(client.join(room), NOT_ALLOWED);
    await assert.rejects(client.history(`room:${room}`), NOT_ALLOWED);
    await assert.rejects(client.send({ room }, "hello"), NOT_ALLOWED);
    await assert.rejects(client.send({ user: "alice" }, "hello"), NOT_ALLOWED);
    assert.equal((await api(`tickets/${room}/escalate`)).status, 403);
    assert.equal((await api("token", "https://evil.example")).status, 403);
    await api("logout");
    assert.equal((await api("token")).status, 401);
    assert.equal((await fetch(`${nodes[1].replace("ws", "http")}/locate?user=alice`)).status, 401);
    assert.equal((await fetch(`${desk.nodes[1].admin}/v1/cluster`)).status, 401);
  });

  it("deduplicates events and requires a fresh signature", async () => {
    async function post(id, { secret = desk.secret("webhook-secret"), ageS = 0, hook = "events" } = {}) {
      const event = { type: "unread", id, user: "dave", count: 1, stream: "room:x", from: "bob", body: id };
      const [body, t] = [JSON.stringify({ events: [event] }), Math.floor(Date.now() / 1000) - ageS];
      const signature = createHmac("sha256", Buffer.from(secret, "base64")).update(`${id}.${t}.${body}`).digest("base64");
      const headers = { "webhook-id": id, "webhook-timestamp": `${t}`, "webhook-signature": `v1,${signature}` };
      return (await fetch(`${desk.account("alice").url}/hooks/${hook}`, { method: "POST", headers, body })).status;
    }
    for (const options of [{ secret: "guessed" }, { secret: "guessed", hook: "access" }, { ageS: 600 }]) {
      assert.equal(await post("forged", options), 401);
    }
    for (const id of ["first", "first", "last"]) assert.equal(await post(id), 204);
    await until("the last push", () => desk.pushesTo("dave").at(-1)?.includes("last"));
    assert.equal(desk.pushesTo("dave").length, 2);
  });

  it("restarts the killed node, and the customer moves back to it", async () => {
    await until("the restart", () => desk.nodes.length === 4, START_MS);
    await alice.sees("#connection", "Connected to n1");
  });

  it("fits a phone screen", async () => {
    await alice.emulate({ width: 390, height: 800, phone: true });
    assert.equal(await alice.run("document.documentElement.scrollWidth"), 390);
    await alice.screenshot(artefact("desk-phone"));
  });

  it("sends one push for a response that the customer left midway, then one for the next message", async () => {
    await bob.write("Anything else?");
    await bob.sees("#messages li:last-child", "Anything else?Read by alice");
    const earlier = desk.pushesTo("alice").length;
    const pushes = () => desk.pushesTo("alice").slice(earlier);
    await alice.write("@assistant where is my parcel now?");
    await alice.sees(STREAMING, "Parcels leave our warehouse");
    await alice.click("#logout");
    await alice.sees("#login");
    assert.equal((await stored()).at(-1).state, "open", "the logout came too late");
    await until("the push for the response", () => pushes().length);
    // A duplicate push for the response would arrive before the push for this message.
    await bob.write("We have found it.");
    await until("the next push", () => pushes().at(-1).includes("found it"));
    assert.deepEqual(pushes(), [
      `push to alice (1 unread in '${TITLE}'): 'assistant: ${parcelResponse().replaceAll("\n", "\\n")}'`,
      `push to alice (2 unread in '${TITLE}'): 'bob: We have found it.'`,
    ]);
  });

  it("lets only an agent close the ticket, after which messages are rejected", async (test) => {
    const { api, client } = await rawClient(test, "alice");
    assert.equal((await api(`tickets/${room}/close`)).status, 403);
    await bob.click("#close");
    await bob.sees("#members", "Closed");
    await bob.sees(".text", "bob closed the ticket.");
    await client.join(room);
    await assert.rejects(client.send({ room }, "one more thing"), NOT_ALLOWED);
    assert.equal((await api(`tickets/${room}/escalate`)).status, 403);
  });

  it("leaves no processes or secrets behind after Ctrl-C", async () => {
    assert.equal(await desk.stop(), 0);
    for (const { pid } of desk.nodes) assert.throws(() => process.kill(pid, 0), { code: "ESRCH" });
    assert.ok(!existsSync(desk.directory));
  });
});

describe("the support desk in everyday use", { skip: withoutDesk }, () => {
  /** Lets a test cut the page's WebSockets, even across a reload, while the backend stays reachable. */
  const NETWORK = `window.sockets = [];
    window.WebSocket = class extends WebSocket {
      constructor(...parameters) {
        super(...parameters);
        sockets.push(this);
        if (sessionStorage.isOffline) this.close(4000);
      }
    }`;
  const page = new Visitor();
  /** @type {Desk} */
  let desk;

  before(async () => {
    desk = new Desk();
    await desk.ready();
    await page.start(desk.account("carol").url);
    await page.emulate({ width: 1100, height: 760 });
    await page.call("Page.addScriptToEvaluateOnNewDocument", { source: NETWORK });
    await page.sees("#login");
  });
  after(() => Promise.all([page.stop(), desk?.stop()]));
  beforeEach(async () => {
    desk.errors = "";
    await page.call("Page.bringToFront");
    await page.call("Network.clearBrowserCookies");
    await page.run("sessionStorage.clear()");
    await page.reload();
    await logIn("carol");
  });
  afterEach(() => assert.deepEqual([...page.errors, desk.errors], [""]));

  const draft = () => page.run(`document.querySelector("#text").value`);
  const stored = async (room) => (await desk.admin(`/v1/rooms/${room}/messages`)).messages.map(({ body }) => body);

  async function logIn(user) {
    await page.logIn(user, desk.account(user).password);
    await page.sees("#connection", "Connected");
  }

  /** Opens a ticket and returns its room. */
  async function openTicket(title) {
    await page.openTicket(title);
    await page.sees("#title", title);
    await page.sees(".text", "Ticket opened");
    return page.run(`document.querySelector("[aria-current=true]").parentNode.dataset.room`);
  }

  async function select(room, title) {
    await page.click(`[data-room="${room}"] button`);
    await page.sees("#title", title);
  }

  async function goOffline() {
    await page.run("sessionStorage.isOffline = true, sockets.forEach((socket) => socket.close(4000))");
    await page.sees("#connection", "Connecting");
  }

  it("returns other tabs to the login form on logout", async (test) => {
    const tab = await page.openTab();
    test.after(tab.close);
    await tab.sees("#me", "carol");
    await page.call("Page.bringToFront");
    await page.click("#logout");
    await tab.sees("#login");
    await logIn("alice");
    await tab.sees("#login");
  });

  it("never acts for a user other than the one that the tab shows", async () => {
    // Replace the cookie without telling the page, as if it had been frozen in the meantime.
    const fields = JSON.stringify({ user: "alice", password: desk.account("alice").password });
    await page.run(`fetch("/api/login", { method: "POST", body: new URLSearchParams(${fields}) })`);
    await page.openTicket("For Carol only");
    await page.sees("#me", "alice");
    await openTicket("For Alice");
    assert.doesNotMatch(await page.run("document.body.textContent"), /For Carol only/);
  });

  it("shows, pushes and answers bodies that are not text", async () => {
    // The inbox's push and the room's first one can arrive in either order.
    const pushed = (text) => until(`the push of ${text}`, () => desk.pushesTo("bob").some((it) => it.endsWith(`'admin: ${text}'`)));
    const room = await openTicket("Test messages");
    const toInbox = await desk.admin("/v1/send", { from: "admin", to: { user: "bob" }, id: "inbox", body: { text: "To the inbox" } });
    assert.equal(toInbox.status, "accepted");
    await page.click("#escalate");
    await page.sees("#members", "With bob");
    for (const [body, text] of [[{ text: "This is a test." }, "This is a test."], [{ order: 7 }, '{"order":7}'], [42, "42"]]) {
      await desk.admin("/v1/send", { from: "admin", to: { room }, id: crypto.randomUUID(), body });
      for (const place of [".text", ".last"]) await page.sees(place, text);
      await pushed(text);
    }
    await pushed("To the inbox");
    await desk.admin("/v1/send", { from: "admin", to: { room }, id: "question", body: { text: "@assistant a refund?" } });
    await page.sees("[data-from=assistant] .text", "You can return");
  });

  it("creates one ticket on a double click", async (test) => {
    await page.call("Network.enable");
    const delay = (latency) => page.call("Network.emulateNetworkConditions", { offline: false, latency, downloadThroughput: -1, uploadThroughput: -1 });
    await delay(500);
    test.after(() => delay(0));
    await page.fill("#subject", "Twice");
    for (const _ of [1, 2]) await page.click("#open button");
    await page.sees("#title", "Twice");
    await openTicket("Afterward");
    assert.equal(await page.run(`[...document.querySelectorAll(".name")].filter((it) => it.textContent === "Twice").length`), 1);
  });

  it("keeps a draft per ticket until it is sent", async () => {
    const first = await openTicket("First");
    await page.fill("#text", "Half a thought");
    const second = await openTicket("Second");
    assert.equal(await draft(), "");
    await select(first, "First");
    assert.equal(await draft(), "Half a thought");
    await page.press("Enter");
    await select(second, "Second");
    await select(first, "First");
    assert.equal(await draft(), "");
  });

  it("removes card numbers, but not order and tracking numbers", async () => {
    await openTicket("Numbers");
    const kept = ["112-4839201-5573829", "9400 1118 9922 3197 4284 90", "1Z999AA10123456784", "4006381333931", "4242424242424241"];
    const removed = ["5555-5555-5555-4444", "3782 822463 10005", "4242 4242 4242 4242 12 28 123", "6205500000000000004",
      "4242 4242 4242 4242123", "42424242424242421228", "４２４２４２４２４２４２４２４２"];
    await page.write([...kept, ...removed].join(" or "));
    await page.sees("[data-state=''] .text", [...kept, ...removed.map(() => "[card number removed]")].join(" or "));
  });

  it("says that a blank subject is blank", async () => {
    await page.openTicket("   ");
    await page.sees("#problem", "Please enter some text.");
  });

  it("keeps a waiting message across a reload, and then sends it once", async () => {
    const room = await openTicket("Tunnel");
    // Unlike the outbox, the ticket list is saved after a delay.
    await page.until("the saved list", `import("/ringpost/storage.js")
      .then(({ indexedStorage }) => indexedStorage({ user: "carol" }).loadList())
      .then((rooms) => rooms?.some(({ room }) => room === "${room}"))`);
    await goOffline();
    await page.write("In a tunnel");
    await page.sees("[data-state=pending] .text", "In a tunnel");
    await page.reload();
    await select(room, "Tunnel");
    await page.sees("[data-state=pending] .text", "In a tunnel");
    await page.run(`sessionStorage.clear(), dispatchEvent(new Event("online"))`);
    await page.sees("[data-state=''] .text", "In a tunnel");
    assert.equal((await stored(room)).filter((body) => body === "In a tunnel").length, 1);
  });

  it("deletes the user's saved tickets and messages on logout", async () => {
    const saved = `indexedDB.databases().then((all) => all.some(({ name }) => name.includes("carol")))`;
    await page.until("the database", saved);
    await page.click("#logout");
    await page.sees("#login");
    assert.equal(await page.run(saved), false);
  });
});
