// The server that smuggling.rs describes, on Node's http module.
import { createServer } from "node:http";

const SURPLUS = "HTTP/1.1 200 OK\r\nContent-Length: 7\r\n\r\nsurplus";

const server = createServer((request, response) => {
  const { url } = request;
  const respond = () => {
    const status = url.startsWith("/reject") ? 413 : 200;
    response.writeHead(status, { "Content-Length": url.length, Target: url });
    response.end(url.startsWith("/surplus") ? url + SURPLUS : url);
  };
  if (url.startsWith("/read")) request.resume().on("end", respond);
  else respond();
});
server.listen(0, "127.0.0.1", () => console.log(String(server.address().port)));
