"""The server that smuggling.rs describes, on http.server.

It knows nothing of chunks, parses an unread body as the next request, and sends a body for HEAD.
"""

from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

SURPLUS = b"HTTP/1.1 200 OK\r\nContent-Length: 7\r\n\r\nsurplus"


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def respond(self):
        if self.path.startswith("/read"):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = self.path.encode()
        self.send_response(413 if self.path.startswith("/reject") else 200)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Target", self.path)
        self.end_headers()
        self.wfile.write(body + SURPLUS if self.path.startswith("/surplus") else body)

    do_GET = do_HEAD = do_POST = do_OPTIONS = do_DELETE = respond

    def log_message(self, *_):
        pass


class Server(ThreadingHTTPServer):
    request_queue_size = 128

    def handle_error(self, *_):
        """The node hangs up on many of the attacks."""


server = Server(("127.0.0.1", 0), Handler)
print(server.server_port, flush=True)
server.serve_forever()
