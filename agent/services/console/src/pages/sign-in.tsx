// Signs in with a link or an API key.

import type { VNode } from "preact";
import { useEffect, useState } from "preact/hooks";
import { ApiError, call, hasExpired, sessionKey } from "../api/client";
import { signInWithKey, signInWithLink } from "../api/session";
import { setParameter } from "../route";
import { Command, Problem } from "../ui/parts";

const leave = (): void => setParameter("link", "");

function explained(error: Error): Error {
  const isSpent = error instanceof ApiError && error.code === "unauthenticated";
  return isSpent ? new Error("This link was used or has expired. Print a new one.") : error;
}

export function SignIn({ link }: { link: string }): VNode {
  const [error, setError] = useState<Error>();
  const [key, setKey] = useState("");
  // Any page can lead here with a link of its own, so a link replaces a session only if the user agrees.
  const [hasAgreed, setAgreed] = useState(false);
  const mustAsk = Boolean(link && sessionKey.value) && !hasAgreed;
  useEffect(() => {
    // This call makes the browser forget a session that has ended.
    if (mustAsk) Promise.allSettled([call("SessionService/GetSession", {})]);
    else if (link) signInWithLink(link).then(leave, (error) => setError(explained(error)));
  }, [link, mustAsk]);
  return (
    <main class="sign-in card stack">
      <img src="/console/icon.svg" alt="" />
      <h1>Sign in to Forky Pig</h1>
      {hasExpired.value && <p role="status">Your session has ended.</p>}
      <Problem error={error} />
      {mustAsk ? (
        <>
          <p>You are already signed in. Use this link only if you have printed it yourself.</p>
          <button type="button" class="primary" onClick={leave}>
            Keep my session
          </button>
          <button type="button" onClick={() => setAgreed(true)}>
            Use the link
          </button>
        </>
      ) : (
        <form
          class="stack"
          onSubmit={(event) => {
            event.preventDefault();
            signInWithKey(key.trim()).then(leave, setError);
          }}
        >
          <p class="muted">Open the link that this command prints:</p>
          <Command words={["open"]} />
          <label class="field">
            Or enter an API key
            <input
              type="password"
              required
              autocomplete="off"
              placeholder="fp_…"
              value={key}
              onInput={(event) => setKey(event.currentTarget.value)}
            />
          </label>
          <button type="submit" class="primary">
            Sign in
          </button>
        </form>
      )}
    </main>
  );
}
