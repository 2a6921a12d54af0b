import { Headset, Menu, WifiOff } from "lucide-react";
import { useConversations } from "ringpost/react";

export function Header({ room }: { room: string }) {
  // The room list updates on every chunk of a response. Calling this hook in a parent of `Chat`
  // would re-render the chat just as often.
  const { rooms, unread, status, error } = useConversations();
  const data = rooms.find((conversation) => conversation.room === room)?.data;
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
      </header>
      <div role="status" className="offline">
        {error && <><WifiOff /> {status === "failed" ? "Disconnected. Please reload." : "Offline. Reconnecting…"}</>}
      </div>
    </>
  );
}
