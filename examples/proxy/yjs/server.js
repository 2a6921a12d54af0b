// The server from `@y/websocket-server`, except that it checks each connection's key.

import { createServer } from "node:http";
import { unescape } from "node:querystring";

import { setupWSConnection } from "@y/websocket-server/utils";
import { WebSocketServer } from "ws";

import { isRoutedBy } from "../key.js";

const docOf = (request) => unescape(request.url.slice(1).split("?")[0]);
const verifyClient = ({ req }, done) =>
  done(isRoutedBy(docOf(req), req.headers["ringpost-key"]), 403);

const server = createServer((request, response) => {
  response.writeHead(request.url === "/healthz" ? 204 : 404).end();
});
new WebSocketServer({ server, verifyClient }).on("connection", (socket, request) => {
  socket.on("error", console.error);
  setupWSConnection(socket, request, { docName: docOf(request) });
});

server.listen(process.env.PORT ?? 3000, "127.0.0.1");
