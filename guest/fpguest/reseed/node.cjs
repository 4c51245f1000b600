// Runs before a Node program, and in its workers. Covers Math.random, and the values that `crypto` draws ahead.
// @ts-check
"use strict";

const option = `--require=${__filename}`;
const options = process.env.NODE_OPTIONS;
if (options === option) delete process.env.NODE_OPTIONS;
else if (options?.startsWith(`${option} `)) process.env.NODE_OPTIONS = options.slice(option.length + 1);
if (process.execArgv[0] === option) process.execArgv.shift();
delete require.cache[__filename];

/** Loads a module without the hooks that the program may add later. @type {(name: string) => any} */
const load = /** @type {any} */ (module.constructor)._load;

/** @type {(owner: any, name: string, replacement: Function) => void} */
function replace(owner, name, replacement) {
  for (const key of ["name", "length"]) Object.defineProperty(replacement, key, { value: owner[name][key] });
  owner[name] = replacement;
}

/** V8's generator cannot be reseeded, so it serves until the first fork, and sfc32 after that.
 * @param {Int32Array} generation */
function coverMathRandom(generation) {
  const native = Math.random;
  const first = generation[0];
  const state = new Int32Array(4);
  let seen = first;

  const next = () => {
    const b = state[1];
    const c = state[2];
    const value = (state[0] + b + state[3]++) | 0;
    state[0] = b ^ (b >>> 9);
    state[1] = c + (c << 3);
    state[2] = ((c << 21) | (c >>> 11)) + value;
    return value;
  };
  const random = () => {
    const now = generation[0];
    if (now === first) return native();
    if (now !== seen) {
      load("node:crypto").randomFillSync(state);
      seen = now;
    }
    return ((next() >>> 5) * 2 ** 26 + (next() >>> 6)) / 2 ** 53;
  };
  // A bound function prints as native code.
  replace(Math, "random", random.bind(undefined));
}

/** Makes a function that draws `count` values ahead use them up after a fork. Node then draws new ones from OpenSSL.
 * @type {(generation: Int32Array, owner: any, name: string, count: number, ...example: unknown[]) => void} */
function coverBuffer(generation, owner, name, count, ...example) {
  const original = owner[name];
  let seen = generation[0];

  const wrapper = {
    /** @param {unknown[]} given */
    method(...given) {
      const now = generation[0];
      if (now !== seen) {
        for (let n = 0; n < count; n++) original.apply(this, example);
        seen = now;
      }
      return original.apply(this, given);
    },
  };
  replace(owner, name, wrapper.method);
}

/** Calls a function as soon as Node has loaded the built-in module of that name, however the program asks for it.
 * Loading `crypto` here would add some milliseconds to each start.
 * @param {Map<string, () => void>} actions */
function afterLoading(actions) {
  /** Node appends each module to this list. A new element is set through the list's prototype. @type {string[]} */
  const loaded = /** @type {any} */ (process).moduleLoadList;
  /** @param {unknown} entry */
  const notice = (entry) => {
    try {
      actions.get(String(entry).replace("NativeModule ", ""))?.();
    } catch {
      // The program has frozen or replaced the module. Its own import must not fail for that.
    }
  };

  for (const name of actions.keys()) if (loaded.includes(`NativeModule ${name}`)) notice(name);
  const observer = new Proxy(Object.create(Array.prototype), {
    set(target, key, value, list) {
      const isSet = Reflect.set(target, key, value, list);
      notice(value);
      return isSet;
    },
  });
  Object.setPrototypeOf(loaded, observer);
}

/** @param {Int32Array} generation */
function coverCrypto(generation) {
  const crypto = load("node:crypto");
  coverBuffer(generation, crypto, "randomUUID", 128);
  if (crypto.randomUUIDv7) coverBuffer(generation, crypto, "randomUUIDv7", 128);
  coverBuffer(generation, crypto, "randomInt", 1024, 2);
  // Each load updates the names that `import` sees.
  load("node:crypto");
}

/** @param {Int32Array} generation */
function coverWebCrypto(generation) {
  coverBuffer(generation, Object.getPrototypeOf(load("node:crypto").webcrypto), "randomUUID", 128);
}

/** A worker inherits this script, unless it has an `execArgv` or an `env` of its own. Then the script is added to that. */
function coverWorkers() {
  const threads = load("node:worker_threads");
  /** The options may be an object of the program's own class. @type {(given: any, name: string, value: unknown) => object} */
  const changed = (given, name, value) => new Proxy({}, { get: (_, key) => (key === name ? value : given[key]) });
  /** @param {any} given */
  const withScript = (given) => {
    // Under the permission model, the worker may be unable to read the script.
    if (/permission|policy/.test(`${given?.execArgv} ${given?.env?.NODE_OPTIONS}`)) return given;
    if (Array.isArray(given?.execArgv)) return changed(given, "execArgv", [option, ...given.execArgv]);
    if (typeof given?.env !== "object" || !given.env) return given;
    const env = { ...given.env };
    env.NODE_OPTIONS = "NODE_OPTIONS" in env ? `${option} ${env.NODE_OPTIONS}` : option;
    return changed(given, "env", env);
  };

  threads.Worker = new Proxy(threads.Worker, {
    construct: (target, [file, given], subclass) => Reflect.construct(target, [file, withScript(given)], subclass),
  });
  threads.Worker.prototype.constructor = threads.Worker;
  load("node:worker_threads");
}

/** Returns the counter, if node.c has registered it. @returns {Int32Array | undefined} */
function mapCounter() {
  try {
    const buffer = /** @type {any} */ (process)._linkedBinding("forkypig_reseed");
    return buffer instanceof ArrayBuffer ? new Int32Array(buffer) : undefined;
  } catch {
    return undefined;
  }
}

const major = Number.parseInt(process.versions.node, 10);
const counter = major >= 18 && major <= 26 ? mapCounter() : undefined;
if (counter) {
  if (!/random[-_]seed|predictable/.test(process.execArgv.join())) coverMathRandom(counter);
  const actions = new Map().set("worker_threads", coverWorkers);
  if (process.versions.openssl) {
    actions.set("crypto", () => coverCrypto(counter)).set("internal/crypto/webcrypto", () => coverWebCrypto(counter));
  }
  afterLoading(actions);
}
