// The hooks for React, in StrictMode, with a real node.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";

import { WebSocket, withoutCluster } from "./support/platform.js";
import { hydrateRoot, mount } from "./support/react.js";
import { startTokenNode } from "./support/token_node.js";
import { until } from "./support/wait.js";
import { createElement as h, lazy, Suspense, useEffect } from "react";
import { renderToString } from "react-dom/server";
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

  /** Returns an application that records its sockets, its calls for tokens, and all that it renders. */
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

  test("one connection serves all renders and rooms, asks the latest token function, and ends at last", async (t) => {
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
    await until("the connection ends", () => sockets[1].readyState === WebSocket.CLOSED);
  });

  test("no render for the next user has anything of the former one", async (t) => {
    const { sockets, renders, element, shows } = application();
    const page = mount(t, element());
    await shows("alice a connected 2 live in-a");
    page.render(element({ user: "bob" }));
    await shows("bob a connected 0 absent");
    assert.deepEqual(renders.filter((text) => /^bob.*(2|in-a)/.test(text)), []);
    await until("the first connection ends", () => sockets[0].readyState === WebSocket.CLOSED);
  });

  test("a server does not connect, and its HTML hydrates, also a part that comes after the list", async (t) => {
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

  test("a child can send in its first effect, and the function stays the same", async (t) => {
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

  test("a hook without a provider says what is missing", () => {
    assert.throws(() => renderToString(h(application().View)), /RingpostProvider/);
  });
});
