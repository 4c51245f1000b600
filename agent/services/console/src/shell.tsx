// The frame around all pages: navigation, account, and problems of the cluster.

import { Activity, GitFork, HardDrive, KeyRound, ListChecks, LogOut, Package, Server, SunMoon } from "lucide-preact";
import type { VNode } from "preact";
import { useEffect } from "preact/hooks";
import { follow, hosts, isLoaded, lost } from "./api/cluster";
import { session, signOut } from "./api/session";
import { word } from "./format";
import { Access } from "./pages/access";
import { Events } from "./pages/events";
import { Forks } from "./pages/forks";
import { Hosts } from "./pages/hosts";
import { Images } from "./pages/images";
import { Operations } from "./pages/operations";
import { Volumes } from "./pages/volumes";
import { Wall } from "./pages/wall";
import { route } from "./route";
import { ActionDialog, openActions } from "./ui/action";
import { IconButton } from "./ui/parts";

const START = { path: "", title: "Forks", Icon: GitFork, Page: Forks };
const PAGES = [
  START,
  { path: "hosts", title: "Hosts", Icon: Server, Page: Hosts },
  { path: "images", title: "Images", Icon: Package, Page: Images },
  { path: "volumes", title: "Volumes", Icon: HardDrive, Page: Volumes },
  { path: "operations", title: "Operations", Icon: ListChecks, Page: Operations },
  { path: "events", title: "Events", Icon: Activity, Page: Events },
  { path: "access", title: "Access", Icon: KeyRound, Page: Access },
];
/** Belongs to one VM, so it is not in the navigation. */
const WALL = { path: "wall", title: "Screens", Page: Wall };

export function Shell(): VNode {
  const current = [...PAGES, WALL].find(({ path }) => path === route.value.page) ?? START;
  useEffect(() => {
    const stop = new AbortController();
    follow(stop.signal);
    return () => {
      stop.abort();
      openActions.value = [];
    };
  }, []);
  useEffect(() => {
    document.title = `${current.title} · Forky Pig`;
  }, [current]);
  return (
    <div class="shell">
      <header class="top">
        <a class="brand" href="#/">
          <img src="/console/icon.svg" alt="" />
          Forky Pig
        </a>
        <nav class="tabs" aria-label="Pages">
          {PAGES.map((one) => (
            <a key={one.path} href={`#/${one.path}`} aria-current={one === current && "page"}>
              <one.Icon />
              {one.title}
            </a>
          ))}
        </nav>
        <div class="actions">
          {session.value.owner} <span class="tag">{word(session.value.role)}</span>
          <IconButton icon={SunMoon} label="Switch between light and dark" onClick={switchTheme} />
          <IconButton icon={LogOut} label="Sign out" onClick={signOut} />
        </div>
      </header>
      <Banner />
      <main class={current === START ? "forks" : "page"}>
        <h1 class={current === START ? "unseen" : ""}>{current.title}</h1>
        {isLoaded.value ? <current.Page /> : <p class="busy">Connecting…</p>}
      </main>
      {openActions.value.map((one) => (
        <ActionDialog key={one} of={one} />
      ))}
    </div>
  );
}

function Banner(): VNode {
  const offline = hosts.value
    .filter(({ state }) => state === "NODE_STATE_OFFLINE")
    .map(({ name }) => `${name} is offline.`);
  return (
    <div class="banner" role="alert">
      {lost.value ? `Reconnecting: ${lost.value.message}. This page may be outdated.` : offline.join(" ") || null}
    </div>
  );
}

function switchTheme(): void {
  const { style } = document.documentElement;
  const isDark = style.colorScheme ? style.colorScheme === "dark" : matchMedia("(prefers-color-scheme: dark)").matches;
  style.colorScheme = isDark ? "light" : "dark";
  localStorage.setItem("theme", style.colorScheme);
}
