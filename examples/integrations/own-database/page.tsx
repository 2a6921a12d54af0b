import { useChat } from "@ai-sdk/react";
import type { UIMessage } from "ai";
import { type SyntheticEvent, useState } from "react";
import { createRoot } from "react-dom/client";
import { useRoomSync, useRoomTransport } from "ringpost/ai";
import { RingpostProvider } from "ringpost/react";

function Chat({ id, saved }: { id: string; saved: UIMessage[] }) {
  const transport = useRoomTransport(id);
  const chat = useChat({ id, messages: saved, transport });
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
const { id, messages, user, urls } = await (await fetch(`/api/chats/${chatId}`)).json();
const token = async () => (await fetch("/api/token", { method: "POST" })).text();
createRoot(document.getElementById("root")!).render(
  <RingpostProvider url={urls} user={user} token={token}>
    <Chat id={id} saved={messages} />
  </RingpostProvider>,
);
