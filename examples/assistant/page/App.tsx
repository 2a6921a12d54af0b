import { generateId } from "ai";
import { useEffect, useState } from "react";

import type { Account } from "../server/login.ts";
import { Chat } from "./Chat.tsx";
import { ChatList } from "./ChatList.tsx";
import { Header } from "./Header.tsx";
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

  return (
    <>
      <ChatList account={account} current={room} />
      <main>
        <Header room={room} />
        {room ? (
          <Chat key={room} room={room} account={account} />
        ) : (
          <Welcome title="Your inbox" text="A chat appears in your list when the assistant hands it over." />
        )}
      </main>
    </>
  );
}
