import { useChat } from "@ai-sdk/react";
import { type SyntheticEvent, useState } from "react";
import { createRoot } from "react-dom/client";
import { useRoomSync, useRoomTransport } from "ringpost/ai";
import { RingpostProvider } from "ringpost/react";

function Chat({ id }: { id: string }) {
  const transport = useRoomTransport(id);
  const chat = useChat({ id, transport });
  useRoomSync(chat, transport);
  const [input, setInput] = useState("");
  const isBusy = chat.status === "submitted" || chat.status === "streaming";

  function submit(event: SyntheticEvent) {
    event.preventDefault();
    if (isBusy || !input.trim()) return;
    chat.sendMessage({ text: input });
    setInput("");
  }

  return (
    <main>
      {chat.messages.map(({ id, role, parts }) => (
        <article key={id} style={{ fontWeight: role === "user" ? "bold" : "normal" }}>
          {parts.map((part, index) => part.type === "text" && <p key={index}>{part.text}</p>)}
        </article>
      ))}
      {chat.error && <p role="alert">{chat.error.message}</p>}
      <form onSubmit={submit}>
        <input aria-label="Message" value={input} onChange={(e) => setInput(e.target.value)} />
        {isBusy && <button type="button" onClick={chat.stop}>Stop</button>}
      </form>
    </main>
  );
}

const chatId = new URLSearchParams(location.search).get("chat");
const { room, user, urls } = await (await fetch(`/api/chats/${chatId}`, { method: "PUT" })).json();
const token = async () => (await fetch("/api/token", { method: "POST" })).json();
createRoot(document.getElementById("root")!).render(
  <RingpostProvider url={urls} user={user} token={token}>
    <Chat id={room} />
  </RingpostProvider>,
);
