// Every change goes through one dialog, which shows the command that does the same.

import { signal } from "@preact/signals";
import type { LucideIcon } from "lucide-preact";
import type { VNode } from "preact";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { Command, Copyable, Problem } from "./parts";

export interface Field {
  label: string;
  value?: string;
  choices?: string[];
  min?: number;
  optional?: boolean;
}

export interface Action<Name extends string = string> {
  verb: string;
  object: string;
  effect: string;
  icon?: LucideIcon;
  style?: "primary" | "danger";
  fields?: Record<Name, Field>;
  command(values: Record<Name, string>): string[];
  /** A string as the result is a secret, which the dialog shows once. */
  run(values: Record<Name, string>): Promise<unknown>;
}

/** Checks the names of an action's fields. */
export const action = <Name extends string>(definition: Action<Name>): Action => definition;

/** The words of an option, or none if it has no value. */
export const option = (name: string, value: string): string[] => (value ? [name, value] : []);

const UNITS = { M: 2 ** 20, G: 2 ** 30 };
type Unit = keyof typeof UNITS;

/** Like `option`, for a field with a number of MiB or GiB. */
export const sizeOption = (name: string, value: string | undefined, unit: Unit): string[] =>
  value ? [name, value + unit] : [];

/** Converts such a field for a request, which leaves out an empty one. */
export const bytes = (value: string | undefined, unit: Unit): string | undefined =>
  value ? String(Number(value) * UNITS[unit]) : undefined;

export const openAction = signal<Action>();

/** `false` stands for an action that the user's role or the object's state forbids. */
export function Actions({ of }: { of: (Action | false)[] }): VNode {
  return (
    <div class="actions">
      {of.map(
        (one) =>
          one && (
            <button
              key={one.verb}
              type="button"
              class={one.style}
              aria-label={`${one.verb} ${one.object}`}
              onClick={() => {
                openAction.value = one;
              }}
            >
              {one.icon && <one.icon />}
              {one.verb}
            </button>
          ),
      )}
    </div>
  );
}

export function ActionDialog({ of }: { of: Action }): VNode {
  const fields = Object.entries(of.fields ?? {});
  const [values, setValues] = useState(
    Object.fromEntries(fields.map(([name, field]) => [name, field.value ?? field.choices?.[0] ?? ""])),
  );
  const [{ isBusy, error, secret }, setOutcome] = useState<{ isBusy?: boolean; error?: Error; secret?: string }>({});
  const dialog = useRef<HTMLDialogElement>(null);
  useLayoutEffect(() => dialog.current?.showModal(), []);
  const close = (): void => dialog.current?.close();
  const submit = (event: Event): void => {
    event.preventDefault();
    setOutcome({ isBusy: true });
    of.run(values).then(
      (result) => (typeof result === "string" ? setOutcome({ secret: result }) : close()),
      (error: Error) => setOutcome({ error }),
    );
  };
  return (
    <dialog
      ref={dialog}
      aria-labelledby="action"
      onCancel={(event) => isBusy && event.preventDefault()}
      onClose={() => {
        if (openAction.value === of) openAction.value = undefined;
      }}
    >
      <form class="stack" onSubmit={submit}>
        <h2 id="action">
          {of.verb} {of.object}
        </h2>
        <p class="muted">{secret ? "Copy it now. It cannot be shown again." : of.effect}</p>
        {!secret &&
          fields.map(([name, field]) => (
            <Input
              key={name}
              field={field}
              value={values[name]}
              set={(value) => setValues((old) => ({ ...old, [name]: value }))}
            />
          ))}
        {secret ? <Copyable text={secret} /> : <Command words={of.command(values)} />}
        <Problem error={error} />
        <footer class="actions">
          <button type="button" disabled={isBusy} onClick={close}>
            Close
          </button>
          {!secret && (
            <button type="submit" class={of.style ?? "primary"} disabled={isBusy}>
              {isBusy ? "Working…" : of.verb}
            </button>
          )}
        </footer>
      </form>
    </dialog>
  );
}

function Input({
  field: { label, choices, min, optional },
  value,
  set,
}: {
  field: Field;
  value?: string;
  set: (value: string) => void;
}): VNode {
  const common = {
    id: label.replaceAll(" ", "-"),
    value,
    required: !optional,
    onInput: (event: Event) => set((event.target as HTMLInputElement).value),
  };
  const text =
    min === undefined ? <input {...common} autocomplete="off" /> : <input {...common} type="number" min={min} />;
  return (
    <div class="field">
      <label for={common.id}>
        {label}
        {optional && <span class="muted"> (optional)</span>}
      </label>
      {choices ? (
        <select {...common}>
          {choices.map((one) => (
            <option key={one} value={one}>
              {one || "Automatic"}
            </option>
          ))}
        </select>
      ) : (
        text
      )}
    </div>
  );
}
