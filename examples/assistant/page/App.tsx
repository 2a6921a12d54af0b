import { generateId } from "ai";
import { useEffect, useState } from "react";

import type { Account } from "../server/login.ts";
import { Chat } from "./Chat.tsx";
import { ChatList } from "./ChatList.tsx";
import { Header } from "./Header.tsx";
import { Welcome } from "./Welcome.tsx";

/**
 * Returns the room from the URL fragment, which survives a reload. If there is none, generates a
 * new chat name for a customer.
 */
function currentRoom({ user, role }: Account) {
  if (!location.hash && role === "customer") history.replaceState(null, "", `#chat:${generateId()}:${user}`);
  return decodeURIComponent(location.hash.slice(1));
}

export function App({ account }: { account: Account }) {
  const [room, setRoom] = useState(() => currentRoom(account));
  useEffect(() => {
    const onHashChange = () => setRoom(currentRoom(account));
    addEventListener("hashchange", onHashChange);
    return () => removeEventListener("hashchange", onHashChange);
  }, [account]);

  return (
    <>
      <ChatList account={account} current={room} />
      <main>
        <Header room={room} account={account} />
        {room ? (
          <Chat key={room} room={room} account={account} />
        ) : (
          <Welcome title="Your inbox" text="Chats appear here when the assistant hands them off to you." />
        )}
      </main>
    </>
  );
}
