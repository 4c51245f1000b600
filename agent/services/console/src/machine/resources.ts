// The size, the volume and the rate limits of a VM in dialogs. Each has fields, options of a command, and a request.

import type { Api } from "../api/client";
import { bytes, type Field, option, sizeOption } from "../ui/action";

export type Maxima = Pick<Api["Vm"], "maxCpus" | "maxMemoryBytes">;

type Fields = Record<string, Field>;
type Values = Partial<Record<string, string>>;

export function sizeFields({ maxCpus, maxMemoryBytes }: Maxima): Fields {
  const upTo = (most?: number): string => (most ? `, up to ${most}` : "");
  return {
    cpus: { label: `Processors${upTo(maxCpus)}`, min: 1, optional: true },
    memory: { label: `Memory in MiB${upTo(Number(maxMemoryBytes ?? 0) / 2 ** 20)}`, min: 1, optional: true },
  };
}

export const sizeOptions = ({ cpus = "", memory }: Values): string[] => [
  ...option("--cpus", cpus),
  ...sizeOption("--memory", memory, "M"),
];

export const sizeRequest = ({ cpus, memory }: Values): { cpus: number; memoryBytes?: string } => ({
  cpus: Number(cpus ?? 0),
  memoryBytes: bytes(memory, "M"),
});

export const VOLUME_FIELD: Field = { label: "Volume, as /path=NAME or /path=NAME:ro", optional: true };

export function volumesRequest(text: string): Api["VolumeMount"][] {
  if (!text) return [];

  const [, path, volume, mode] = /^(\/.*)=([^=:]+)(:ro)?$/.exec(text) ?? [];
  if (!volume) throw new Error("write the volume like /data=work or /data=work:ro");
  return [{ path, volume, readOnly: Boolean(mode) }];
}

export const RATE_FIELDS = {
  diskOperations: { label: "Disk operations a second", min: 0, optional: true },
  diskRate: { label: "Disk rate in MiB/s", min: 0, optional: true },
  networkRate: { label: "Network rate in MiB/s", min: 0, optional: true },
};

function rateOption(name: string, value = "", unit = ""): string[] {
  if (!value) return [];
  return [name, Number(value) === 0 ? "none" : value + unit];
}

export const rateOptions = ({ diskOperations, diskRate, networkRate }: Values): string[] => [
  ...rateOption("--disk-iops", diskOperations),
  ...rateOption("--disk-rate", diskRate, "M"),
  ...rateOption("--network-rate", networkRate, "M"),
];

export function ratesRequest({ diskOperations, diskRate, networkRate }: Values): Api["Rates"] | undefined {
  if (!(diskOperations || diskRate || networkRate)) return undefined;
  return {
    diskOperations: diskOperations || undefined,
    diskBytes: bytes(diskRate, "M"),
    networkBytes: bytes(networkRate, "M"),
  };
}
