// The terminal's library is larger than the rest of the console, so it is loaded only when it is needed.

export { FitAddon } from "@xterm/addon-fit";
export { Terminal } from "@xterm/xterm";
