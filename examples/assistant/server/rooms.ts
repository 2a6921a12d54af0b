// Creates, renames and deletes chats. A chat is a room, and its title is in the room's data.

import { HTTPException } from "hono/http-exception";
import type { Backend } from "ringpost/backend";

const TITLE_LENGTH_MAX = 80;

/** The frontend names new chats `chat:RANDOM:USER`. */
const ownerOf = (room: string) => /^chat:\w{1,32}:(.+)$/.exec(room)?.[1];

/** Throws a 403 error unless the chat belongs to `user`. An agent is a member, but not an owner. */
export function requireOwner(room: string, user: string) {
  if (ownerOf(room) !== user) throw new HTTPException(403, { message: "This is not your chat." });
}

/** Creates the chat unless it exists, and returns its data. */
export async function openChat(ringpost: Backend, room: string, user: string, title: string) {
  // Membership grants read and write permission. Adding an existing member has no effect.
  await ringpost.addMember(room, user);
  const { data } = await ringpost.getRoomData(room);
  if (!data.title) await renameChat(ringpost, room, title);
  return data;
}

export async function renameChat(ringpost: Backend, room: string, title: string) {
  try {
    await ringpost.patchRoomData(room, { title: [...title].slice(0, TITLE_LENGTH_MAX).join("") });
  } catch (error) {
    if ((error as { code?: string }).code !== "not_found") throw error;
    throw new HTTPException(404, { message: "This chat no longer exists." });
  }
}

/**
 * Erases a user and their chats. It is safe to retry.
 *
 * `eraseUser` alone would leave the titles and the responses, which the assistant sent. It must
 * come last, because it removes the memberships that list the user's chats.
 */
export async function eraseUserAndChats(ringpost: Backend, user: string) {
  const owned = new Set<string>();
  let after: string | undefined;
  do {
    const page = await ringpost.getUserRooms(user, { after, limit: 1000 });
    if (page.partial || page.unavailable?.length) {
      throw new HTTPException(503, { message: "Some chats are unavailable. Try again later." });
    }
    for (const { room } of page.rooms) if (ownerOf(room) === user) owned.add(room);
    after = page.next;
  } while (after);

  for (const room of owned) await ringpost.eraseRoom(room);
  await ringpost.eraseUser(user);
  await ringpost.disconnect(user);
}
