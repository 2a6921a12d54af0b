// Tests the live lists against a scripted node: the outbox, reactions, jumps, typing indicators and
// storage.

import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { errorFromWire } from "../src/errors.js";
import { createModel } from "../src/live/model.js";
import { VERIFY_MS } from "../src/live/view.js";

const DAY_MS = 24 * 3600 * 1000;
const at = (offset) => ({ epoch: "e", offset });
const message = (offset, more) => ({ type: "message", stream: "room:a", ...at(offset), from: "bob", id: `m${offset}`, body: offset, ts: offset, ...more });
const row = (more) => ({ room: "a", permissions: "rw", unread: 0, mentions: 0, read: at(1), data: {}, prefs: { alerts: "all", data: {} }, ...more });
const page = (top, messages, more) => ({ top: at(top), messages, more: false, ...more });

/**
 * Returns alice's live lists with chat `a` open. If `messages` is given, the lists are live and the
 * chat contains those messages. Otherwise they start offline.
 */
function scripted(messages) {
  const script = { now: 0, requests: [], saved: new Map() };
  const storage = { saveUnsent: (unsent) => script.saved.set(unsent.id, unsent), dropUnsent: (id) => script.saved.delete(id) };
  const request = (fields, done) => script.requests.push({ ...fields, done });
  const model = createModel({ now: () => script.now, date: () => script.now, random: () => 1, user: () => "alice", storage, request });
  const chat = model.open("a", { pageSize: 2 });
  Object.assign(script, {
    model,
    chat,
    /** Advances the clock, then removes and returns the pending requests of one type. */
    take(type, afterMs = 0) {
      script.now += afterMs;
      model.tick();
      const taken = script.requests.filter((request) => request.type === type);
      script.requests = script.requests.filter((request) => request.type !== type);
      return taken;
    },
    /** Responds to the only pending request of `type` and returns that request. */
    respond(type, reply, afterMs) {
      const [request, ...others] = script.take(type, afterMs);
      assert.deepEqual(others, []);
      request.done(reply?.code && errorFromWire(reply), reply);
      model.tick();
      return request;
    },
    receive(...frames) {
      frames.forEach(model.onFrame);
      model.tick();
    },
    shown: () => chat.snapshot().messages.map(({ body, state }) => (state ? `${body} ${state}` : body)),
  });
  if (messages) {
    model.online();
    script.respond("rooms", { rooms: [{ ...row(), top: at(messages.at(-1).offset) }] });
    script.respond("history", page(messages.at(-1).offset, messages));
  }
  return script;
}

describe("the member list", () => {
  it("reloads when the node reports missed events, retrying while the room is unreachable", () => {
    const { chat, respond, receive } = scripted([message(1)]);
    const listOf = (...users) => ({ members: users.map((user) => ({ user, read: at(1) })), count: 2 });
    respond("members", listOf("alice", "bob"));
    respond("subscribe", { alice: true, bob: true });
    receive({ type: "error", code: "unknown", retry: true });
    respond("members", { code: "unreachable", retry: true }, 200);
    respond("members", listOf("alice", "carol"), 5_000);
    respond("subscribe", { alice: true, carol: true });
    const { members, online } = chat.snapshot();
    assert.deepEqual(members.map(({ user }) => user), ["alice", "carol"]);
    assert.deepEqual(online, ["alice", "carol"]);
  });
});

describe("a read position", () => {
  const revealed = { type: "member", room: "a", user: "alice", member: true };
  for (const frame of [revealed, { type: "error", code: "unknown", retry: true }]) {
    it(`is sent again if it may have been reset (${frame.type}), even before the members have reloaded`, () => {
      const { chat, respond, receive, take } = scripted([message(1)]);
      respond("members", { members: [{ user: "alice", read: at(0) }], count: 1 });
      chat.markRead();
      respond("read", {}, 1_000);
      receive({ type: "read", room: "a", reads: [{ user: "alice", ...at(1) }] });
      chat.markRead();
      assert.deepEqual(take("read", 1_000), []);

      receive(frame);
      respond("history", page(1, [message(1)]), 1_000);
      chat.markRead();
      assert.deepEqual(take("read", 1_000).map(({ offset }) => offset), [1]);
    });
  }

  it("that the node has lost neither fails the chat nor holds back the next one", () => {
    const { chat, respond, receive, take } = scripted([message(1)]);
    receive({ type: "error", code: "unknown", retry: true });
    chat.markRead();
    const [lost] = take("read", 1_000);

    const restored = { epoch: "f", offset: 1 };
    respond("history", { ...page(1, [message(1, restored)]), top: restored }, 1_000);
    chat.markRead();
    lost.done(errorFromWire({ code: "bad_request" }));
    assert.equal(chat.snapshot().error, undefined);
    assert.deepEqual(take("read", 1_000).map(({ epoch }) => epoch), ["f"]);
  });
});

