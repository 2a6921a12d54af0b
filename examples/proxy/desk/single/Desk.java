import jakarta.websocket.*;
import jakarta.websocket.server.ServerEndpoint;
import java.io.IOException;
import java.util.Map;
import java.util.concurrent.*;

/** A client connects to /chat?user=alice, and sends "bob: hello", or "*: hello" to everyone. */
@ServerEndpoint("/chat")
public class Desk {
    static final Map<String, Session> sessions = new ConcurrentHashMap<>();

    String user;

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
        if (!deliver(to, line)) send(session, "Could not reach " + to);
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
