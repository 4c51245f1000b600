// Images, templates, and the builds of templates.

import { Play } from "lucide-preact";
import type { VNode } from "preact";
import { type Api, call } from "../api/client";
import { snapshots } from "../api/cluster";
import { isOperator, mayChange, nameOf } from "../api/session";
import { copies, size, time } from "../format";
import { VOLUME_FIELD, volumesRequest } from "../machine/resources";
import { route } from "../route";
import { type Action, Actions, action, option } from "../ui/action";
import { Loaded, useLoad } from "../ui/load";
import { Command, Empty, Scroller, Section, State, Table } from "../ui/parts";

export function Images(): VNode {
  const { id } = route.value;
  return id ? (
    <BuildLog key={id} build={id} />
  ) : (
    <>
      <ImageList />
      <Templates />
      <Builds />
    </>
  );
}

function ImageList(): VNode {
  const listed = useLoad((signal) => call("ImageService/ListImages", {}, { signal }), 2000);
  return (
    <Section title="Images to boot">
      <Loaded of={listed}>
        {({ images }) => (
          <Table
            label="Images"
            rows={images}
            empty={
              <Empty command="image import web docker://nginx:stable">
                Import a container image or a cloud image first.
              </Empty>
            }
            columns={{
              Name: (image) => <strong>{nameOf(image)}</strong>,
              Size: ({ files = [], diskLayers = [] }) =>
                size([...files, ...diskLayers].reduce((sum, file) => sum + Number(file.sizeBytes ?? 0), 0)),
              Copies: copies,
              Imported: ({ createdAt }) => time(createdAt),
              Actions: (image) => <Actions of={[isOperator() && boot(image), mayChange(image) && remove(image)]} />,
            }}
          />
        )}
      </Loaded>
    </Section>
  );
}

function Templates(): VNode {
  return (
    <Section title="Templates">
      <Table
        label="Templates"
        rows={[...snapshots.value.values()].filter(({ tags }) => tags)}
        empty={
          <Empty command="template tag warm api:v1">
            A template is a snapshot with a tag. Tag one, or build one with E2B's client.
          </Empty>
        }
        columns={{
          Tags: ({ id, tags }) => <a href={`#/snapshot/${id}`}>{tags?.join(", ")}</a>,
          Owner: ({ owner }) => owner,
          Copies: copies,
          Created: ({ createdAt }) => time(createdAt),
        }}
      />
    </Section>
  );
}

function Builds(): VNode {
  const listed = useLoad((signal) => call("TemplateService/ListBuilds", {}, { signal }), 2000);
  return (
    <Section title="Builds">
      <Loaded of={listed}>
        {({ builds }) => (
          <Table
            label="Builds"
            rows={builds}
            empty={
              <Empty>
                Call <code>Template.build</code> of E2B's client, and its log appears here.
              </Empty>
            }
            columns={{
              Template: ({ id, template }) => <a href={`#/images/${id}`}>{template}</a>,
              State: ({ state }) => <State of={state} />,
              Host: ({ node }) => node,
              Begun: ({ createdAt }) => time(createdAt),
              Actions: (build) => <Actions of={[!build.endedAt && mayChange(build) && cancel(build)]} />,
            }}
          />
        )}
      </Loaded>
    </Section>
  );
}

function BuildLog({ build }: { build: string }): VNode {
  const log = useLoad<Api["ReadBuildResponse"]>(async (signal, { lines = [] } = {}) => {
    const next = await call("TemplateService/ReadBuild", { build, offset: lines.length }, { signal });
    return { ...next, lines: lines.concat(next.lines ?? []) };
  }, 1000);
  return (
    <Loaded of={log}>
      {({ build: about, lines, logProblem }) => (
        <Section title={`Build of ${about?.template}`} action={<State of={about?.state} />}>
          {[about?.error, logProblem].map(
            (text) =>
              text && (
                <p key={text} class="problem">
                  {text}
                </p>
              ),
          )}
          <Scroller kind="log" label="Build log">
            <pre>{lines?.map(({ text }) => text).join("\n")}</pre>
          </Scroller>
          <Command words={["template", "logs", build]} />
        </Section>
      )}
    </Loaded>
  );
}

const boot = (image: Api["Image"]): Action =>
  action({
    verb: "Start a VM",
    object: `from ${nameOf(image)}`,
    icon: Play,
    effect: "Boots a new VM, which you can then fork.",
    fields: {
      name: { label: "Name" },
      cpus: { label: "Processors", value: "1", min: 1 },
      memory: { label: "Memory in MiB", value: "512", min: 1 },
      volume: VOLUME_FIELD,
    },
    command: ({ name, cpus, memory, volume }) => [
      "vm",
      "create",
      name,
      "--image",
      nameOf(image),
      "--cpus",
      cpus,
      "--memory",
      `${memory}M`,
      ...option("--volume", volume),
    ],
    async run({ name, cpus, memory, volume }, { requestId }) {
      const vm = await call("VmService/CreateVm", {
        name,
        requestId,
        image: image.id,
        cpus: Number(cpus),
        memoryBytes: String(Number(memory) * 2 ** 20),
        volumes: volumesRequest(volume),
      });
      location.hash = `#/vm/${vm.id}`;
    },
  });

const remove = (image: Api["Image"]): Action => ({
  verb: "Delete",
  object: nameOf(image),
  style: "danger",
  effect: "Deletes the image on all hosts, unless a VM or a snapshot uses it.",
  command: () => ["image", "rm", nameOf(image)],
  run: () => call("ImageService/DeleteImage", { image: image.id }),
});

const cancel = ({ id = "", template }: Api["Build"]): Action => ({
  verb: "Cancel",
  object: `the build of ${template}`,
  effect: "The template keeps its previous version.",
  command: () => ["template", "cancel", id],
  run: () => call("TemplateService/CancelBuild", { build: id }),
});