describe("an unsent message", () => {
  it("is shown immediately and stays visible until the stored message replaces it", () => {
    const { chat, respond, receive, shown, saved } = scripted([message(1)]);
    const id = chat.send("hi", { mentions: ["bob"] });
    assert.deepEqual([shown(), [...saved.keys()]], [[1, "hi pending"], [id]]);
    assert.deepEqual(respond("send", {}).options, { id, mentions: ["bob"], silent: undefined });
    assert.deepEqual([shown(), saved.size], [[1, "hi pending"], 0]);
    receive(message(2), message(3, { from: "alice", id, body: "hi" }));
    assert.deepEqual(shown(), [1, 2, "hi"]);
  });

  it("eventually disappears if it was accepted before the loaded page", () => {
    const { chat, model, respond, take, shown } = scripted([message(9)]);
    chat.send("hi");
    respond("send", { duplicate: true });
    assert.equal(model.deadline(), 10_000);
    take("send", 10_000);
    assert.deepEqual(shown(), [9]);
  });

  it("keeps its place during retries and unblocks later messages once it fails", () => {
    const { chat, model, respond, take, shown, saved } = scripted([message(1)]);
    const [first, second] = [chat.send("one"), chat.send("two")];
    assert.equal(respond("send", { code: "unknown", retry: true }).body, "one");
    assert.deepEqual([take("send"), shown()], [[], [1, "one pending", "two pending"]]);
    assert.equal(respond("send", { code: "not_allowed" }, 200).body, "one");
    // The first attempt may have been accepted.
    assert.deepEqual([chat.snapshot().messages[1].error.definite, saved.get(first).error.code], [false, "not_allowed"]);
    assert.equal(respond("send", { code: "too_large" }).body, "two");
    model.outbox.retry(first);
    assert.deepEqual(shown(), [1, "two failed", "one pending"]);
    model.outbox.discard(second);
    assert.deepEqual([shown(), [...saved.values()].map(({ state }) => state)], [[1, "one pending"], ["pending"]]);
    assert.equal(respond("send", {}).options.id, first);
  });

  it("waits for a connection, even after its chat is closed", () => {
    const { chat, model, take } = scripted();
    chat.send("hi");
    chat.close();
    assert.deepEqual(take("send"), []);
    model.online();
    assert.equal(take("send").length, 1);
  });

  it("fails when the client closes, but stays pending in storage", () => {
    const { chat, model, take, shown, saved } = scripted([message(1)]);
    const id = chat.send("hi");
    const [{ done }] = take("send");
    model.end(errorFromWire({ code: "closed" }));
    done(errorFromWire({ code: "closed" }));
    assert.deepEqual([shown(), saved.get(id).state], [[1, "hi failed"], "pending"]);
  });

  it("restored from storage is sent before new ones, unless it is over a day old", () => {
    const script = scripted();
    const saved = (body, ts) => ({ state: "pending", from: "alice", id: body, to: { room: "a" }, body, ts });
    script.now = DAY_MS + 10;
    script.chat.send("new");
    script.model.outbox.restore([saved("late", 20), saved("old", 5), saved("early", 15)]);
    assert.deepEqual(script.shown(), ["old failed", "early pending", "late pending", "new pending"]);
    script.model.online();
    assert.deepEqual([0, 1, 2].map(() => script.respond("send", {}).body), ["early", "late", "new"]);
  });

  it("fails after waiting for over a day in an open tab", () => {
    const { chat, model, take, shown } = scripted();
    chat.send("hi");
    take("send", DAY_MS + 1);
    model.online();
    assert.deepEqual([take("send"), shown()], [[], ["hi failed"]]);
  });

  it("waits a bounded time for storage to load", () => {
    const { chat, model, take } = scripted([message(1)]);
    model.outbox.awaitRestore();
    chat.send("hi");
    assert.deepEqual([take("send").length, take("send", 2_000).length], [0, 1]);
  });

  it("from another tab is initially left for that tab to send, and keeps its place", () => {
    const { chat, model, respond, take } = scripted([message(1)]);
    const to = { room: "a" };
    model.outbox.savedElsewhere({ state: "pending", from: "alice", id: "o", to, body: "other", ts: 0 });
    chat.send("own");
    assert.deepEqual(take("send"), []);
    assert.deepEqual([2_000, 0].map((ms) => respond("send", {}, ms).body), ["other", "own"]);
  });

  it("is rejected immediately if it is not valid JSON or the outbox is full", () => {
    const { chat } = scripted();
    for (const body of [undefined, 1n]) assert.throws(() => chat.send(body), { code: "bad_request" });
    for (let id = 0; id < 256; id += 1) chat.send("", { id: `${id}` });
    assert.throws(() => chat.send("", { id: "0" }), { code: "id_in_use" });
    assert.throws(() => chat.send(""), { code: "queue_full" });
  });
});

