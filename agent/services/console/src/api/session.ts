// Signing in and out, and what the user may do.

import { effect, signal } from "@preact/signals";
import { encode } from "./bytes";
import { type Api, call, hasExpired, sessionKey } from "./client";

export const session = signal<Api["Session"]>({});

effect(() => localStorage.setItem("session", sessionKey.value));
addEventListener("storage", ({ key }) => key === "session" && location.reload());

export const isAdmin = (): boolean => session.value.role === "ROLE_ADMIN";
export const isOperator = (): boolean => isAdmin() || session.value.role === "ROLE_OPERATOR";
export const mayChange = ({ owner }: { owner?: string }): boolean =>
  isAdmin() || (isOperator() && owner === session.value.owner);

/** How a command names an object. */
export function nameOf({ id = "", name, owner }: { id?: string; name?: string; owner?: string }): string {
  if (!name) return id;
  return owner === session.value.owner ? name : `${owner}/${name}`;
}

export async function newKey(): Promise<{ key: string; sha256: string }> {
  const digits = Array.from(crypto.getRandomValues(new Uint8Array(32)), (byte) => byte.toString(16).padStart(2, "0"));
  const key = `fp_${digits.join("")}`;
  return { key, sha256: encode(new Uint8Array(await crypto.subtle.digest("SHA-256", new TextEncoder().encode(key)))) };
}

export async function signInWithLink(link: string): Promise<void> {
  const { key, sha256 } = await newKey();
  await call("SessionService/RedeemLink", { sha256 }, { key: link });
  hasExpired.value = false;
  sessionKey.value = key;
}

/** Exchanges the key for a session, so that the browser never stores it. */
export async function signInWithKey(key: string): Promise<void> {
  if (!/^(fp|e2b)_[0-9a-f]{64}$/.test(key)) throw new Error("an API key is fp_ and 64 hexadecimal digits");
  const link = await newKey();
  await call("SessionService/CreateLink", { sha256: link.sha256 }, { key });
  await signInWithLink(link.key);
}

/** The browser forgets the key even if the cluster cannot be reached. */
export async function signOut(): Promise<void> {
  await Promise.allSettled([call("SessionService/EndSession", {}, { signal: AbortSignal.timeout(5000) })]);
  hasExpired.value = false;
  sessionKey.value = "";
}
