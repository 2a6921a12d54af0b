import { generateId } from "ai";
import { Headset, Menu, WifiOff } from "lucide-react";
import { useEffect, useState } from "react";
import { useConversations } from "ringpost/react";

import type { Account } from "../server/login.ts";
import { Chat } from "./Chat.tsx";
import { ChatList } from "./ChatList.tsx";
import { Welcome } from "./Welcome.tsx";

/** Returns the room in the address, which a reload keeps. Without one, a customer gets the name for a new chat. */
function currentRoom({ user, role }: Account) {
  if (!location.hash && role === "customer") history.replaceState(null, "", `#chat:${generateId()}:${user}`);
  return decodeURIComponent(location.hash.slice(1));
}

export function App({ account }: { account: Account }) {
  const [room, setRoom] = useState(() => currentRoom(account));
  useEffect(() => {
    const follow = () => setRoom(currentRoom(account));
    addEventListener("hashchange", follow);
    return () => removeEventListener("hashchange", follow);
  }, [account]);

  const { rooms, unread, status, error } = useConversations();
  const data = rooms.find((conversation) => conversation.room === room)?.data;

  return (
    <>
      <title>{unread ? `(${unread}) Wayfare` : "Wayfare"}</title>
      <ChatList account={account} current={room} />
      <main>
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
        {room ? (
          <Chat key={room} room={room} account={account} />
        ) : (
          <Welcome title="Your inbox" text="A chat appears in your list when the assistant hands it over." />
        )}
      </main>
    </>
  );
}
