/** Chooses the proxy for a gateway, by the same rules as the command line. */

import { BlockList, isIP } from "node:net";

/** Returns the proxy that the environment names for this gateway, with its scheme. */
export function proxyFor(url: URL, environment: NodeJS.ProcessEnv = process.env): string | undefined {
  const variable = (name: string) => environment[name] || environment[name.toUpperCase()];
  const hasTls = url.protocol === "https:";
  const host = withoutBrackets(url.hostname);
  const port = `:${url.port || (hasTls ? 443 : 80)}`;

  // A proxy's loopback address is not this computer's.
  if (/^(localhost|127\.[\d.]+|::1)$/.test(host)) return undefined;
  for (const entry of (variable("no_proxy") ?? "").toLowerCase().split(/[,\s]/)) {
    const name = withoutBrackets(entry.endsWith(port) ? entry.slice(0, -port.length) : entry).replace(/^\*+/, "");
    if (entry === "*" || (isIP(host) ? isInNetwork(host, name) : isInDomain(host, name))) return undefined;
  }

  const proxy = variable(hasTls ? "https_proxy" : "http_proxy") || variable("all_proxy") || undefined;
  return !proxy || proxy.includes("://") ? proxy : `http://${proxy}`;
}

function withoutBrackets(host: string): string {
  return host.replace(/^\[|\]$/g, "");
}

function isInDomain(host: string, domain: string): boolean {
  return `.${host}`.endsWith(`.${domain.replace(/^\./, "")}`);
}

function isInNetwork(address: string, network: string): boolean {
  const [family, bits] = isIP(address) === 4 ? (["ipv4", 32] as const) : (["ipv6", 128] as const);
  const [, first = "", prefix = bits] = /^([^/]*)(?:\/(\d+))?$/.exec(network) ?? [];
  if (isIP(first) !== isIP(address) || Number(prefix) > bits) return false;

  const list = new BlockList();
  list.addSubnet(first, Number(prefix), family);
  return list.check(address, family);
}
