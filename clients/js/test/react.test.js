// Tests the React hooks in StrictMode against a real node.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";

import { WebSocket, withoutCluster } from "./support/platform.js";
import { Proxy } from "./support/proxy.js";
import { hydrateRoot, mount } from "./support/react.js";
import { startTokenNode } from "./support/token_node.js";
import { until, within } from "./support/wait.js";
import { createElement as h, lazy, Suspense, useEffect } from "react";
import { renderToString } from "react-dom/server";
import { signToken } from "ringpost/backend";
import { RingpostProvider, useClient, useConversation, useConversations } from "ringpost/react";

describe("the hooks", { skip: withoutCluster }, () => {
  let node;
  before(async () => {
    node = await startTokenNode();
    for (const room of ["a", "b"]) {
      await node.backend.addMember(room, "alice");
      await node.backend.send({ from: "shop", to: { room }, body: `in-${room}` });
    }
  });
  after(() => node?.stop());

  /** Returns a test application that records its sockets, token requests and renders. */
  function application() {
    const [sockets, tokens, renders] = [[], [], []];
    class Recorded extends WebSocket {
      constructor(...args) {
        sockets.push(super(...args));
      }
    }
    function View({ user = "alice", room = "a" }) {
      const { status, messages } = useConversation(room, { pageSize: 10 });
      const words = [user, room, useClient()?.state, useConversations().rooms.length, status, messages[0]?.body];
      renders.push(words.filter((word) => word !== undefined).join(" "));
      return h("p", null, renders.at(-1));
    }
    function element({ user = "alice", room, label = user, child = h(View, { user, room }) } = {}) {
      const token = () => (tokens.push(label), node.tokenOf(user));
      return h(RingpostProvider, { url: [node.url], user, token, WebSocket: Recorded, backoffFirstMs: 50 }, child);
    }
    return { sockets, tokens, renders, View, element, shows: (text) => until(text, () => renders.at(-1) === text) };
  }

  test("one connection serves all renders and rooms, uses the latest token function, and closes on unmount", async (t) => {
    const { sockets, tokens, renders, element, shows } = application();
    const page = mount(t, element());
    await shows("alice a connected 2 live in-a");
    page.render(element({ child: "no hook" }));
    await until("no hook is mounted", () => page.container.textContent === "no hook");
    page.render(element());
    await until("the room is back", () => page.container.textContent.endsWith("in-a"));
    page.render(element({ room: "b", label: "latest" }));
    await shows("alice b connected 2 live in-b");
    assert.deepEqual([sockets.length, renders.filter((text) => / b .*in-a/.test(text))], [1, []]);
    sockets[0].terminate();
    await until("it connects again", () => sockets[1]?.readyState === WebSocket.OPEN);
    assert.deepEqual(tokens, ["alice", "latest"]);
    page.unmount();
    await until("the connection closes", () => sockets[1].readyState === WebSocket.CLOSED);
  });

  test("switching users never renders the previous user's data", async (t) => {
    const { sockets, renders, element, shows } = application();
    const page = mount(t, element());
    await shows("alice a connected 2 live in-a");
    page.render(element({ user: "bob" }));
    await shows("bob a connected 0 absent");
    assert.deepEqual(renders.filter((text) => /^bob.*(2|in-a)/.test(text)), []);
    await until("the first connection closes", () => sockets[0].readyState === WebSocket.CLOSED);
  });

  test("server rendering does not connect, and its HTML hydrates, even a component that loads after the list", async (t) => {
    const { tokens, View, element, shows } = application();
    const tree = (Late) => element({ child: h("div", null, h(View), h(Suspense, null, h(Late, { room: "b" }))) });
    const container = document.createElement("div");
    container.innerHTML = renderToString(tree(View));
    assert.equal(container.textContent, "alice a 0 loadingalice b 0 loading");
    const [code, errors] = [Promise.withResolvers(), []];
    const root = hydrateRoot(container, tree(lazy(() => code.promise)), { onRecoverableError: (e) => errors.push(e) });
    t.after(() => root.unmount());
    await shows("alice a connected 2 live in-a");
    code.resolve({ default: View });
    await until("the late part is live", () => container.textContent.endsWith("in-b"));
    assert.deepEqual([errors, tokens], [[], ["alice"]]);
  });

  test("a child can send in its first effect, and `send` is stable across renders", async (t) => {
    const sends = new Set();
    function Child({ send }) {
      useEffect(() => {
        if (!sends.has(send)) send("early");
        sends.add(send);
      }, [send]);
    }
    function Parent() {
      const { send, messages } = useConversation("b");
      return h("p", null, h(Child, { send }), messages.map(({ body, state }) => state ?? body).join());
    }
    const { container } = mount(t, application().element({ child: h(Parent) }));
    await until("it is sent", () => container.textContent === "in-b,early");
    assert.equal(sends.size, 1);
  });

  /** Sets up a chat behind a proxy, in a new room shared by alice and bob. */
  async function chatBehindProxy(t, room, props) {
    await node.backend.updateMembers(room, { add: ["alice", "bob"] });
    const proxy = await Proxy.start();
    proxy.target = +new URL(node.url).port;
    t.after(() => proxy.stop());
    const current = {};
    function View() {
      Object.assign(current, { chat: useConversation(room), client: useClient() });
    }
    const times = { backoffFirstMs: 50, backoffMaxMs: 100, closeTimeoutMs: 50 };
    const options = { url: proxy.url, WebSocket, followRedirects: false, ...times };
    const element = (more) => h(RingpostProvider, { ...options, ...props, ...more }, h(View));
    const shown = () => current.chat?.messages.map(({ from, body, state }) => state ?? `${from}: ${body}`).join();
    return {
      ...{ proxy, current, element },
      shows: (text) => until(text, () => shown() === text).catch(() => assert.equal(shown(), text)),
      stored: async () => (await node.backend.getRoomMessages(room)).messages.map(({ body }) => body),
      async writeOffline() {
        await until("the chat is live", () => current.chat?.status === "live");
        proxy.offline();
        await until("the chat is offline", () => current.chat.status !== "live");
        for (const text of ["one", "two"]) current.chat.send(text);
        await until("both are pending", () => shown() === "pending,pending");
      },
    };
  }

  const SENT = "alice: one,alice: two";
  let tokens = 0;
  const freshToken = (sub) => signToken({ sub, jti: `${(tokens += 1)}` }, node.secret);

  test("a new token string for the same user keeps the client and its pending messages", async (t) => {
    const { proxy, current, element, shows, writeOffline } = await chatBehindProxy(t, "renewed", { user: "alice" });
    const page = mount(t, element({ token: await freshToken("alice") }));
    await writeOffline();
    const { client } = current;
    const auth = t.mock.method(client, "auth");
    const token = await freshToken("alice");
    page.render(element({ token }));
    await until("the client has the token", () => auth.mock.calls[0]?.arguments[0] === token);
    proxy.online();
    await shows(SENT);
    assert.equal(current.client, client);
  });

  for (const [change, user, next] of [
    ["a remount", "alice", (token) => ({ token, key: "again" })],
    ["a new url", "alice", (token) => ({ token, url: node.url })],
    ["a token function in place of a string", "alice", (token) => ({ token: () => token })],
    ["a new token without `user`", undefined, (token) => ({ token })],
  ]) {
    test(`pending messages survive ${change}`, async (t) => {
      const { proxy, current, element, shows, writeOffline } = await chatBehindProxy(t, `room-${tokens}`, { user });
      const page = mount(t, element({ token: await freshToken("alice") }));
      await writeOffline();
      const { client } = current;
      page.render(element(next(await freshToken("alice"))));
      await until("the client is replaced", () => client.state === "closed");
      proxy.online();
      await shows(SENT);
    });
  }

  test("pending messages survive a new url followed by a remount", async (t) => {
    const props = { user: "alice", token: await freshToken("alice") };
    const { proxy, current, element, shows, writeOffline } = await chatBehindProxy(t, "moved", props);
    const page = mount(t, element());
    await writeOffline();
    for (const key of [undefined, "again"]) {
      const { client } = current;
      page.render(element({ url: [proxy.url, proxy.url], key }));
      await until("the client is replaced", () => client.state === "closed" && current.client);
    }
    proxy.online();
    await shows(SENT);
  });

  test("messages written before and after a token is rejected are sent with the next token", async (t) => {
    const { proxy, current, element, shows } = await chatBehindProxy(t, "expired", { user: "alice" });
    proxy.offline();
    const page = mount(t, element({ token: "not.a.token" }));
    await until("it is mounted", () => current.client);
    current.chat.send("one");
    proxy.online();
    await shows("failed");
    current.chat.send("two");
    page.render(element({ token: await freshToken("alice") }));
    await shows(SENT);
  });

  for (const [user, nextUser] of [["alice", "bob"], ["alice", "alice"], []]) {
    test(`bob's token sends none of alice's messages if \`user\` goes from ${user} to ${nextUser}`, async (t) => {
      const { proxy, current, element, shows, stored, writeOffline } = await chatBehindProxy(t, `room-${tokens}`);
      const page = mount(t, element({ user, token: await freshToken("alice") }));
      await writeOffline();
      const { client } = current;
      const auth = t.mock.method(client, "auth");
      page.render(element({ user: nextUser, token: await freshToken("bob") }));
      await until("the token is in use", () => auth.mock.callCount() || client.state === "closed");
      // A connection attempt that started with alice's token would still log in as alice.
      if (client.state !== "closed") await within("a failed attempt", client.events("state").next());
      proxy.online();
      await until("bob is live", () => current.client?.user === "bob" && current.chat.status === "live");
      current.chat.send("mine");
      await shows("bob: mine");
      assert.deepEqual(await stored(), ["mine"]);
    });
  }

  test("if `user` changes before `token`, the new user's messages wait for that user's token", async (t) => {
    const { proxy, current, element, shows, stored } = await chatBehindProxy(t, "early-user", { user: "bob" });
    proxy.offline();
    const page = mount(t, element({ token: await freshToken("alice") }));
    await until("it is mounted", () => current.client);
    current.chat.send("bob's");
    proxy.online();
    await until("alice is live", () => current.client.user === "alice" && current.chat.status === "live");
    current.chat.send("alice's");
    await shows("alice: alice's");
    proxy.offline();
    page.render(element({ token: await freshToken("bob") }));
    // Alice's content must be cleared even though no node is reachable to reject the token.
    await shows("pending");
    proxy.online();
    await shows("alice: alice's,bob: bob's");
    assert.deepEqual(await stored(), ["alice's", "bob's"]);
  });

  test("if `token` changes before `user`, the previous user never sees the new user's messages", async (t) => {
    const { proxy, current, element, shows, writeOffline } = await chatBehindProxy(t, "early-token");
    const page = mount(t, element({ user: "alice", token: await freshToken("bob") }));
    await writeOffline();
    const { client } = current;
    page.render(element({ user: "alice", token: await freshToken("alice"), key: "again" }));
    await until("the client is replaced", () => current.client && current.client !== client);
    current.chat.send("mine");
    await shows("pending");
    page.render(element({ user: "bob", token: await freshToken("bob") }));
    await shows("pending,pending");
    proxy.online();
    await shows("bob: one,bob: two");
  });

  test("a hook without a provider throws a helpful error", () => {
    assert.throws(() => renderToString(h(application().View)), /RingpostProvider/);
  });
});
