// One node of a Socket.IO cluster. Each socket joins a room named after its user.
//
// Usage: node server.js HOST PORT REDIS_ADDRESS
const { createServer } = require('node:http');
const { createShardedAdapter } = require('@socket.io/redis-adapter');
const { Redis } = require('ioredis');
const { Server } = require('socket.io');

const [host, port, redis] = process.argv.slice(2);
const publisher = new Redis(`redis://${redis}`, { enableAutoPipelining: true });
const subscriber = new Redis(`redis://${redis}`);

const http = createServer();
const io = new Server(http, {
  transports: ['websocket'],
  serveClient: false,
  // One Redis channel per room, so that a node only receives messages for its own users.
  adapter: createShardedAdapter(publisher, subscriber, { subscriptionMode: 'dynamic' }),
});

// Discard the handshake request to save memory.
io.engine.on('connection', (connection) => {
  connection.request = null;
});

io.on('connection', (socket) => {
  socket.join(socket.handshake.auth.user);
  socket.on('send', (to, body) => io.to(to).emit('message', body));
  socket.on('broadcast', (body) => io.emit('message', body));
});

http.listen({ host, port: Number(port), backlog: 4096 });
