/** The logins that `fpagent login` has saved. */

import { existsSync, readFileSync } from "node:fs";
import { isAbsolute, join } from "node:path";

export interface Login {
  url: string;
  key: string;
  /** Private certificate authorities, as PEM. */
  authorities?: string;
}

/** Returns the current login, or the one for `url`. Nothing if several could be meant. */
export function savedLogin(url?: string): Login | undefined {
  const folder = [process.env.XDG_CONFIG_HOME ?? "", `${process.env.HOME ?? "."}/.config`].find(isAbsolute);
  const path = folder && join(folder, "forkypig/logins.json");
  if (!path || !existsSync(path)) return undefined;

  const saved: { current?: string; logins?: Record<string, Login> } = JSON.parse(
    new TextDecoder().decode(readFileSync(path)),
  );
  const current = saved.logins?.[saved.current ?? ""];
  const isMeant = (login: Login) => !url || login.url.replace(/\/+$/, "") === url.replace(/\/+$/, "");
  if (current && isMeant(current)) return current;

  const found = Object.values(saved.logins ?? {}).filter(isMeant);
  return url && found.length === 1 ? found[0] : undefined;
}
