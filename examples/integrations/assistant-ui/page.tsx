import { createRoot } from "react-dom/client";
import { RingpostProvider } from "ringpost/react";

import { Assistant } from "./assistant.tsx";

const id = new URLSearchParams(location.search).get("chat")!;
const { user, urls } = await (await fetch(`/api/chats/${id}`, { method: "PUT" })).json();
const token = async () => (await fetch("/api/token", { method: "POST" })).text();
createRoot(document.getElementById("root")!).render(
  <RingpostProvider url={urls} user={user} token={token}>
    <Assistant key={id} id={id} />
  </RingpostProvider>,
);
