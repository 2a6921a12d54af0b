// Requests to the backend.

export class LoggedOut extends Error {}

let user = "";

/**
 * Ties later requests to a user. The backend rejects them once the cookie belongs to anyone else.
 * @param {string} name
 */
export function actAs(name) {
  user = name;
}

/** @param {string} path @param {Record<string, string>} [fields] */
export async function api(path, fields) {
  const headers = { "X-Desk-User": encodeURIComponent(user) };
  const response = await fetch(`/api/${path}`, { method: "POST", headers, body: new URLSearchParams(fields) });
  if (response.status === 401) {
    // The session that this tab shows has ended.
    if (user) location.reload();
    throw new LoggedOut(await response.text());
  }
  if (!response.ok) throw new Error(await response.text());
  return response.json();
}
