// Users of the JavaScript client. They run in Node and in a page.

const sleep = (seconds) => new Promise((resolve) => setTimeout(resolve, seconds * 1000));

/** Keeps writing to another user. The output has the format of snippet.py. */
export function live(connect, options, { user, to, token, pause }) {
  const say = (text) => console.log(`${Date.now()} ${user} ${text}`);
  const client = connect({ ...options, token });
  let [isConnected, isStopped] = [false, false];
  client.on("state", ({ state, node }) => {
    if (state === "connected") say(`welcome ${node}`);
    else if (isConnected) say("lost");
    isConnected = state === "connected";
  });
  client.on("message", ({ from, body }) => {
    say(`message from ${from}: ${JSON.stringify(body)}`);
    isStopped ||= body === "stop";
  });
  client.on("closed", ({ error }) => say(`closed ${error}`));
  (async () => {
    let sent = 0;
    while (!isStopped) {
      const receipt = client.send({ user: to }, sent);
      receipt.then(({ status }) => say(`receipt ${status}`), ({ code }) => say(`receipt ${code}`));
      sent += 1;
      await sleep(pause);
    }
    say(`sent ${sent}`);
  })();
}

/** Repeats requests that the token does not allow, and prints their outcomes and all received messages. */
export async function intrude(connect, options, { token, victim, room }) {
  const say = (text) => console.log(`${Date.now()} intruder ${text}`);
  const client = connect({ ...options, token });
  client.on("message", ({ from }) => say(`message from ${from}`));
  for (;;) {
    const tries = {
      join: client.join(room, { since: { epoch: "0", offset: 0 } }),
      members: client.presence({ room }),
      online: client.presence([victim]),
      write: client.send({ user: victim }, "intruder"),
      shout: client.send({ room }, "intruder"),
      broadcast: client.send("everyone", "intruder"),
    };
    const told = Object.entries(tries).map(async ([name, outcome]) => {
      say(`${name} ${await outcome.then(() => "allowed", ({ code }) => code)}`);
    });
    await Promise.all(told);
    await sleep(0.2);
  }
}
