// examples/support-desk, from its one command to Ctrl-C. The tests follow one ticket, so they depend on their order.

import assert from "node:assert/strict";
import { createHmac } from "node:crypto";
import { existsSync } from "node:fs";
import { after, afterEach, before, describe, it } from "node:test";

import { connect } from "../../clients/js/src/index.js";
import { WebSocket } from "../../clients/js/test/support/platform.js";
import { START_MS, until } from "../../clients/js/test/support/wait.js";
import { artefact } from "./support/demo.js";
import { Desk, parcelAnswer, Visitor, withoutDesk } from "./support/desk.js";

const REFUSED = { code: "not_allowed" };
const TITLE = "My parcel is late";
const GROWING = "[data-from=assistant][aria-busy=true]";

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
      await page.appear({ width: 1100, height: 760, dark: page === bob });
    }
  });
  after(() => Promise.all([alice.stop(), bob.stop(), desk?.stop()]));
  afterEach(() => assert.deepEqual([...alice.errors, ...bob.errors, desk.errors], [""]));

  const stored = async () => (await desk.admin(`/v1/rooms/${room}/messages`)).messages;

  /** Logs in a user who does not keep to the page, until the end of a test. */
  async function withoutPage(test, user) {
    const api = await desk.session(user);
    const [{ nodes }, { token }] = [await (await api("me")).json(), await (await api("token")).json()];
    const client = connect({ url: nodes, token, WebSocket });
    test.after(() => client.close());
    return { api, client, nodes };
  }

  it("lets a user in only with the right password", async () => {
    await alice.logIn("alice", desk.account("bob").password);
    await alice.sees("#problem", "The name or the password is wrong.");
    await alice.picture(artefact("desk-login"));
    await alice.logIn("alice", desk.account("alice").password);
    await alice.sees("#connection", "Connected to n1");
    assert.equal(await alice.run("document.cookie"), "");
  });

  it("moderates the title of a ticket", async () => {
    await alice.openTicket("See https://evil.example");
    await alice.sees("#problem", "Please do not send links.");
    await alice.openTicket("Refund to 4242 4242 4242 4242");
    for (const place of ["#title", ".name"]) await alice.sees(place, "Refund to [card number removed]");
    room = await alice.run(`document.querySelector("#tickets li").dataset.room`);
  });

  it("opens a ticket, where the assistant answers until it is stopped", async () => {
    // The kill below must hit the ticket's owner. A room has the same owner as a user of its name.
    do {
      await alice.openTicket(TITLE);
      const chosen = `document.querySelector("li:not([data-room='${room}']) > [aria-current=true]")?.parentNode.dataset.room`;
      room = await alice.until("a new ticket", chosen);
    } while ((await desk.admin(`/v1/users/${encodeURIComponent(room)}`)).owner !== "n1");
    await alice.sees("#title", TITLE);
    await alice.write("Where is my parcel?");
    await alice.sees(GROWING, "Parcels leave");
    // Not with the mouse: the button moves while the answer grows.
    await alice.run(`document.querySelector("${GROWING} .stop").click()`);
    await alice.sees(".note", "Stopped");
  });

  it("pushes to an agent who is away, who then finds the ticket on another node", async () => {
    await alice.click("#escalate");
    await alice.sees("#members", "With bob");
    await until("a push", () => desk.pushesTo("bob").length);
    assert.deepEqual(desk.pushesTo("bob"), [`push to bob (1 unread in '${TITLE}'): 'desk: alice has asked for a person.'`]);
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

  it("refuses a link, and never stores a card number", async () => {
    await alice.write("See https://evil.example");
    await alice.sees("[data-state=failed] .note", "Not sent: Please do not send links.");
    await alice.picture(artefact("desk-refused"));
    await alice.click("[data-state=failed] .discard");
    await alice.write("With my card, 28.12.2026. 4242 4242 4242 4242, or _4242424242424242_.");
    for (const page of [alice, bob]) await page.sees(".text", "With my card, [card number removed], or _[card number removed]_.");
    assert.doesNotMatch((await stored()).map(({ body }) => body).join(), /4242|evil/);
  });

  it("completes an answer through a kill -9 of the node of the customer, the ticket and the backend", async () => {
    const answer = parcelAnswer();
    await bob.write("@assistant what can Alice do about a late parcel?");
    for (const page of [alice, bob]) {
      await page.sees(GROWING, "Parcels leave");
      await page.run(`window.shown = [];
        new MutationObserver(() => shown.push(document.querySelectorAll("[data-from=assistant] .text")[1]?.textContent))
          .observe(document.querySelector("#messages"), { childList: true, subtree: true })`);
    }
    process.kill(desk.nodes[0].pid, "SIGKILL");
    await alice.until("the loss of n1", `!document.querySelector("#connection").textContent.includes("n1")`);
    assert.ok((await alice.textsOf("assistant"))[1].length < answer.length, "the kill came too late");
    await alice.write("Thank you both!");
    await alice.until("another node", `/to n[23]/.test(document.querySelector("#connection").textContent)`);
    // Several words, because one may have been under way at the kill.
    await bob.sees(".text", answer.slice(0, (await bob.textsOf("assistant"))[1].length + 30));
    assert.equal(desk.nodes.length, 3, "the answer has waited for the restart of the node");

    for (const page of [alice, bob]) {
      await page.sees("[aria-busy=false] .text", answer);
      await page.sees("[data-state=''] .text", "Thank you both!");
      assert.deepEqual((await page.textsOf("assistant")).slice(1), [answer]);
      assert.deepEqual((await page.textsOf("alice")).slice(2), ["Thank you both!"]);
      const shown = await page.run("shown");
      assert.equal(shown.at(-1), answer);
      shown.forEach((text, index) => assert.ok(text.startsWith(shown[index - 1] ?? ""), `the text did not only grow: ${text}`));
    }
    await alice.picture(artefact("desk-customer"));
    await bob.picture(artefact("desk-agent"));
  });

  it("shows no markup, and no text that has avoided moderation", async (test) => {
    const { client } = await withoutPage(test, "alice");
    await assert.rejects(client.send({ room }, { text: "evil" }), REFUSED);
    await assert.rejects(client.send({ room }, null), REFUSED);
    await assert.rejects(client.send({ room }, "evil", { open: true }), REFUSED);
    await client.send({ room }, "evil", { qos: 0 });
    const { id } = await client.send({ room }, "<b>bold</b>");
    await assert.rejects(client.edit({ room }, id, "https://evil.example"), REFUSED);
    await assert.rejects(client.react({ room }, id, "www.evil.example"), REFUSED);
    await bob.sees(".text", "<b>bold</b>");
    assert.doesNotMatch(await bob.run("document.body.textContent"), /evil/);
  });

  it("keeps out other customers, other sites, and callers without a token or a key", async (test) => {
    const { api, client, nodes } = await withoutPage(test, "carol");
    await assert.rejects(client.join(room), REFUSED);
    await assert.rejects(client.history(`room:${room}`), REFUSED);
    await assert.rejects(client.send({ room }, "hello"), REFUSED);
    await assert.rejects(client.send({ user: "alice" }, "hello"), REFUSED);
    assert.equal((await api(`tickets/${room}/escalate`)).status, 403);
    assert.equal((await api("token", "https://evil.example")).status, 403);
    await api("logout");
    assert.equal((await api("token")).status, 401);
    assert.equal((await fetch(`${nodes[1].replace("ws", "http")}/locate?user=alice`)).status, 401);
    assert.equal((await fetch(`${desk.nodes[1].admin}/v1/cluster`)).status, 401);
  });

  it("takes an event once, and only with a fresh signature", async () => {
    async function post(id, { secret = desk.secret("webhook-secret"), ageS = 0, hook = "events" } = {}) {
      const event = { type: "unread", id, user: "dave", count: 1, stream: "room:x", from: "bob", body: id };
      const [body, t] = [JSON.stringify({ events: [event] }), Math.floor(Date.now() / 1000) - ageS];
      const signature = createHmac("sha256", Buffer.from(secret, "base64")).update(`${id}.${t}.${body}`).digest("base64");
      const headers = { "webhook-id": id, "webhook-timestamp": `${t}`, "webhook-signature": `v1,${signature}` };
      return (await fetch(`${desk.account("alice").url}/hooks/${hook}`, { method: "POST", headers, body })).status;
    }
    for (const how of [{ secret: "guessed" }, { secret: "guessed", hook: "access" }, { ageS: 600 }]) {
      assert.equal(await post("forged", how), 401);
    }
    for (const id of ["first", "first", "last"]) assert.equal(await post(id), 204);
    await until("the last push", () => desk.pushesTo("dave").at(-1)?.includes("last"));
    assert.equal(desk.pushesTo("dave").length, 2);
  });

  it("starts the killed node again, and the customer moves back", async () => {
    await until("the restart", () => desk.nodes.length === 4, START_MS);
    await alice.sees("#connection", "Connected to n1");
  });

  it("fits a phone", async () => {
    await alice.appear({ width: 390, height: 800, phone: true });
    assert.equal(await alice.run("document.documentElement.scrollWidth"), 390);
    await alice.picture(artefact("desk-phone"));
  });

  it("pushes a finished answer once to a customer who has left in its middle, and then the next message", async () => {
    await bob.write("Anything else?");
    await bob.sees("#messages li:last-child", "Anything else?Read by alice");
    const earlier = desk.pushesTo("alice").length;
    const pushes = () => desk.pushesTo("alice").slice(earlier);
    await alice.write("@assistant where is my parcel now?");
    await alice.sees(GROWING, "Parcels leave our warehouse");
    await alice.click("#logout");
    await alice.sees("#login");
    assert.equal((await stored()).at(-1).state, "open", "the logout came too late");
    await until("the push of the answer", () => pushes().length);
    // A second push of the answer would come before that of this message.
    await bob.write("We have found it.");
    await until("the next push", () => pushes().at(-1).includes("found it"));
    assert.deepEqual(pushes(), [
      `push to alice (1 unread in '${TITLE}'): 'assistant: ${parcelAnswer().replaceAll("\n", "\\n")}'`,
      `push to alice (2 unread in '${TITLE}'): 'bob: We have found it.'`,
    ]);
  });

  it("lets only an agent close the ticket, and takes no messages then", async (test) => {
    const { api, client } = await withoutPage(test, "alice");
    assert.equal((await api(`tickets/${room}/close`)).status, 403);
    await bob.click("#close");
    await bob.sees("#members", "Closed");
    await bob.sees(".text", "bob has closed the ticket.");
    await client.join(room);
    await assert.rejects(client.send({ room }, "one more thing"), REFUSED);
    assert.equal((await api(`tickets/${room}/escalate`)).status, 403);
  });

  it("leaves no process and no secret behind after Ctrl-C", async () => {
    assert.equal(await desk.stop(), 0);
    for (const { pid } of desk.nodes) assert.throws(() => process.kill(pid, 0), { code: "ESRCH" });
    assert.ok(!existsSync(desk.directory));
  });
});
