// Replace this file with your own authentication. Here, each account has a secret login link that
// sets a cookie.

import { randomBytes } from "node:crypto";

import type { Context } from "hono";
import { getCookie, setCookie } from "hono/cookie";
import { HTTPException } from "hono/http-exception";

export type Account = { user: string; role: "customer" | "agent" };

/** The human agent who takes over from the assistant. */
export const AGENT = "sam";
const COOKIE = "assistant_session";

const newKey = () => randomBytes(16).toString("hex");

/**
 * Accounts, keyed by the secret in their login link. No user may be named `assistant`, or the model
 * would treat that user's messages as its own.
 */
export const accounts = new Map<string, Account>([
  [newKey(), { user: "alice", role: "customer" }],
  [newKey(), { user: "carol", role: "customer" }],
  [newKey(), { user: AGENT, role: "agent" }],
]);

export function logIn(context: Context, key: string) {
  if (accounts.has(key)) setCookie(context, COOKIE, key, { httpOnly: true, sameSite: "Lax" });
  return context.redirect("/");
}

/** Returns the account that made the request, or throws a 401 error. */
export function accountOf(context: Context): Account {
  const account = accounts.get(getCookie(context, COOKIE) ?? "");
  if (!account) throw new HTTPException(401, { message: "To log in, open one of the links in the terminal." });
  return account;
}

/**
 * Deletes the account that made the request. The login is disabled first, so that another device
 * cannot start a chat during `erase`. If that fails, the login is restored so the user can retry.
 */
export async function closeAccount(context: Context, erase: (user: string) => Promise<void>) {
  const account = accountOf(context);
  const key = getCookie(context, COOKIE)!;
  accounts.delete(key);
  try {
    await erase(account.user);
  } catch (error) {
    accounts.set(key, account);
    throw error;
  }
}