describe("a discarded message", () => {
  const NOT_FOUND = { code: "not_found" };

  it("is never retried, and is deleted in case a node has received it", () => {
    const { chat, model, respond, take, shown, saved } = scripted([message(1)]);
    const id = chat.send("secret");
    const [{ done }] = take("send");
    model.outbox.discard(id);
    done(errorFromWire({ retry: true }));
    assert.deepEqual([shown(), JSON.stringify([...saved.values()]).includes("secret")], [[1], false]);
    respond("delete", { code: "unreachable", retry: true });
    assert.equal(respond("delete", {}, 200).target, id);
    assert.deepEqual([take("send", 60_000), take("delete"), saved.size], [[], [], 0]);
  });

  it("is deleted if it arrives after the first delete attempt, without blocking later sends", () => {
    const { chat, model, respond, take, receive, saved } = scripted([message(1)]);
    const [late, lost] = [chat.send("late"), chat.send("lost")];
    for (const id of [late, lost]) model.outbox.discard(id);
    assert.deepEqual([0, 1].map(() => respond("delete", NOT_FOUND).target), [late, lost]);
    chat.send("next");
    assert.deepEqual([respond("send", {}).body, take("delete", 30_000)], ["next", []]);
    receive(message(2, { from: "alice", id: late, to: { room: "a" } }));
    assert.equal(respond("delete", {}).target, late);
    assert.equal(respond("delete", NOT_FOUND, 90_000).target, lost);
    assert.equal(saved.size, 0);
  });

  it("is not resurrected by stale storage or a lagging tab", () => {
    const { chat, model, respond, take, shown, saved } = scripted([message(1)]);
    const id = chat.send("secret");
    const before = { ...saved.get(id) };
    model.outbox.discard(id);
    model.outbox.savedElsewhere(before);
    assert.deepEqual(shown(), [1]);
    respond("delete", {});
    model.outbox.restore([before]);
    assert.deepEqual([shown(), take("send", 5_000)], [[1], []]);
  });

  it("stays discarded if storage contains both the message and the discard", () => {
    const first = scripted();
    const id = first.chat.send("secret");
    const records = [first.saved.get(id)];
    first.model.outbox.discard(id);
    records.push(...first.saved.values());
    for (const order of [records, records.toReversed()]) {
      const { model, take, shown } = scripted([message(1)]);
      model.outbox.restore(order);
      assert.deepEqual([shown(), take("send"), take("delete").length], [[1], [], 1]);
    }
  });

  it("reserves its ID until it is deleted, unless a node rejected it", () => {
    const { chat, model, respond, take } = scripted([message(1)]);
    chat.send("rejected", { id: "m" });
    respond("send", { code: "too_large" });
    model.outbox.discard("m");
    model.outbox.discard(chat.send("draft", { id: "m" }));
    assert.throws(() => chat.send("final", { id: "m" }), { code: "id_in_use" });
    assert.deepEqual([respond("delete", {}).target, take("send")], ["m", []]);
  });

  it("sets the chat's error in all tabs until the next send if it cannot be deleted", () => {
    const [{ chat, model, respond, saved }, other] = [scripted([message(1)]), scripted([message(1)])];
    const errors = () => [chat, other.chat].map(({ snapshot }) => snapshot().error?.code);
    model.outbox.discard(chat.send("never arrives"));
    for (const ms of [0, 120_000]) respond("delete", NOT_FOUND, ms);
    assert.deepEqual(errors(), [undefined, undefined]);
    model.outbox.discard(chat.send("published"));
    const [discard] = saved.values();
    other.model.outbox.savedElsewhere(discard);
    respond("delete", { code: "not_allowed" });
    other.model.outbox.droppedElsewhere(discard.id, { error: { code: "not_allowed" } });
    assert.deepEqual(errors(), ["not_allowed", "not_allowed"]);
    assert.equal(model.open("b").snapshot().error, undefined);
    chat.send("next");
    assert.equal(chat.snapshot().error, undefined);
  });

  it("frees its outbox slot, unless too many discards are unconfirmed", () => {
    const { chat, model, shown } = scripted();
    for (let count = 0; count < 1024; count += 1) model.outbox.discard(chat.send(""));
    assert.throws(() => model.outbox.discard(chat.send("stays")), { code: "queue_full" });
    assert.deepEqual(shown(), ["stays pending"]);
  });
});

