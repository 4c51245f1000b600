// Volumes: their sizes, their places, and the VMs that mount them.

import { Plus } from "lucide-preact";
import type { VNode } from "preact";
import { type Api, call, list } from "../api/client";
import { isAdmin, isOperator, mayChange, nameOf } from "../api/session";
import { size, time } from "../format";
import { hostField } from "../machine/actions";
import { type Action, Actions, action, bytes, option, sizeOption } from "../ui/action";
import { Loaded, useLoad } from "../ui/load";
import { Bar, Empty, Section, Table } from "../ui/parts";

type Volume = Api["Volume"];

/** The number of VMs that a row names. */
const NAMED_VMS = 3;

export function Volumes(): VNode {
  const listed = useLoad((signal) => list("VolumeService/ListVolumes", {}, (part) => part.volumes, signal), 2000);
  return (
    <Section title="Folders that outlive VMs" action={<Actions of={[isOperator() && create()]} />}>
      <Loaded of={listed}>
        {(volumes) => (
          <Table
            label="Volumes"
            rows={volumes}
            empty={
              <Empty command="volume create work --size 20G">
                There are no volumes yet. VMs on all hosts can mount one at the same time.
              </Empty>
            }
            columns={{
              Name: (volume) => (
                <>
                  <strong>{nameOf(volume)}</strong> {volume.readOnly && <span class="tag">read-only</span>}
                </>
              ),
              Used: ({ usedBytes = 0, limitBytes }) =>
                limitBytes ? <Bar value={Number(usedBytes)} max={Number(limitBytes)} show={size} /> : "no limit",
              Location: place,
              "Mounted by": mountedBy,
              Created: ({ createdAt }) => time(createdAt),
              Actions: (volume) => (
                <Actions of={mayChange(volume) ? [mayResize(volume) && resize(volume), remove(volume)] : []} />
              ),
            }}
          />
        )}
      </Loaded>
    </Section>
  );
}

const isHostFolder = ({ location }: Volume): boolean => location === "VOLUME_LOCATION_HOST";

const mayResize = (volume: Volume): boolean =>
  volume.location !== "VOLUME_LOCATION_LOST" && (isAdmin() || !isHostFolder(volume));

function place({ location, node = "", hostPath }: Volume): string {
  if (location === "VOLUME_LOCATION_SHARED") return "the shared folder";
  if (location === "VOLUME_LOCATION_LOST") return "lost with its host";
  return hostPath ? `${node}:${hostPath}` : node;
}

function mountedBy({ vms = [], vmCount = 0 }: Volume): string {
  const names = vms.slice(0, NAMED_VMS);
  const others = vmCount - names.length;
  if (names.length === 0) return others ? `${others} of other owners` : "no VM";
  return names.join(", ") + (others ? ` and ${others} more` : "");
}

const create = (): Action =>
  action({
    verb: "Create",
    object: "a volume",
    icon: Plus,
    effect: "The volume is empty, and takes only the space of its files.",
    fields: { name: { label: "Name" }, limit: { label: "Size in GiB", optional: true, min: 1 }, node: hostField() },
    command: ({ name, limit, node }) => [
      "volume",
      "create",
      name,
      ...sizeOption("--size", limit, "G"),
      ...option("--node", node),
    ],
    run: ({ name, limit, node }, { requestId }) =>
      call("VolumeService/CreateVolume", { name, node, requestId, limitBytes: bytes(limit, "G") }),
  });

const resize = (volume: Volume): Action =>
  action({
    verb: "Resize",
    object: nameOf(volume),
    effect: "The new limit also applies to running VMs.",
    fields: { limit: { label: "Size in GiB", min: 1 } },
    command: ({ limit }) => ["volume", "resize", nameOf(volume), ...sizeOption("--size", limit, "G")],
    run: ({ limit }) => call("VolumeService/ResizeVolume", { volume: volume.id, limitBytes: bytes(limit, "G") }),
  });

const remove = (volume: Volume): Action => ({
  verb: "Delete",
  object: nameOf(volume),
  style: "danger",
  effect: isHostFolder(volume)
    ? "The host's folder and its files stay."
    : "All its files are lost: no snapshot contains them. A volume that VMs mount is not deleted.",
  command: () => ["volume", "rm", nameOf(volume)],
  run: () => call("VolumeService/DeleteVolume", { volume: volume.id }),
});
