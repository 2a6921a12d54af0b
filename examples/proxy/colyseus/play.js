// Usage: node play.js URL [ROOM_ID]. Starts or joins a game, in which Enter scores a point.

import { createInterface } from "node:readline";

import { Client } from "@colyseus/sdk";

const [url, roomId] = process.argv.slice(2);
const client = new Client(url);
const room = await client.joinById(roomId ?? (await client.http.post("/games")).data.roomId);
console.log(`Joined ${room.roomId}. Press Enter to score.`);

room.onStateChange((state) => console.log(state.scores.toJSON()));
room.onLeave((code) => {
  console.log(`Disconnected with code ${code}.`);
  process.exit();
});
createInterface({ input: process.stdin }).on("line", () => room.send("click"));
