// The live lists with a scripted node: the outbox, reactions of many users, jumps, typing, and a storage.

import assert from "node:assert/strict";
import { describe, it } from "node:test";

import { refusal } from "../src/errors.js";
import { createModel } from "../src/live/model.js";
import { VERIFY_MS } from "../src/live/view.js";

const DAY_MS = 24 * 3600 * 1000;
const at = (offset) => ({ epoch: "e", offset });
const message = (offset, more) => ({ type: "message", stream: "room:a", ...at(offset), from: "bob", id: `m${offset}`, body: offset, ts: offset, ...more });
const row = (more) => ({ room: "a", rights: "rw", unread: 0, mentions: 0, read: at(1), data: {}, prefs: { alerts: "all", data: {} }, ...more });
const page = (top, messages, more) => ({ top: at(top), messages, more: false, ...more });

/** Returns the lists of alice with the open chat `a`. They are live with these messages, unless there are none. */
function scripted(messages) {
  const script = { now: 0, requests: [], saved: new Map() };
  const storage = { saveUnsent: (unsent) => script.saved.set(unsent.id, unsent), dropUnsent: (id) => script.saved.delete(id) };
  const request = (fields, done) => script.requests.push({ ...fields, done });
  const model = createModel({ now: () => script.now, date: () => script.now, random: () => 1, user: () => "alice", storage, request });
  const chat = model.open("a", { pageSize: 2 });
  Object.assign(script, {
    model,
    chat,
    /** Lets time pass, and takes the requests of one type. */
    take(type, afterMs = 0) {
      script.now += afterMs;
      model.tick();
      const taken = script.requests.filter((request) => request.type === type);
      script.requests = script.requests.filter((request) => request.type !== type);
      return taken;
    },
    /** Answers the one request of a type, and returns it. */
    answer(type, reply, afterMs) {
      const [request, ...others] = script.take(type, afterMs);
      assert.deepEqual(others, []);
      request.done(reply?.code && refusal(reply), reply);
      model.tick();
      return request;
    },
    hear(...frames) {
      frames.forEach(model.hear);
      model.tick();
    },
    shown: () => chat.snapshot().messages.map(({ body, state }) => (state ? `${body} ${state}` : body)),
  });
  if (messages) {
    model.online();
    script.answer("rooms", { rooms: [{ ...row(), top: at(messages.at(-1).offset) }] });
    script.answer("history", page(messages.at(-1).offset, messages));
  }
  return script;
}

describe("the member list", () => {
  it("reloads when the node has missed events, and retries while the room is unreachable", () => {
    const { chat, answer, hear } = scripted([message(1)]);
    const listOf = (...users) => ({ members: users.map((user) => ({ user, read: at(1) })), count: 2 });
    answer("members", listOf("alice", "bob"));
    answer("subscribe", { alice: true, bob: true });
    hear({ type: "error", code: "unknown", retry: true });
    answer("members", { code: "unreachable", retry: true }, 200);
    answer("members", listOf("alice", "carol"), 5_000);
    answer("subscribe", { alice: true, carol: true });
    const { members, online } = chat.snapshot();
    assert.deepEqual(members.map(({ user }) => user), ["alice", "carol"]);
    assert.deepEqual(online, ["alice", "carol"]);
  });
});