describe("the user's own reaction", () => {
  const target = { from: "bob", id: "m1" };
  const others = { x: { count: 1, users: ["bob"] } };
  const reacted = (offset, on) => ({
    ...{ type: "reacted", stream: "room:a", ...at(offset), author: "bob", target: "m1" },
    ...{ from: "alice", name: "x", on, count: 1 + on },
  });
  const [ON, OFF] = [
    { count: 2, users: ["bob", "alice"], mine: true },
    { count: 1, users: ["bob"], mine: false },
  ];
  function withMessage() {
    const script = scripted([message(1, { reactions: others })]);
    return { ...script, reaction: () => script.chat.snapshot().messages[0].reactions.x };
  }

  it("is shown immediately, counted once, and does not flicker between receipt and event", async () => {
    const { chat, respond, receive, reaction } = withMessage();
    const receipt = chat.react(target, "x");
    const [first] = chat.snapshot().messages;
    assert.deepEqual(reaction(), ON);
    respond("react", { status: "accepted" });
    receive(message(2));
    assert.equal(chat.snapshot().messages[0], first);
    receive(reacted(3, true));
    assert.deepEqual([reaction(), await receipt], [ON, { status: "accepted" }]);
    // Another device removes it.
    receive(reacted(4, false));
    assert.deepEqual(reaction(), OFF);
  });

  it("is rolled back if the node rejects it", async () => {
    const { chat, respond, reaction, saved } = withMessage();
    const receipt = chat.react(target, "x");
    respond("react", { code: "too_large" });
    assert.deepEqual([reaction(), saved.size], [OFF, 0]);
    await assert.rejects(receipt, { code: "too_large" });
  });

  it("is undone by a second tap, which waits for the outcome of the first", () => {
    const { chat, respond, take, receive, reaction } = withMessage();
    chat.react(target, "x");
    respond("react", { code: "unknown", retry: true });
    chat.react(target, "x");
    assert.deepEqual([reaction(), take("react")], [OFF, []]);
    assert.deepEqual([200, 0].map((ms) => respond("react", {}, ms).options.on), [true, false]);
    assert.deepEqual(reaction(), OFF);
    receive(reacted(2, true), reacted(3, false));
    assert.deepEqual(reaction(), OFF);
  });

  it("saves the time of the first attempt that a node may have accepted", () => {
    const { chat, respond, saved } = withMessage();
    const firstSentAt = () => [...saved.values()][0].firstSentAt;
    chat.react(target, "x");
    respond("react", { code: "rate_limited", retry: true });
    assert.equal(firstSentAt(), undefined);
    for (const code of ["unknown", "rate_limited"]) respond("react", { code, retry: true }, 5_000);
    assert.deepEqual([firstSentAt(), respond("react", {}, 5_000).options.firstSentAt], [5_000, 5_000]);
  });

  it("coalesces any number of offline taps into one request", async () => {
    const { chat, model, respond, take, reaction } = withMessage();
    model.offline();
    const receipts = Array.from({ length: 301 }, () => chat.react(target, "x"));
    assert.deepEqual(reaction(), ON);
    model.online();
    assert.deepEqual([respond("react", {}).options.on, take("react")], [true, []]);
    await Promise.all(receipts);
  });

  it("waits in a bounded queue until its target message is sent", () => {
    const { chat, respond, take } = withMessage();
    const id = chat.send("hi");
    for (let name = 0; name < 256; name += 1) chat.react({ from: "alice", id }, `${name}`);
    assert.throws(() => chat.react(target, "x"), { code: "queue_full" });
    assert.deepEqual(take("react"), []);
    respond("send", {});
    assert.equal(respond("react", {}).name, "0");
  });
});

