import { SquarePen, UserX } from "lucide-react";
import { textOf } from "ringpost/ai";
import { useConversations } from "ringpost/react";

import type { Account } from "../server/login.ts";
import { call, showError } from "./api.ts";

const previewOf = (body: unknown) => textOf(body).slice(0, 100).replace(/[#*`|]/g, "");

function deleteAccount() {
  if (!confirm("Delete your account and all of your chats?")) return;
  call("DELETE", "/api/account").then(() => location.replace("/"), showError);
}

/** The sidebar. On phones it is a popover, so the browser handles Escape and focus. */
export function ChatList({ account, current }: { account: Account; current: string }) {
  const { rooms, status } = useConversations();
  return (
    <nav id="chats" aria-label="Chats" popover="auto" onClick={(event) => event.currentTarget.hidePopover()}>
      <div className="brand"><span className="logo" /> Wayfare</div>
      {account.role === "customer" && <a className="button" href="#"><SquarePen /> New chat</a>}
      <h2>{rooms.length === 0 && status === "live" ? "No chats yet" : "Chats"}</h2>
      <ul>
        {rooms.map(({ room, data, last, unread }) => (
          <li key={room}>
            <a href={`#${room}`} aria-current={room === current && "page"}>
              <strong>{data.title}</strong>
              <small>{last?.state === "open" ? "Answering…" : previewOf(last?.body)}</small>
              {unread > 0 && <span className="badge">{unread}<span className="sr-only"> unread</span></span>}
            </a>
          </li>
        ))}
      </ul>
      <footer>
        <span className="avatar" aria-hidden>{account.user[0]}</span>
        <span className="name">{account.user} <small>{account.role}</small></span>
        <button className="icon" aria-label="Delete account" onClick={deleteAccount}>
          <UserX />
        </button>
      </footer>
    </nav>
  );
}
