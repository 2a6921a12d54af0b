// Uses tokens with Centrifugo's claims, whose key the node does not have yet, and prints what the JavaScript client sees.
//
// Arguments: URL, and the secret of the key "k".

import { createHmac } from "node:crypto";
import { Centrifuge } from "centrifuge";
import WebSocket from "ws";

const [url, secret] = process.argv.slice(2);
const say = (name, value) => console.log(name, JSON.stringify(value));
const next = (emitter, event) => new Promise((resolve) => emitter.once(event, resolve));
const encode = (value) => Buffer.from(JSON.stringify(value)).toString("base64url");
const inSeconds = (seconds) => Math.ceil(Date.now() / 1000) + seconds;

function sign(claims) {
  const signed = `${encode({ alg: "HS256", kid: "k" })}.${encode({ sub: 42, exp: inSeconds(3600), ...claims })}`;
  return `${signed}.${createHmac("sha256", secret).update(signed).digest("base64url")}`;
}

// Gives a token that must be renewed in a few seconds, and then one for ever.
function tokens(claims) {
  const { promise: renewed, resolve } = resolvers();
  let isDue = false;
  const getToken = async () => {
    if (isDue) resolve();
    return sign({ ...claims, expire_at: isDue ? 0 : inSeconds(6) });
  };
  return { getToken, renewed, accepted: () => (isDue = true) };
}

function resolvers() {
  let resolve;
  const promise = new Promise((it) => (resolve = it));
  return { promise, resolve };
}

const ofClient = tokens({ subs: { team: { data: { motd: "hello" } } } });
const client = new Centrifuge(url, { websocket: WebSocket, getToken: ofClient.getToken, minReconnectDelay: 50, maxReconnectDelay: 500 });
client.on("disconnected", ({ code }) => say("disconnected", code));
client.on("subscribed", ({ channel, data }) => say(channel, data ?? null));
client.connect();
say("refused", (await next(client, "error")).error.temporary);
const connected = await next(client, "connected");
ofClient.accepted();

const stolen = client.newSubscription("stolen", { token: sign({ channel: "stolen", client: "another" }) });
stolen.subscribe();
say("stolen", (await next(stolen, "unsubscribed")).code);

const ofRoom = tokens({ channel: "paid", client: connected.client, b64data: Buffer.from("[1]").toString("base64") });
const paid = client.newSubscription("paid", { getToken: ofRoom.getToken });
paid.subscribe();
say("paid", (await next(paid, "subscribed")).data);
ofRoom.accepted();

await Promise.all([ofClient.renewed, ofRoom.renewed]);
say("renewed", [client.state, paid.state]);
process.exit(0);
