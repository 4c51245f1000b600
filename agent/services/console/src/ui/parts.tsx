// Small parts that all pages use.

import { Check, Copy, type LucideIcon } from "lucide-preact";
import { type ComponentChildren, Fragment, type VNode } from "preact";
import { useState } from "preact/hooks";
import { commandLine, word } from "../format";

export function IconButton({
  icon: Icon,
  label,
  onClick,
}: {
  icon: LucideIcon;
  label: string;
  onClick: () => void;
}): VNode {
  return (
    <button type="button" class="icon" aria-label={label} title={label} onClick={onClick}>
      <Icon />
    </button>
  );
}

export function Copyable({ text }: { text: string }): VNode {
  const [copied, setCopied] = useState("");
  return (
    <div class="command">
      <code>{text}</code>
      <IconButton
        icon={copied === text ? Check : Copy}
        label={copied === text ? "Copied" : "Copy"}
        onClick={() => navigator.clipboard.writeText(text).then(() => setCopied(text))}
      />
    </div>
  );
}

export const Command = ({ words }: { words: string[] }): VNode => <Copyable text={commandLine(words)} />;

export const State = ({ of }: { of?: string }): VNode => (
  <span class="state" data-state={word(of)}>
    {word(of)}
  </span>
);

export const Problem = ({ error }: { error?: Error }): VNode | null =>
  error ? (
    <p class="problem" role="alert">
      {error.message}
    </p>
  ) : null;

export function Empty({ children, command }: { children: ComponentChildren; command?: string }): VNode {
  return (
    <div class="empty">
      <p>{children}</p>
      {command && <Command words={command.split(" ")} />}
    </div>
  );
}

export function Section({
  title,
  action,
  children,
}: {
  title: string;
  action?: ComponentChildren;
  children: ComponentChildren;
}): VNode {
  return (
    <section class="stack">
      <header class="spread">
        <h2>{title}</h2>
        {action}
      </header>
      {children}
    </section>
  );
}

/** Leaves out facts without a value. */
export function Facts({ of }: { of: Record<string, ComponentChildren> }): VNode {
  return (
    <dl>
      {Object.entries(of)
        .filter(([, value]) => value)
        .map(([name, value]) => (
          <Fragment key={name}>
            <dt>{name}</dt>
            <dd>{value}</dd>
          </Fragment>
        ))}
    </dl>
  );
}

export function Bar({
  value = 0,
  max = 0,
  show = String,
}: {
  value?: number;
  max?: number;
  show?: (value: number) => string;
}): VNode {
  return (
    <label class="bar">
      {show(value)} of {show(max)}
      <progress value={value} max={max || 1} />
    </label>
  );
}

export function Scroller({
  label,
  kind,
  children,
}: {
  label: string;
  kind: "table" | "text" | "log";
  children: ComponentChildren;
}): VNode {
  return (
    // biome-ignore lint/a11y/noNoninteractiveTabindex: keyboards can scroll only what has the focus.
    <section class={`scroller ${kind}`} aria-label={label} tabIndex={0}>
      {children}
    </section>
  );
}

const PAGE = 100;

interface TableProps<T> {
  label: string;
  rows?: T[];
  columns: Record<string, (row: T) => ComponentChildren>;
  empty: ComponentChildren;
}

export function Table<T>({ label, rows = [], columns, empty }: TableProps<T>): ComponentChildren {
  const [shown, setShown] = useState(PAGE);
  if (rows.length === 0) return empty;
  return (
    <>
      <Scroller kind="table" label={label}>
        <table>
          <thead>
            <tr>
              {Object.keys(columns).map((title) => (
                <th key={title} scope="col">
                  {title}
                </th>
              ))}
            </tr>
          </thead>
          <tbody>
            {rows.slice(0, shown).map((row, at) => (
              <tr key={at}>
                {Object.entries(columns).map(([title, cell]) => (
                  <td key={title}>{cell(row)}</td>
                ))}
              </tr>
            ))}
          </tbody>
        </table>
      </Scroller>
      {rows.length > shown && (
        <button type="button" onClick={() => setShown(2 * shown)}>
          Show more ({rows.length - shown} left)
        </button>
      )}
    </>
  );
}
