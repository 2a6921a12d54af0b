// Calls a node with the types that openapi-typescript has generated. The argument is its admin address.

import assert from "node:assert/strict";
import createClient from "openapi-fetch";

import type { components, paths } from "./api.mjs";

type Schemas = components["schemas"];

const api = createClient<paths>({ baseUrl: process.argv[2] });
const room = "team/ü 1";
const common = { from: "shop", to: { room } };

const added = await api.PATCH("/v1/rooms/{room}/members", { params: { path: { room } }, body: { add: ["bob"] } });
assert.equal(added.data?.count, 1);

// Each has only what the node needs. A field that the generator takes for required does not compile.
const messages: Schemas["Message"][] = [
  { ...common, id: "plain", body: { text: "hello" } },
  { ...common, id: "1", type: "edit", target: "plain", body: ["again"] },
  { ...common, id: "gone", body: null },
  { ...common, id: "2", type: "delete", target: "gone" },
  { ...common, id: "growing", body: "a", open: true },
  { ...common, id: "3", type: "append", target: "growing", text: "b" },
  { ...common, id: "4", type: "cancel", target: "growing" },
  { from: "shop", to: { user: "bob" }, id: "5", body: 5, notify: true },
  { from: "shop", to: "everyone", id: "6", body: 6 },
];
for (const body of messages) {
  const { data, error } = await api.POST("/v1/send", { body });
  assert.ok(data && !Array.isArray(data), JSON.stringify(error));
  assert.equal(data.id, body.id);
}
const refused = await api.POST("/v1/send", { body: { from: "shop", to: { user: "away" }, id: "7", body: 7, qos: 0 } });
assert.equal(refused.error?.error.code, "offline");

/** Compiles only if the fields of a message have their types. */
function shown(message: Schemas["StoredMessage"]): [string, string | undefined, string | undefined, unknown] {
  const time: number = message.ts;
  assert.ok(time > 0 && message.offset > 0 && message.tags?.none === undefined);
  return [message.id, message.to.room ?? message.to.user, message.state, message.body];
}

const history = await api.GET("/v1/rooms/{room}/messages", { params: { path: { room } } });
assert.deepEqual(history.data?.messages.map(shown), [
  ["plain", room, "edited", ["again"]],
  ["gone", room, "deleted", null],
  ["growing", room, "cancelled", "ab"],
]);
const ofBob = { params: { path: { user: "bob" } } };
const inbox = await api.GET("/v1/users/{user}/messages", ofBob);
assert.deepEqual(inbox.data?.messages.map(shown), [["5", "bob", undefined, 5]]);
const list = await api.GET("/v1/users/{user}/rooms", ofBob);
const user = await api.GET("/v1/users/{user}", ofBob);
for (const rooms of [list.data?.rooms, user.data?.conversations?.rooms]) {
  assert.deepEqual(rooms?.map(({ unread, last }) => [unread, last && shown(last)]), [[2, ["growing", room, "cancelled", "ab"]]]);
}

const inRoom = { params: { path: { room } } };
await api.PATCH("/v1/rooms/{room}/data", { ...inRoom, body: { title: "Team", pins: null } });
assert.deepEqual((await api.GET("/v1/rooms/{room}/data", inRoom)).data?.data, { title: "Team" });
const prefs = await api.PATCH("/v1/rooms/{room}/members/{user}/prefs", {
  params: { path: { room, user: "bob" } },
  body: { alerts: "mentions", data: { pinned: true } },
});
assert.equal(prefs.data?.alerts, "mentions");
await api.POST("/v1/send", { body: { ...common, id: "named", body: 8, mentions: ["bob"] } });
await api.POST("/v1/send", { body: { ...common, id: "silent", body: 9, silent: true } });
await api.POST("/v1/send", { body: { ...common, id: "10", type: "react", target: "named", name: "👍" } });
const entry = (await api.GET("/v1/users/{user}/rooms", ofBob)).data?.rooms[0];
assert.deepEqual([entry?.data.title, entry?.prefs.data.pinned, entry?.mentions], ["Team", true, 1]);
assert.deepEqual([entry?.last?.mentions, entry?.last?.reactions?.["👍"].users], [["bob"], ["shop"]]);
