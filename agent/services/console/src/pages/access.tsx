// API keys and quotas.

import { Plus } from "lucide-preact";
import type { ComponentChildren, VNode } from "preact";
import { type Api, call } from "../api/client";
import { isAdmin, newKey, session } from "../api/session";
import { rates, size, time, word } from "../format";
import { RATE_FIELDS, rateOptions, ratesRequest } from "../machine/resources";
import { type Action, Actions, action, option } from "../ui/action";
import { Loaded, useLoad } from "../ui/load";
import { Bar, Empty, Section, State, Table } from "../ui/parts";

export const Access = (): VNode => (
  <>
    <Quotas />
    {isAdmin() && <Keys />}
  </>
);

const GIB = 2 ** 30;
const LIMITS: { name: keyof Api["Usage"]; label: string; flag: string; isSize?: boolean }[] = [
  { name: "vms", label: "VMs", flag: "--vms" },
  { name: "cpus", label: "Processors", flag: "--cpus" },
  { name: "memoryBytes", label: "Memory", flag: "--memory", isSize: true },
  { name: "diskBytes", label: "Disk", flag: "--disk", isSize: true },
  { name: "snapshots", label: "Snapshots", flag: "--snapshots" },
  { name: "snapshotBytes", label: "Snapshot space", flag: "--snapshot-space", isSize: true },
  { name: "images", label: "Images", flag: "--images" },
  { name: "volumes", label: "Volumes", flag: "--volumes" },
  { name: "volumeBytes", label: "Volume space", flag: "--volume-space", isSize: true },
];

function Quotas(): VNode {
  const listed = useLoad((signal) => call("OwnerService/ListQuotas", {}, { signal }), 2000);
  const uses = LIMITS.map(
    ({ name, label, isSize }) =>
      [
        label,
        ({ quota, used }: Api["OwnerQuota"]): ComponentChildren => {
          const [value, show] = [Number(used?.[name] ?? 0), isSize ? size : String];
          return quota?.[name] === undefined ? (
            show(value)
          ) : (
            <Bar value={value} max={Number(quota[name])} show={show} />
          );
        },
      ] as const,
  );
  return (
    <Section title="Quotas" action={<Actions of={[isAdmin() && setQuota]} />}>
      <Loaded of={listed}>
        {({ quotas }) => (
          <Table
            label="Quotas"
            rows={quotas}
            empty={
              <Empty command="quota set ann --vms 20 --memory 16G">
                No quota applies. An administrator can set one.
              </Empty>
            }
            columns={{
              Owner: ({ owner }) => <strong>{owner}</strong>,
              ...Object.fromEntries(uses),
              "Rate limits": ({ quota }) => rates(quota?.rates) || "none",
              Actions: ({ owner = "", quota = {} }) => (
                <Actions of={[isAdmin() && Object.keys(quota).length > 0 && removeQuota(owner)]} />
              ),
            }}
          />
        )}
      </Loaded>
    </Section>
  );
}

function Keys(): VNode {
  const listed = useLoad((signal) => call("GatewayService/ListKeys", {}, { signal }), 2000);
  return (
    <Section title="API keys and sessions" action={<Actions of={[createKey()]} />}>
      <Loaded of={listed}>
        {({ keys }) => (
          <Table
            label="Keys"
            rows={keys}
            empty={<Empty>Create a key for each program.</Empty>}
            columns={{
              Name: ({ name }) => <strong>{name}</strong>,
              Owner: ({ owner }) => owner,
              Role: ({ role }) => word(role),
              State: ({ revokedAt }) => <State of={revokedAt ? "revoked" : "valid"} />,
              Expires: ({ expiresAt }) => time(expiresAt),
              Actions: (key) => <Actions of={[!key.revokedAt && revoke(key)]} />,
            }}
          />
        )}
      </Loaded>
    </Section>
  );
}

const setQuota: Action = {
  verb: "Set",
  object: "a quota",
  icon: Plus,
  effect: "Limits that you leave empty stay as they are. Rate limits apply to each VM, and 0 removes one.",
  fields: {
    owner: { label: "Owner" },
    ...Object.fromEntries(
      LIMITS.map(({ name, label, isSize }) => [
        name,
        { label: isSize ? `${label} in GiB` : label, min: 0, optional: true },
      ]),
    ),
    ...RATE_FIELDS,
  },
  command: (values) => [
    "quota",
    "set",
    values.owner ?? "",
    ...LIMITS.flatMap(({ name, flag, isSize }) => option(flag, values[name] ? values[name] + (isSize ? "G" : "") : "")),
    ...rateOptions(values),
  ],
  run(values) {
    const given = LIMITS.filter(({ name }) => values[name]).map(({ name, isSize }) => [
      name,
      String(Number(values[name]) * (isSize ? GIB : 1)),
    ]);
    return call("OwnerService/SetQuota", {
      owner: values.owner,
      quota: { ...Object.fromEntries(given), rates: ratesRequest(values) },
    });
  },
};

const removeQuota = (owner: string): Action => ({
  verb: "Remove",
  object: `the quota of ${owner}`,
  effect: "The owner then has no limits.",
  command: () => ["quota", "rm", owner],
  run: () => call("OwnerService/DeleteQuota", { owner }),
});

const createKey = (): Action =>
  action({
    verb: "Create",
    object: "an API key",
    icon: Plus,
    effect: "The key works with the objects of its owner.",
    fields: {
      name: { label: "Name" },
      owner: { label: "Owner", value: session.value.owner },
      role: { label: "Role", choices: ["operator", "viewer", "admin"] },
      days: { label: "Days of validity", value: "90", min: 1 },
    },
    command: ({ name, owner, role, days }) => [
      "key",
      "create",
      name,
      "--role",
      role,
      "--owner",
      owner,
      "--ttl",
      `${days}d`,
    ],
    async run({ name, owner, role, days }) {
      const { key, sha256 } = await newKey();
      await call("GatewayService/CreateKey", {
        name,
        owner,
        sha256,
        role: `ROLE_${role.toUpperCase()}` as Api["Role"],
        ttlSeconds: String(Number(days) * 86_400),
      });
      return key;
    },
  });

const revoke = ({ id, name = "" }: Api["Certificate"]): Action => ({
  verb: "Revoke",
  object: name,
  style: "danger",
  effect: "Its open requests and its sessions end.",
  command: () => ["key", "revoke", name],
  run: () => call("GatewayService/RevokeKey", { key: id }),
});
