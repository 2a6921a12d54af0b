import static java.nio.charset.StandardCharsets.UTF_8;

import jakarta.servlet.annotation.WebServlet;
import jakarta.servlet.http.*;
import jakarta.websocket.*;
import jakarta.websocket.server.ServerEndpoint;
import java.io.IOException;
import java.net.*;
import java.net.http.*;
import java.util.Map;
import java.util.concurrent.*;

/** A client connects to /chat?user=alice, and sends "bob: hello", or "*: hello" to everyone. */
@ServerEndpoint("/chat")
public class Desk {
    static final Map<String, Session> sessions = new ConcurrentHashMap<>();
    static final HttpClient http = HttpClient.newHttpClient();

    String user;
    CompletableFuture<?> queue = CompletableFuture.completedFuture(null);

    @OnOpen
    public void onOpen(Session session) {
        // A real app authenticates here, and checks that the login matches this parameter.
        user = session.getRequestParameterMap().get("user").get(0);
        sessions.put(user, session);
    }

    @OnClose
    public void onClose(Session session) {
        sessions.remove(user, session);
    }

    @OnMessage
    public void onMessage(Session session, String message) {
        String[] parts = message.split(": ", 2);
        String to = parts[0], line = user + ": " + parts[1];
        String key = URLEncoder.encode(to, UTF_8).replace("+", "%20");
        String path = to.equals("*") ? "/v1/all/deliver" : "/v1/keys/" + key + "/deliver";
        var post = HttpRequest.newBuilder(URI.create(System.getenv("ADMIN_URL") + path))
            .POST(HttpRequest.BodyPublishers.ofString(to + ": " + line)).build();
        queue = queue.thenCompose(x -> http.sendAsync(post, HttpResponse.BodyHandlers.discarding()))
            .handle((response, error) -> error == null && response.statusCode() == 200)
            .thenAccept(ok -> { if (!ok) send(session, "Could not reach " + to); });
    }

    @WebServlet("/deliver")
    public static class Deliver extends HttpServlet {
        protected void doPost(HttpServletRequest in, HttpServletResponse out) throws IOException {
            if (in.getHeader("Ringpost-From") == null) { out.setStatus(403); return; }
            String[] parts = new String(in.getInputStream().readAllBytes(), UTF_8).split(": ", 2);
            out.setStatus(deliver(parts[0], parts[1]) ? 200 : 404);
        }
    }

    /** Sends a line to the sessions in this process. Returns false if the user is not here. */
    static boolean deliver(String to, String line) {
        if (to.equals("*")) {
            sessions.values().forEach(session -> send(session, line));
            return true;
        }
        Session session = sessions.get(to);
        return session != null && send(session, line);
    }

    static boolean send(Session session, String line) {
        // A session accepts one message at a time.
        synchronized (session) {
            try {
                session.getBasicRemote().sendText(line);
                return true;
            } catch (IOException | IllegalStateException closed) {
                return false;
            }
        }
    }
}
