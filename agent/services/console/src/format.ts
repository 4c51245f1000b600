// Values as people read them.

export function size(bytes: string | number = 0): string {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, Number(bytes))) / 10));
  const value = Number(bytes) / 1024 ** power;
  return `${Number(value.toFixed(value < 10 ? 1 : 0))} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export const duration = (ms: number): string =>
  ms < 1000 ? `${ms.toFixed(ms < 10 ? 1 : 0)} ms` : `${(ms / 1000).toFixed(1)} s`;

const TIME = new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium" });
export const time = (text?: string): string => (text ? TIME.format(new Date(text)) : "");

/** The last word of an enumeration's value: "running" for VM_STATE_RUNNING. */
export const word = (value = ""): string => value.slice(value.lastIndexOf("_") + 1).toLowerCase();

export const count = (number: number, noun: string): string => `${number} ${noun}${number === 1 ? "" : "s"}`;

/** The places that have a copy of an image, a snapshot or a suspended VM. */
export function copies(of: { nodes?: string[]; inStore?: boolean; singleCopy?: boolean }): string {
  const places = [...(of.nodes ?? []), ...(of.inStore ? ["the store"] : [])];
  const warning = places.length === 1 ? " (the only copy)" : " (its image has only one copy)";
  return places.length ? places.join(", ") + (of.singleCopy ? warning : "") : "none";
}

/** The size of a VM, or its maxima. Empty if it has none. */
export const machine = (cpus = 0, memoryBytes = "0"): string =>
  cpus ? `${count(cpus, "CPU")}, ${size(memoryBytes)} memory` : "";

/** Empty without any limit. */
export function rates(of: { diskOperations?: string; diskBytes?: string; networkBytes?: string } = {}): string {
  const limits = [
    of.diskOperations && `disk ${of.diskOperations} IOPS`,
    of.diskBytes && `disk ${size(of.diskBytes)}/s`,
    of.networkBytes && `network ${size(of.networkBytes)}/s`,
  ];
  return limits.filter(Boolean).join(", ");
}

export const pairs = (labels: Record<string, string> = {}): string[] =>
  Object.entries(labels).map((pair) => pair.join("="));

/** A line that is safe to paste into Bash, whatever a guest has put into its words. */
export function commandLine(words: string[]): string {
  const hex = (character: string): string => `\\x${character.charCodeAt(0).toString(16).padStart(2, "0")}`;
  const quote = (text: string): string => {
    if (/^[\w@%+=:,./-]+(~\d+)?$/.test(text)) return text;
    return /[\p{Cc}']/u.test(text) ? `$'${text.replace(/[\p{Cc}'\\]/gu, hex)}'` : `'${text}'`;
  };
  return ["fpagent", ...words.map(quote)].join(" ");
}
