// A reverse proxy that mimics restrictive corporate and hotel networks: it blocks WebSockets and
// distributes requests round-robin across the nodes. It also serves a page that loads the
// Centrifugo SDK.

import { readFile } from "node:fs/promises";
import { createServer, request } from "node:http";

const LIBRARY = new URL("../../../clients/js/node_modules/centrifuge/dist/centrifuge.js", import.meta.url);

export class Gateway {
  /**
   * Request counts by path. Blocked WebSocket upgrades are counted under `blocked`.
   * @type {Record<string, number>}
   */
  counts = {};
  #server;
  #next = 0;
  url = "";

  /** @param {() => string[]} nodes returns the nodes' addresses, as host:port */
  static async start(nodes) {
    const gateway = new Gateway();
    gateway.#server = createServer((request, response) => gateway.#handle(request, response, nodes()));
    gateway.#server.on("upgrade", (_, socket) => {
      gateway.#count("blocked");
      socket.end("HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
    });
    await new Promise((resolve) => gateway.#server.listen(0, "127.0.0.1", resolve));
    gateway.url = `http://127.0.0.1:${gateway.#server.address().port}/`;
    return gateway;
  }

  /** @param {string} key */
  #count(key) {
    this.counts[key] = (this.counts[key] ?? 0) + 1;
  }

  async #handle(incoming, response, nodes) {
    const { pathname } = new URL(incoming.url, this.url);
    if (pathname === "/") return response.end("<!doctype html><title>chat</title><script src=centrifuge.js></script>");
    if (pathname === "/centrifuge.js") return response.end(await readFile(LIBRARY));
    if (pathname === "/favicon.ico") return response.writeHead(404).end();
    this.#count(pathname);
    this.#next += 1;
    const [host, port] = nodes[this.#next % nodes.length].split(":");
    const { method, headers, url: path } = incoming;
    const outgoing = request({ host, port, method, headers, path }, (upstream) => {
      response.writeHead(upstream.statusCode, upstream.headers);
      upstream.pipe(response);
    });
    outgoing.on("error", () => (response.headersSent ? response.destroy() : response.writeHead(502).end()));
    response.on("close", () => outgoing.destroy());
    incoming.pipe(outgoing);
  }

  async stop() {
    this.#server.closeAllConnections();
    await new Promise((resolve) => this.#server.close(resolve));
  }
}
