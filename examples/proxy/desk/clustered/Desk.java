import static java.nio.charset.StandardCharsets.*;

import jakarta.servlet.*;
import jakarta.servlet.annotation.*;
import jakarta.servlet.http.*;
import jakarta.websocket.*;
import jakarta.websocket.server.ServerEndpoint;
import java.io.IOException;
import java.net.*;
import java.net.http.*;
import java.security.MessageDigest;
import java.util.*;
import java.util.concurrent.*;

/** A client connects to /chat?user=alice, and sends "bob: hello", or "*: hello" to everyone. */
@ServerEndpoint("/chat")
public class Desk {
    static final Map<String, Session> sessions = new ConcurrentHashMap<>();
    static final HttpClient http = HttpClient.newHttpClient();
    static final String SECRET = System.getenv().getOrDefault("DELIVERY_SECRET", "");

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
        var post = HttpRequest.newBuilder(URI.create(System.getenv("RINGPOST_ADMIN_URL") + path))
            .header("Delivery-Secret", SECRET)
            .POST(HttpRequest.BodyPublishers.ofString(to + ": " + line)).build();
        queue = queue.thenCompose(x -> http.sendAsync(post, HttpResponse.BodyHandlers.discarding()))
            .handle((response, error) -> error == null && response.statusCode() == 200)
            .thenAccept(ok -> { if (!ok) send(session, "Could not reach " + to); });
    }

    @WebServlet("/deliver")
    public static class Deliver extends HttpServlet {
        protected void doPost(HttpServletRequest in, HttpServletResponse out) throws IOException {
            String given = Objects.requireNonNullElse(in.getHeader("Delivery-Secret"), "");
            boolean matches = MessageDigest.isEqual(SECRET.getBytes(UTF_8), given.getBytes(UTF_8));
            if (SECRET.isEmpty() || !matches) { out.setStatus(403); return; }
            String[] parts = new String(in.getInputStream().readAllBytes(), UTF_8).split(": ", 2);
            out.setStatus(deliver(parts[0], parts[1]) ? 200 : 404);
        }
    }

    @WebFilter("/chat")
    public static class CheckKey extends HttpFilter {
        protected void doFilter(HttpServletRequest in, HttpServletResponse out, FilterChain next)
                throws IOException, ServletException {
            String key = in.getHeader("Ringpost-Key"), user = in.getParameter("user");
            if (key == null || user == null) { out.setStatus(403); return; }
            // Compare bytes, because decoding as UTF-8 would replace invalid ones.
            byte[] decoded = URLDecoder.decode(key, ISO_8859_1).getBytes(ISO_8859_1);
            if (!Arrays.equals(decoded, user.getBytes(UTF_8))) { out.setStatus(403); return; }
            next.doFilter(in, out);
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
