// Every change goes through one dialog, which shows the command that does the same.

import { signal } from "@preact/signals";
import type { LucideIcon } from "lucide-preact";
import type { VNode } from "preact";
import { useId, useLayoutEffect, useRef, useState } from "preact/hooks";
import { isUnanswered } from "../api/client";
import { size } from "../format";
import { Bar, Command, Copyable, Problem } from "./parts";

export interface Field {
  label: string;
  value?: string;
  choices?: string[];
  /** What a choice is called, if not by its value. */
  titles?: Record<string, string>;
  min?: number;
  optional?: boolean;
}

interface Attempt {
  /** Stays the same until the cluster has answered, so that a repeated request is carried out once. */
  requestId: string;
  /** Only for an action that is cancellable. */
  signal: AbortSignal;
  onProgress(bytes: number, total: number): void;
}

export interface Action<Name extends string = string> {
  verb: string;
  object: string;
  effect: string;
  icon?: LucideIcon;
  style?: "primary" | "danger";
  fields?: Record<Name, Field>;
  /** Closing its dialog ends such an action. Others continue. */
  isCancellable?: boolean;
  command(values: Record<Name, string>): string[];
  /** A string as the result is a secret, which the dialog shows once. */
  run(values: Record<Name, string>, attempt: Attempt): Promise<unknown>;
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

/** Includes those that still work behind a closed dialog. */
export const openActions = signal<Action[]>([]);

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
                openActions.value = [...openActions.value, { ...one }];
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

interface Outcome {
  isBusy?: boolean;
  progress?: { value: number; max: number };
  error?: Error;
  secret?: string;
}

export function ActionDialog({ of }: { of: Action }): VNode {
  const fields = Object.entries(of.fields ?? {});
  const [values, setValues] = useState(
    Object.fromEntries(fields.map(([name, field]) => [name, field.value ?? field.choices?.[0] ?? ""])),
  );
  const [{ isBusy, progress, error, secret }, setOutcome] = useState<Outcome>({});
  const [stop] = useState(() => new AbortController());
  const unanswered = useRef(new Map<string, string>());
  const dialog = useRef<HTMLDialogElement>(null);
  // A dialog that was closed while it worked returns with an error or a secret.
  useLayoutEffect(() => {
    if (!isBusy && !dialog.current?.open) dialog.current?.showModal();
  }, [isBusy]);
  const close = (): void => dialog.current?.close();
  const dismiss = (): void => {
    close();
    stop.abort();
    openActions.value = openActions.value.filter((one) => one !== of);
  };

  const submit = (event: Event): void => {
    event.preventDefault();
    const request = JSON.stringify(values);
    const requestId = unanswered.current.get(request) ?? crypto.randomUUID();
    const onProgress = (value: number, max: number): void => setOutcome({ isBusy: true, progress: { value, max } });
    setOutcome({ isBusy: true });
    of.run(values, { requestId, signal: stop.signal, onProgress }).then(
      (result) => (typeof result === "string" ? setOutcome({ secret: result }) : dismiss()),
      (error: Error) => {
        if (isUnanswered(error)) unanswered.current.set(request, requestId);
        else unanswered.current.delete(request);
        setOutcome({ error });
      },
    );
  };
  return (
    <dialog
      ref={dialog}
      aria-label={`${of.verb} ${of.object}`}
      onClose={() => (!isBusy || of.isCancellable) && dismiss()}
    >
      <form class="stack" onSubmit={submit}>
        <h2>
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
        {progress && <Bar {...progress} show={size} />}
        <Problem error={error} />
        {isUnanswered(error) && (
          <p class="muted">It may have happened anyway. Trying again here does not do it twice.</p>
        )}
        <footer class="actions">
          <button type="button" onClick={close}>
            {isBusy && of.isCancellable ? "Cancel" : "Close"}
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
  field: { label, choices, titles, min, optional },
  value,
  set,
}: {
  field: Field;
  value?: string;
  set: (value: string) => void;
}): VNode {
  const common = {
    id: useId(),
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
              {titles?.[one] ?? (one || "Automatic")}
            </option>
          ))}
        </select>
      ) : (
        text
      )}
    </div>
  );
}
