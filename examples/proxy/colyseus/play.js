// Usage: node play.js URL [ROOM_ID]. Starts or joins a game, in which Enter scores a point.

import { createInterface } from "node:readline";

import { Client } from "@colyseus/sdk";

const [url, roomId] = process.argv.slice(2);
const client = new Client(url);
const id = roomId ?? (await client.http.post(`/games/${crypto.randomUUID()}`)).data.roomId;
const room = await client.joinById(id);
// By default, a player who has been here for less than 5 s does not reconnect.
room.reconnection.minUptime = 0;
console.log(`Joined ${room.roomId}. Press Enter to score.`);

room.onStateChange((state) => console.log(state.players.toJSON()));
room.onLeave((code) => {
  console.log(`Disconnected with code ${code}.`);
  process.exit();
});
createInterface({ input: process.stdin }).on("line", () => room.send("click"));
