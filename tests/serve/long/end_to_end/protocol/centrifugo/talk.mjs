// Publishes increasing numbers to a room and to another user with the Centrifugo JavaScript SDK,
// and prints the messages it receives.
//
// Arguments: the URL, a token, the other user, and `json` or `protobuf`. An HTTP URL selects HTTP
// streaming.
//
// Output:
// - "got CHANNEL SENDER DATA" for each message
// - "again CHANNEL NUMBER" when a publish failed and will be retried
// - "gap CHANNEL" when messages may be missing
// - "sent CHANNEL COUNT" at the end

import WebSocket from "ws";

const [url, token, peer, protocol] = process.argv.slice(2);
const isProtobuf = protocol === "protobuf";
const { Centrifuge } = await import(isProtobuf ? "centrifuge/build/protobuf" : "centrifuge");
const encode = (data) => (isProtobuf ? new TextEncoder().encode(JSON.stringify(data)) : data);
const decode = (data) => (isProtobuf ? JSON.parse(new TextDecoder().decode(data)) : data);

// Exit eventually if the test process has died.
setTimeout(() => process.exit(1), 300_000).unref();
let isStopped = false;
const endpoints = url.startsWith("http") ? [{ transport: "http_stream", endpoint: url }] : url;
const emulationEndpoint = new URL("/emulation", url).href;
const client = new Centrifuge(endpoints, {
  websocket: WebSocket,
  emulationEndpoint,
  token,
  protocol,
  maxReconnectDelay: 1000,
});
const room = client.newSubscription("talk");
for (const source of [client, room]) {
  source.on("publication", ({ channel, data, info }) => {
    const text = decode(data);
    console.log("got", channel, info.user, text);
    isStopped ||= text === "stop";
  });
  source.on("subscribed", ({ channel, wasRecovering, recovered }) => {
    console.log(wasRecovering && !recovered ? "gap" : "subscribed", channel);
  });
  source.on("error", ({ error }) => console.log("error", JSON.stringify(error)));
}
client.on("disconnected", ({ code, reason }) => console.log("disconnected", code, reason));
room.subscribe();
client.connect();
await room.ready();

async function write(channel) {
  let number = 0;
  while (!isStopped) {
    try {
      await client.publish(channel, encode(number));
      number += 1;
    } catch {
      console.log("again", channel, number);
    }
    await new Promise((resolve) => setTimeout(resolve, 5));
  }
  console.log("sent", channel, number);
}

await Promise.all([write("talk"), write(`#${peer}`)]);
