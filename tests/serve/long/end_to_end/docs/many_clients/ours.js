// Test users built on the JavaScript client. They run both in Node and in a browser.

const sleep = (seconds) => new Promise((resolve) => setTimeout(resolve, seconds * 1000));

/** Keeps sending messages to another user. The output format is described in snippet.py. */
export function runUser(connect, options, { user, to, token, pause }) {
  const log = (text) => console.log(`${Date.now()} ${user} ${text}`);
  const client = connect({ ...options, token });
  let [isConnected, isStopped] = [false, false];
  client.on("state", ({ state, node }) => {
    if (state === "connected") log(`welcome ${node}`);
    else if (isConnected) log("lost");
    isConnected = state === "connected";
  });
  client.on("message", ({ from, body }) => {
    log(`message from ${from}: ${JSON.stringify(body)}`);
    isStopped ||= body === "stop";
  });
  client.on("closed", ({ error }) => log(`closed ${error}`));
  (async () => {
    let sent = 0;
    while (!isStopped) {
      const receipt = client.send({ user: to }, sent);
      receipt.then(({ status }) => log(`receipt ${status}`), ({ code }) => log(`receipt ${code}`));
      sent += 1;
      await sleep(pause);
    }
    log(`sent ${sent}`);
  })();
}

/**
 * Keeps sending requests that the token does not allow, and prints their outcomes and any messages
 * received.
 */
export async function intrude(connect, options, { token, victim, room }) {
  const log = (text) => console.log(`${Date.now()} intruder ${text}`);
  const client = connect({ ...options, token });
  client.on("message", ({ from }) => log(`message from ${from}`));
  for (;;) {
    const attempts = {
      join: client.join(room, { since: { epoch: "0", offset: 0 } }),
      members: client.presence({ room }),
      online: client.presence([victim]),
      write: client.send({ user: victim }, "intruder"),
      shout: client.send({ room }, "intruder"),
      broadcast: client.send("everyone", "intruder"),
    };
    const logged = Object.entries(attempts).map(async ([name, outcome]) => {
      log(`${name} ${await outcome.then(() => "allowed", ({ code }) => code)}`);
    });
    await Promise.all(logged);
    await sleep(0.2);
  }
}
