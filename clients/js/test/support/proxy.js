// A fault-injecting TCP proxy. It can cut connections, drop or throttle data, or respond instead of
// the node.

import { connect, createServer } from "node:net";

/** Returns a function that writes to a socket at a limited rate. */
function throttled(socket, bytesPerS) {
  let queued = Buffer.alloc(0);
  const timer = setInterval(() => {
    if (queued.length) socket.write(queued.subarray(0, bytesPerS / 50));
    queued = queued.subarray(bytesPerS / 50);
  }, 20);
  socket.on("close", () => clearInterval(timer));
  return (data) => (queued = Buffer.concat([queued, data]));
}

export class Proxy {
  #server;
  #pairs = new Set();
  /** The local port to forward to. */
  target = 0;
  #isOpen = true;
  #isSilent = false;
  #response;
  /** Bandwidth limit in each direction, for new connections. Excess data is buffered. */
  bytesPerS = Infinity;
  /** Number of accepted connections. */
  accepted = 0;

  static async start() {
    const proxy = new Proxy();
    proxy.#server = createServer((client) => proxy.#accept(client));
    await new Promise((resolve) => proxy.#server.listen(0, "127.0.0.1", resolve));
    proxy.url = `ws://127.0.0.1:${proxy.#server.address().port}`;
    return proxy;
  }


  #accept(client) {
    if (!this.#isOpen) return client.destroy();
    this.accepted += 1;
    const response = this.#response;
    if (response) return client.on("error", () => {}).once("data", () => client.end(response));
    const server = connect(this.target, "127.0.0.1");
    const pair = [client, server];
    this.#pairs.add(pair);
    for (const [from, to] of [pair, [server, client]]) {
      const write = this.bytesPerS < Infinity ? throttled(to, this.bytesPerS) : (data) => to.write(data);
      from.on("data", (data) => this.#isSilent || write(data));
      from.on("error", () => {});
      from.on("close", () => {
        this.#pairs.delete(pair);
        to.destroy();
      });
    }
  }

  /** Cuts all connections. */
  cut() {
    for (const socket of [...this.#pairs].flat()) socket.destroy();
  }

  /** Closes all connections with a WebSocket Close frame. They must be idle. */
  close(code) {
    for (const [client] of this.#pairs) client.end(Buffer.from([0x88, 2, code >> 8, code & 0xff]));
  }

  /**
   * Cuts all connections and sends this HTTP response to new ones. Pass `undefined` to resume
   * forwarding.
   */
  respond(response) {
    this.#response = response;
    if (response) this.cut();
  }

  /** Cuts all connections and drops new ones. */
  offline() {
    this.#isOpen = false;
    this.cut();
  }

  online() {
    this.#isOpen = true;
  }

  /**
   * Starts or stops silently dropping all data. A connection that has lost data does not recover.
   */
  silent(isSilent) {
    this.#isSilent = isSilent;
  }

  async stop() {
    this.offline();
    await new Promise((resolve) => this.#server.close(resolve));
  }
}