describe("an unsent message", () => {
  it("shows at once, and without a break until the room's message replaces it", () => {
    const { chat, answer, hear, shown, saved } = scripted([message(1)]);
    const id = chat.send("hi", { mentions: ["bob"] });
    assert.deepEqual([shown(), [...saved.keys()]], [[1, "hi pending"], [id]]);
    assert.deepEqual(answer("send", {}).options, { id, mentions: ["bob"], silent: undefined });
    assert.deepEqual([shown(), saved.size], [[1, "hi pending"], 0]);
    hear(message(2), message(3, { from: "alice", id, body: "hi" }));
    assert.deepEqual(shown(), [1, 2, "hi"]);
  });

  it("is not shown for ever if it was accepted long ago, before the page that the chat has", () => {
    const { chat, model, answer, take, shown } = scripted([message(9)]);
    chat.send("hi");
    answer("send", { duplicate: true });
    assert.equal(model.deadline(), 10_000);
    take("send", 10_000);
    assert.deepEqual(shown(), [9]);
  });

  it("keeps its place while it is refused for a time, and lets later ones pass when it has failed", () => {
    const { chat, model, answer, take, shown, saved } = scripted([message(1)]);
    const [first, second] = [chat.send("one"), chat.send("two")];
    assert.equal(answer("send", { code: "unknown", retry: true }).body, "one");
    assert.deepEqual([take("send"), shown()], [[], [1, "one pending", "two pending"]]);
    assert.equal(answer("send", { code: "not_allowed" }, 200).body, "one");
    // The first attempt may have been accepted.
    assert.deepEqual([chat.snapshot().messages[1].error.definite, saved.get(first).error.code], [false, "not_allowed"]);
    assert.equal(answer("send", { code: "too_large" }).body, "two");
    model.outbox.retry(first);
    assert.deepEqual(shown(), [1, "two failed", "one pending"]);
    model.outbox.discard(second);
    assert.deepEqual([shown(), [...saved.values()].map(({ state }) => state)], [[1, "one pending"], ["pending"]]);
    assert.equal(answer("send", {}).options.id, first);
  });

  it("waits for a connection, also after its chat is closed", () => {
    const { chat, model, take } = scripted();
    chat.send("hi");
    chat.close();
    assert.deepEqual(take("send"), []);
    model.online();
    assert.equal(take("send").length, 1);
  });

  it("fails when the client ends, but stays pending in the storage", () => {
    const { chat, model, take, shown, saved } = scripted([message(1)]);
    const id = chat.send("hi");
    const [{ done }] = take("send");
    model.end(refusal({ code: "closed" }));
    done(refusal({ code: "closed" }));
    assert.deepEqual([shown(), saved.get(id).state], [[1, "hi failed"], "pending"]);
  });

  it("from the storage goes ahead of new ones, unless it is over a day old", () => {
    const script = scripted();
    const saved = (body, ts) => ({ state: "pending", from: "alice", id: body, to: { room: "a" }, body, ts });
    script.now = DAY_MS + 10;
    script.chat.send("new");
    script.model.outbox.restore([saved("late", 20), saved("old", 5), saved("early", 15)]);
    assert.deepEqual(script.shown(), ["old failed", "early pending", "late pending", "new pending"]);
    script.model.online();
    assert.deepEqual([0, 1, 2].map(() => script.answer("send", {}).body), ["early", "late", "new"]);
  });

  it("fails if it has waited for over a day in an open page", () => {
    const { chat, model, take, shown } = scripted();
    chat.send("hi");
    take("send", DAY_MS + 1);
    model.online();
    assert.deepEqual([take("send"), shown()], [[], ["hi failed"]]);
  });

  it("waits for the storage to load, but not forever", () => {
    const { chat, model, take } = scripted([message(1)]);
    model.outbox.awaitRestore();
    chat.send("hi");
    assert.deepEqual([take("send").length, take("send", 2_000).length], [0, 1]);
  });

  it("of another tab is left to that tab at first, and keeps its place", () => {
    const { chat, model, answer, take } = scripted([message(1)]);
    const to = { room: "a" };
    model.outbox.savedElsewhere({ state: "pending", from: "alice", id: "o", to, body: "other", ts: 0 });
    chat.send("own");
    assert.deepEqual(take("send"), []);
    assert.deepEqual([2_000, 0].map((ms) => answer("send", {}, ms).body), ["other", "own"]);
  });

  it("is refused at once if it is no JSON, or if too many wait", () => {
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
    const { chat, model, answer, take, shown, saved } = scripted([message(1)]);
    const id = chat.send("secret");
    const [{ done }] = take("send");
    model.outbox.discard(id);
    done(refusal({ retry: true }));
    assert.deepEqual([shown(), JSON.stringify([...saved.values()]).includes("secret")], [[1], false]);
    answer("delete", { code: "unreachable", retry: true });
    assert.equal(answer("delete", {}, 200).target, id);
    assert.deepEqual([take("send", 60_000), take("delete"), saved.size], [[], [], 0]);
  });

  it("is deleted if it arrives after the first attempt to delete it, and blocks nothing meanwhile", () => {
    const { chat, model, answer, take, hear, saved } = scripted([message(1)]);
    const [late, lost] = [chat.send("late"), chat.send("lost")];
    for (const id of [late, lost]) model.outbox.discard(id);
    assert.deepEqual([0, 1].map(() => answer("delete", NOT_FOUND).target), [late, lost]);
    chat.send("next");
    assert.deepEqual([answer("send", {}).body, take("delete", 30_000)], ["next", []]);
    hear(message(2, { from: "alice", id: late, to: { room: "a" } }));
    assert.equal(answer("delete", {}).target, late);
    assert.equal(answer("delete", NOT_FOUND, 90_000).target, lost);
    assert.equal(saved.size, 0);
  });

  it("does not come back from a load or a tab that is behind", () => {
    const { chat, model, answer, take, shown, saved } = scripted([message(1)]);
    const id = chat.send("secret");
    const before = { ...saved.get(id) };
    model.outbox.discard(id);
    model.outbox.savedElsewhere(before);
    assert.deepEqual(shown(), [1]);
    answer("delete", {});
    model.outbox.restore([before]);
    assert.deepEqual([shown(), take("send", 5_000)], [[1], []]);
  });

  it("stays discarded if the storage has both it and its discard", () => {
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

  it("keeps its id until it is deleted, unless a node has rejected it", () => {
    const { chat, model, answer, take } = scripted([message(1)]);
    chat.send("rejected", { id: "m" });
    answer("send", { code: "too_large" });
    model.outbox.discard("m");
    model.outbox.discard(chat.send("draft", { id: "m" }));
    assert.throws(() => chat.send("final", { id: "m" }), { code: "id_in_use" });
    assert.deepEqual([answer("delete", {}).target, take("send")], ["m", []]);
  });

  it("sets the chat's error in all tabs if it cannot be deleted, until the next message", () => {
    const [{ chat, model, answer, saved }, other] = [scripted([message(1)]), scripted([message(1)])];
    const errors = () => [chat, other.chat].map(({ snapshot }) => snapshot().error?.code);
    model.outbox.discard(chat.send("never arrives"));
    for (const ms of [0, 120_000]) answer("delete", NOT_FOUND, ms);
    assert.deepEqual(errors(), [undefined, undefined]);
    model.outbox.discard(chat.send("published"));
    const [discard] = saved.values();
    other.model.outbox.savedElsewhere(discard);
    answer("delete", { code: "not_allowed" });
    other.model.outbox.droppedElsewhere(discard.id, { error: { code: "not_allowed" } });
    assert.deepEqual(errors(), ["not_allowed", "not_allowed"]);
    assert.equal(model.open("b").snapshot().error, undefined);
    chat.send("next");
    assert.equal(chat.snapshot().error, undefined);
  });

  it("makes room for another, and stays if too many discards are unconfirmed", () => {
    const { chat, model, shown } = scripted();
    for (let count = 0; count < 1024; count += 1) model.outbox.discard(chat.send(""));
    assert.throws(() => model.outbox.discard(chat.send("stays")), { code: "queue_full" });
    assert.deepEqual(shown(), ["stays pending"]);
  });
});

describe("a reaction of the user", () => {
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

  it("shows immediately, counts once, and does not flicker between receipt and event", async () => {
    const { chat, answer, hear, reaction } = withMessage();
    const receipt = chat.react(target, "x");
    const [first] = chat.snapshot().messages;
    assert.deepEqual(reaction(), ON);
    answer("react", { status: "accepted" });
    hear(message(2));
    assert.equal(chat.snapshot().messages[0], first);
    hear(reacted(3, true));
    assert.deepEqual([reaction(), await receipt], [ON, { status: "accepted" }]);
    // Another device removes it.
    hear(reacted(4, false));
    assert.deepEqual(reaction(), OFF);
  });

  it("is rolled back if the node rejects it", async () => {
    const { chat, answer, reaction, saved } = withMessage();
    const receipt = chat.react(target, "x");
    answer("react", { code: "too_large" });
    assert.deepEqual([reaction(), saved.size], [OFF, 0]);
    await assert.rejects(receipt, { code: "too_large" });
  });

  it("is undone by a second tap, which waits for the outcome of the first", () => {
    const { chat, answer, take, hear, reaction } = withMessage();
    chat.react(target, "x");
    answer("react", { code: "unknown", retry: true });
    chat.react(target, "x");
    assert.deepEqual([reaction(), take("react")], [OFF, []]);
    assert.deepEqual([200, 0].map((ms) => answer("react", {}, ms).options.on), [true, false]);
    assert.deepEqual(reaction(), OFF);
    hear(reacted(2, true), reacted(3, false));
    assert.deepEqual(reaction(), OFF);
  });

  it("saves the time of the first attempt that a node may have accepted", () => {
    const { chat, answer, saved } = withMessage();
    const firstSentAt = () => [...saved.values()][0].firstSentAt;
    chat.react(target, "x");
    answer("react", { code: "rate_limited", retry: true });
    assert.equal(firstSentAt(), undefined);
    for (const code of ["unknown", "rate_limited"]) answer("react", { code, retry: true }, 5_000);
    assert.deepEqual([firstSentAt(), answer("react", {}, 5_000).options.firstSentAt], [5_000, 5_000]);
  });

  it("costs one request for any number of taps without a connection", async () => {
    const { chat, model, answer, take, reaction } = withMessage();
    model.offline();
    const receipts = Array.from({ length: 301 }, () => chat.react(target, "x"));
    assert.deepEqual(reaction(), ON);
    model.online();
    assert.deepEqual([answer("react", {}).options.on, take("react")], [true, []]);
    await Promise.all(receipts);
  });

  it("waits for its unsent message, and is bounded", () => {
    const { chat, answer, take } = withMessage();
    const id = chat.send("hi");
    for (let name = 0; name < 256; name += 1) chat.react({ from: "alice", id }, `${name}`);
    assert.throws(() => chat.react(target, "x"), { code: "queue_full" });
    assert.deepEqual(take("react"), []);
    answer("send", {});
    assert.equal(answer("react", {}).name, "0");
  });
});

describe("a chat", () => {
  const twenty = Array.from({ length: 20 }, (_, number) => `u${number}`);
  const reacted = (offset, from, on, count) => ({ type: "reacted", stream: "room:a", ...at(offset), author: "bob", target: "m1", from, name: "x", on, count });

  it("knows the user's own reaction among more users than a node names", () => {
    const { chat, model, hear } = scripted([message(1, { reactions: { x: { count: 30, users: twenty } } })]);
    const reaction = () => chat.snapshot().messages[0].reactions.x;
    hear(reacted(2, "other", true, 31));
    assert.deepEqual(reaction(), { count: 31, users: twenty, mine: false });
    hear(reacted(3, "alice", true, 32));
    assert.equal(chat.timeline.deadline(), Infinity);
    hear({ type: "changed", stream: "room:a", ...at(4), message: message(1, { state: "edited", reactions: { x: { count: 32, users: twenty } } }) });
    assert.deepEqual(reaction(), { count: 32, users: [...twenty, "alice"], mine: true });
    assert.ok(chat.timeline.deadline() <= VERIFY_MS);
    hear(reacted(5, "alice", false, 31));
    assert.deepEqual([reaction(), model.snapshot().unread], [{ count: 31, users: twenty, mine: false }, 0]);
  });

  it("after a jump reads only what it shows, and misses no message that overtakes the last page", () => {
    const { chat, answer, take, hear, shown } = scripted([message(8), message(9)]);
    const outcomes = [];
    chat.jumpTo({ from: "bob", id: "m5" }, (isShown) => outcomes.push(isShown));
    answer("history", page(9, [message(5), message(6)], { more: true, newer: true }));
    hear(message(10));
    chat.markRead();
    assert.deepEqual([outcomes, shown(), take("read", 200)[0].offset], [[true], [5, 6], 6]);
    chat.timeline.loadNewer();
    const [request] = take("history", 200);
    hear(message(11));
    request.done(undefined, page(10, [5, 6, 8, 9, 10].map((offset) => message(offset))));
    assert.deepEqual([request.around.id, shown(), chat.snapshot().hasNewer], ["m6", [5, 6, 8, 9, 10, 11], false]);
  });

  it("goes on when a page of newer messages is refused", () => {
    const { chat, answer, take } = scripted([message(9)]);
    chat.jumpTo({ from: "bob", id: "m5" }, () => {});
    answer("history", page(9, [message(5)], { more: true, newer: true }));
    chat.timeline.loadNewer();
    answer("history", { code: "bad_request" }, 200);
    answer("history", page(9, [message(9)]), 5000);
    const { status, isLoadingNewer } = chat.snapshot();
    assert.deepEqual([status, isLoadingNewer, take("history", 5000)], ["live", false, []]);
  });

  it("fails when a page of older messages is refused, and does not ask for it again by itself", () => {
    const { chat, answer, take } = scripted([message(9)]);
    chat.jumpTo({ from: "bob", id: "m5" }, () => {});
    answer("history", page(9, [message(5)], { more: true, newer: true }));
    chat.timeline.loadOlder();
    answer("history", { code: "bad_request" }, 200);
    chat.timeline.loadOlder();
    assert.deepEqual([chat.snapshot().status, take("history", 5000)], ["failed", []]);
  });

  it("fails if its latest messages are refused, too, and the next jump loads it again", () => {
    const { chat, answer, shown } = scripted([message(8)]);
    const outcomes = [];
    chat.jumpTo({ from: "bob", id: "m5" }, (isShown) => outcomes.push(isShown));
    answer("history", { code: "not_allowed" });
    answer("history", { code: "not_allowed" });
    chat.jumpTo(undefined, (isShown) => outcomes.push(isShown));
    assert.deepEqual(outcomes, [false]);
    answer("history", { code: "not_allowed" });
    assert.deepEqual([outcomes, chat.snapshot().status], [[false, false], "failed"]);
    chat.jumpTo(undefined, (isShown) => outcomes.push(isShown));
    answer("history", page(9, [message(8), message(9)]));
    assert.deepEqual([outcomes, chat.snapshot().status, shown()], [[false, false, true], "live", [8, 9]]);
  });

  it("keeps its snapshot if a page is asked for again, so that a subscriber of a failed chat does not loop", () => {
    const { chat, model, answer } = scripted([message(9)]);
    chat.jumpTo({ from: "bob", id: "m5" }, () => {});
    answer("history", page(9, [message(5)], { more: true, newer: true }));
    model.end(refusal({ code: "closed" }));
    for (const load of ["loadOlder", "loadNewer"]) {
      const [first, second] = [0, 1].map(() => (chat.timeline[load](), chat.snapshot()));
      assert.equal(second, first);
    }
  });

  it("says that the user is typing at most once in 3 s, and shows others for 6 s or until their message", () => {
    const { chat, model, take, hear } = scripted([message(1)]);
    const signals = (typing, afterMs) => (take("send", afterMs), chat.setTyping(typing), take("send").map(({ body }) => body.typing));
    assert.deepEqual([[false, 0], [true, 0], [true, 2999], [true, 1], [false, 0], [false, 0]].map((step) => signals(...step)), [[], [true], [], [true], [false], []]);
    const signal = (from, body = { typing: true }) => ({ type: "message", stream: "room:a", from, id: "t", body });
    hear(signal("bob"), signal("alice"), signal("cy"), signal("di"), signal("di", { typing: false }), signal("ed", null));
    assert.deepEqual(chat.snapshot().typing, ["bob", "cy"]);
    hear(message(2));
    assert.deepEqual([chat.snapshot().typing, model.deadline()], [["cy"], 9000]);
    take("send", 6000);
    assert.deepEqual(chat.snapshot().typing, []);
    model.offline();
    assert.deepEqual(signals(true, 0), []);
  });

  it("keeps the same messages while only somebody's presence changes, and unsubscribes with the last chat of its room", () => {
    const { chat, model, answer, take, hear } = scripted([message(1)]);
    const { messages } = chat.snapshot();
    answer("subscribe", { bob: false, alice: true });
    hear({ type: "presence_change", user: "bob", online: true }, { type: "presence_change", user: "stranger", online: true });
    assert.deepEqual(chat.snapshot().online, ["alice", "bob"]);
    assert.equal(chat.snapshot().messages, messages);
    const other = model.open("a");
    chat.close();
    assert.deepEqual(take("unsubscribe"), []);
    other.close();
    assert.equal(take("unsubscribe").length, 1);
  });

  it("shows saved messages until the node answers, and never in place of the node's", () => {
    const { chat, model, answer, shown } = scripted();
    const saved = { messages: [message(1)], hasOlder: false, members: [], memberCount: 0 };
    // A saved list may lack a room of which the user is a member by now.
    model.list.restore([row({ room: "b", unread: 2 })]);
    model.tick();
    chat.restore(saved);
    assert.deepEqual([chat.snapshot().status, shown(), model.snapshot().status, model.snapshot().unread], ["stale", [1], "stale", 2]);
    model.online();
    answer("rooms", { rooms: [{ ...row(), top: at(9) }] });
    answer("history", page(9, [message(8), message(9)], { more: true }));
    chat.restore(saved);
    model.list.restore([]);
    assert.deepEqual([chat.snapshot().status, shown(), model.snapshot().rooms], ["live", [8, 9], [row()]]);
  });
});
