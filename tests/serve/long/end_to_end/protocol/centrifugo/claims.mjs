// Connects the Centrifugo JavaScript SDK with tokens that use Centrifugo's claims, starting before
// the node has the signing key. Prints what the SDK reports.
//
// Arguments: the URL, and the secret of key "k".

import { createHmac } from "node:crypto";
import { Centrifuge } from "centrifuge";
import WebSocket from "ws";

const [url, secret] = process.argv.slice(2);
const print = (name, value) => console.log(name, JSON.stringify(value));
const next = (emitter, event) => new Promise((resolve) => emitter.once(event, resolve));
const encode = (value) => Buffer.from(JSON.stringify(value)).toString("base64url");
const inSeconds = (seconds) => Math.ceil(Date.now() / 1000) + seconds;

function sign(claims) {
  const signed = `${encode({ alg: "HS256", kid: "k" })}.${encode({ sub: 42, exp: inSeconds(3600), ...claims })}`;
  return `${signed}.${createHmac("sha256", secret).update(signed).digest("base64url")}`;
}

// Issues tokens that expire in a few seconds until `accepted` is called, then non-expiring ones.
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

const clientTokens = tokens({ subs: { team: { data: { motd: "hello" } } } });
const client = new Centrifuge(url, {
  websocket: WebSocket,
  getToken: clientTokens.getToken,
  minReconnectDelay: 50,
  maxReconnectDelay: 500,
});
client.on("disconnected", ({ code }) => print("disconnected", code));
client.on("subscribed", ({ channel, data }) => print(channel, data ?? null));
client.connect();
print("rejected", (await next(client, "error")).error.temporary);
const connected = await next(client, "connected");
clientTokens.accepted();

const stolen = client.newSubscription("stolen", {
  token: sign({ channel: "stolen", client: "another" }),
});
stolen.subscribe();
print("stolen", (await next(stolen, "unsubscribed")).code);

const roomTokens = tokens({
  channel: "paid",
  client: connected.client,
  b64data: Buffer.from("[1]").toString("base64"),
});
const paid = client.newSubscription("paid", { getToken: roomTokens.getToken });
paid.subscribe();
print("paid", (await next(paid, "subscribed")).data);
roomTokens.accepted();

await Promise.all([clientTokens.renewed, roomTokens.renewed]);
print("renewed", [client.state, paid.state]);
process.exit(0);
