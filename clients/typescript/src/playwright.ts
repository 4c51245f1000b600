/** Playwright's `test`, with the fixture `stack`. Each test's `page` and `request` reach the localhost of its own stack. */

import { dirname } from "node:path";
import { test as base, type TestInfo } from "@playwright/test";
import { ForkyPigError } from "./errors.js";
import { type Stack, withStack } from "./stack.js";

export { expect } from "@playwright/test";
export type { Stack };

/** Playwright gives these hooks fixtures of their own, and has no public way to recognize them. */
function isOutsideTests(info: TestInfo): boolean {
  const hook = (info as TestInfo & { _currentHookType(): string | undefined })._currentHookType();
  return hook === "beforeAll" || hook === "afterAll";
}

function refuse(): never {
  const advice = "use beforeEach, or `refresh` in forkypig.toml";
  throw new ForkyPigError(`beforeAll and afterAll have no stack, because each test has its own: ${advice}`);
}

/** Playwright sets the fixture up for every hook, so only its use may fail. `await` looks for `then`. */
const NO_STACK = new Proxy({} as Stack, { get: (_, name) => (name === "then" ? undefined : refuse()) });

export const test = base.extend<{ stack: Stack }>({
  stack: [
    // biome-ignore lint/correctness/noEmptyPattern: Playwright reads a fixture's dependencies from this pattern.
    ({}, use, info) =>
      isOutsideTests(info)
        ? use(NO_STACK)
        : withStack(dirname(info.file), async (stack) => {
            await use(stack);
            return info.status === info.expectedStatus || info.status === "interrupted";
          }),
    // The first test waits for the build.
    { timeout: 0 },
  ],
  baseURL: ({ stack, baseURL }, use) => use(stack === NO_STACK ? baseURL : (baseURL ?? stack.baseURL)),
  // A browser of a hook must not reach a server on this computer instead.
  proxy: ({ stack }, use) =>
    use({ server: stack === NO_STACK ? "socks5://127.0.0.1:1" : stack.proxy, bypass: "<-loopback>" }),
  request: ({ stack, request }, use) => (stack === NO_STACK ? refuse() : use(request)),
});
