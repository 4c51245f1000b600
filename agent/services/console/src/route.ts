// The current view, in the URL's fragment. The paths of the gateway belong to its APIs.

import { computed, signal } from "@preact/signals";

const fragment = signal(location.hash);
addEventListener("hashchange", () => {
  fragment.value = location.hash;
});

/** A guest's page can send the browser to any URL of the console, so a URL alone must not run anything. */
export const hasClicked = signal(false);
addEventListener("click", () => {
  hasClicked.value = true;
});

export const route = computed(() => {
  const [path = "", query] = fragment.value.split("?");
  const [, page = "", id = "", tab = ""] = path.split("/");
  return { page, id, tab, path: path || "#/", query: new URLSearchParams(query) };
});

export const parameter = (name: string): string => route.value.query.get(name) ?? "";

/** A link that keeps the tree's search and open groups. Empty parameters are left out. */
export function href(path: string, parameters: Record<string, string> = {}): string {
  const all = Object.entries({ q: parameter("q"), open: parameter("open"), ...parameters });
  return [path, new URLSearchParams(all.filter(([, value]) => value)).toString()].filter(Boolean).join("?");
}

/** Changes a parameter without a new entry in the browser's history. */
export function setParameter(name: string, value: string): void {
  history.replaceState(null, "", href(route.value.path, { ...Object.fromEntries(route.value.query), [name]: value }));
  fragment.value = location.hash;
}
