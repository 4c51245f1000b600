// The web console. See docs/internals/console.md.

import { render, type VNode } from "preact";
import { sessionKey } from "./api/client";
import { SignIn } from "./pages/sign-in";
import { parameter } from "./route";
import { Shell } from "./shell";
import "@xterm/xterm/css/xterm.css";
import "uplot/dist/uPlot.min.css";
import "./ui/theme.css";
import "./ui/parts.css";
import "./shell.css";
import "./tree/tree.css";
import "./machine/panel.css";
import "./machine/screen.css";

function App(): VNode {
  const link = parameter("link");
  return sessionKey.value && !link ? <Shell key={sessionKey.value} /> : <SignIn key={link} link={link} />;
}

document.documentElement.style.colorScheme = localStorage.getItem("theme") ?? "";
render(<App />, document.body);
