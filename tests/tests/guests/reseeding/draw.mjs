// Answers each connection to a port with a value of each generator, under the name that the manual gives it.
import { generateKeyPairSync, randomBytes, randomInt, randomUUID, webcrypto } from "node:crypto";
import { createServer } from "node:net";
import { runInNewContext } from "node:vm";

/** @type {Record<string, () => unknown>} */
const generators = {
  "Math.random": Math.random,
  "crypto.randomBytes": () => randomBytes(16).toString("hex"),
  "webcrypto.randomUUID": () => webcrypto.randomUUID(),
  "crypto.randomUUID": randomUUID,
  "crypto.randomInt": () => randomInt(2 ** 47),
  "crypto.getRandomValues": () => webcrypto.getRandomValues(new BigUint64Array(1))[0],
  "crypto.generateKeyPair": () => generateKeyPairSync("ed25519").publicKey.export({ format: "jwk" }).x,
  "vm.runInNewContext": runInNewContext("Math.random"),
};

createServer((client) => {
  client.end(Object.entries(generators).map(([name, draw]) => `${name} ${draw()}\n`).join(""));
}).listen(Number(process.argv[2]), "127.0.0.1");
