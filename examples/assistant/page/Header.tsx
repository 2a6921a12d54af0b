import { Headset, Menu, Pencil, Trash2, WifiOff } from "lucide-react";
import { useConversations } from "ringpost/react";

import type { Account } from "../server/login.ts";
import { call, showError } from "./api.ts";

export function Header({ room, account }: { room: string; account: Account }) {
  // The room list updates on every chunk of a response. Calling this hook in a parent of `Chat`
  // would re-render the chat just as often.
  const { rooms, unread, status, error } = useConversations();
  const data = rooms.find((conversation) => conversation.room === room)?.data;
  const path = `/api/chats/${encodeURIComponent(room)}`;

  function rename() {
    const title = prompt("Rename this chat", String(data?.title ?? ""))?.trim();
    if (title) call("PATCH", path, { title }).catch(showError);
  }

  function remove() {
    if (!confirm("Delete this chat on all of your devices?")) return;
    call("DELETE", path).then(() => location.replace("#"), showError);
  }

  return (
    <>
      <title>{unread ? `(${unread}) Wayfare` : "Wayfare"}</title>
      <header>
        <button className="menu" popoverTarget="chats" aria-label={`Chats, ${unread} unread`}>
          <Menu />
          {unread > 0 && <span className="badge">{unread}</span>}
        </button>
        <h1>{data?.title ?? (room ? "New chat" : "Inbox")}</h1>
        {data?.agent && <span className="tag"><Headset /> With <span className="name">{data.agent}</span></span>}
        {data && account.role === "customer" && (
          <>
            <button className="icon" aria-label="Rename chat" onClick={rename}><Pencil /></button>
            <button className="icon" aria-label="Delete chat" onClick={remove}><Trash2 /></button>
          </>
        )}
      </header>
      <div role="status" className="offline">
        {error && <><WifiOff /> {status === "failed" ? "Disconnected. Please reload." : "Offline. Reconnecting…"}</>}
      </div>
    </>
  );
}