describe("a chat", () => {
  const twenty = Array.from({ length: 20 }, (_, number) => `u${number}`);
  const reacted = (offset, from, on, count) => ({ type: "reacted", stream: "room:a", ...at(offset), author: "bob", target: "m1", from, name: "x", on, count });

  it("tracks the user's own reaction when the node truncates the list of users", () => {
    const { chat, model, receive } = scripted([message(1, { reactions: { x: { count: 30, users: twenty } } })]);
    const reaction = () => chat.snapshot().messages[0].reactions.x;
    receive(reacted(2, "other", true, 31));
    assert.deepEqual(reaction(), { count: 31, users: twenty, mine: false });
    receive(reacted(3, "alice", true, 32));
    assert.equal(chat.timeline.deadline(), Infinity);
    receive({ type: "changed", stream: "room:a", ...at(4), message: message(1, { state: "edited", reactions: { x: { count: 32, users: twenty } } }) });
    assert.deepEqual(reaction(), { count: 32, users: [...twenty, "alice"], mine: true });
    assert.ok(chat.timeline.deadline() <= VERIFY_MS);
    receive(reacted(5, "alice", false, 31));
    assert.deepEqual([reaction(), model.snapshot().unread], [{ count: 31, users: twenty, mine: false }, 0]);
  });

  it("after a jump, marks only loaded messages read and keeps messages that overtake the last page", () => {
    const { chat, respond, take, receive, shown } = scripted([message(8), message(9)]);
    const outcomes = [];
    chat.jumpTo({ from: "bob", id: "m5" }, (isShown) => outcomes.push(isShown));
    respond("history", page(9, [message(5), message(6)], { more: true, newer: true }));
    receive(message(10));
    chat.markRead();
    assert.deepEqual([outcomes, shown(), take("read", 200)[0].offset], [[true], [5, 6], 6]);
    chat.timeline.loadNewer();
    const [request] = take("history", 200);
    receive(message(11));
    request.done(undefined, page(10, [5, 6, 8, 9, 10].map((offset) => message(offset))));
    assert.deepEqual([request.around.id, shown(), chat.snapshot().hasNewer], ["m6", [5, 6, 8, 9, 10, 11], false]);
  });

  it("recovers when a request for newer messages is rejected", () => {
    const { chat, respond, take } = scripted([message(9)]);
    chat.jumpTo({ from: "bob", id: "m5" }, () => {});
    respond("history", page(9, [message(5)], { more: true, newer: true }));
    chat.timeline.loadNewer();
    respond("history", { code: "bad_request" }, 200);
    respond("history", page(9, [message(9)]), 5000);
    const { status, isLoadingNewer } = chat.snapshot();
    assert.deepEqual([status, isLoadingNewer, take("history", 5000)], ["live", false, []]);
  });

  it("fails without retrying when a request for older messages is rejected", () => {
    const { chat, respond, take } = scripted([message(9)]);
    chat.jumpTo({ from: "bob", id: "m5" }, () => {});
    respond("history", page(9, [message(5)], { more: true, newer: true }));
    chat.timeline.loadOlder();
    respond("history", { code: "bad_request" }, 200);
    chat.timeline.loadOlder();
    assert.deepEqual([chat.snapshot().status, take("history", 5000)], ["failed", []]);
  });

  it("fails if the latest page is also rejected, and reloads on the next jump", () => {
    const { chat, respond, shown } = scripted([message(8)]);
    const outcomes = [];
    chat.jumpTo({ from: "bob", id: "m5" }, (isShown) => outcomes.push(isShown));
    respond("history", { code: "not_allowed" });
    respond("history", { code: "not_allowed" });
    chat.jumpTo(undefined, (isShown) => outcomes.push(isShown));
    assert.deepEqual(outcomes, [false]);
    respond("history", { code: "not_allowed" });
    assert.deepEqual([outcomes, chat.snapshot().status], [[false, false], "failed"]);
    chat.jumpTo(undefined, (isShown) => outcomes.push(isShown));
    respond("history", page(9, [message(8), message(9)]));
    assert.deepEqual([outcomes, chat.snapshot().status, shown()], [[false, false, true], "live", [8, 9]]);
  });

  it("keeps its snapshot on a repeated page request, so that subscribers to a failed chat do not loop", () => {
    const { chat, model, respond } = scripted([message(9)]);
    chat.jumpTo({ from: "bob", id: "m5" }, () => {});
    respond("history", page(9, [message(5)], { more: true, newer: true }));
    model.end(errorFromWire({ code: "closed" }));
    for (const load of ["loadOlder", "loadNewer"]) {
      const [first, second] = [0, 1].map(() => (chat.timeline[load](), chat.snapshot()));
      assert.equal(second, first);
    }
  });

  it("sends typing signals at most every 3 s, and shows others typing for 6 s or until they send", () => {
    const { chat, model, take, receive } = scripted([message(1)]);
    const signals = (typing, afterMs) => (take("send", afterMs), chat.setTyping(typing), take("send").map(({ body }) => body.typing));
    assert.deepEqual([[false, 0], [true, 0], [true, 2999], [true, 1], [false, 0], [false, 0]].map((step) => signals(...step)), [[], [true], [], [true], [false], []]);
    const signal = (from, body = { typing: true }) => ({ type: "message", stream: "room:a", from, id: "t", body });
    receive(signal("bob"), signal("alice"), signal("cy"), signal("di"), signal("di", { typing: false }), signal("ed", null));
    assert.deepEqual(chat.snapshot().typing, ["bob", "cy"]);
    receive(message(2));
    assert.deepEqual([chat.snapshot().typing, model.deadline()], [["cy"], 9000]);
    take("send", 6000);
    assert.deepEqual(chat.snapshot().typing, []);
    model.offline();
    assert.deepEqual(signals(true, 0), []);
  });

  it("keeps the same message array on presence changes, and unsubscribes when the room's last chat closes", () => {
    const { chat, model, respond, take, receive } = scripted([message(1)]);
    const { messages } = chat.snapshot();
    respond("subscribe", { bob: false, alice: true });
    receive({ type: "presence_change", user: "bob", online: true }, { type: "presence_change", user: "stranger", online: true });
    assert.deepEqual(chat.snapshot().online, ["alice", "bob"]);
    assert.equal(chat.snapshot().messages, messages);
    const other = model.open("a");
    chat.close();
    assert.deepEqual(take("unsubscribe"), []);
    other.close();
    assert.equal(take("unsubscribe").length, 1);
  });

  it("shows saved messages until the node responds, and never lets them replace live data", () => {
    const { chat, model, respond, shown } = scripted();
    const saved = { messages: [message(1)], hasOlder: false, members: [], memberCount: 0 };
    // The saved list may be missing a room that the user has since been added to.
    model.list.restore([row({ room: "b", unread: 2 })]);
    model.tick();
    chat.restore(saved);
    assert.deepEqual([chat.snapshot().status, shown(), model.snapshot().status, model.snapshot().unread], ["stale", [1], "stale", 2]);
    model.online();
    respond("rooms", { rooms: [{ ...row(), top: at(9) }] });
    respond("history", page(9, [message(8), message(9)], { more: true }));
    chat.restore(saved);
    model.list.restore([]);
    assert.deepEqual([chat.snapshot().status, shown(), model.snapshot().rooms], ["live", [8, 9], [row()]]);
  });
});
