// The part of noVNC's interface that the console uses. The package has no types.

declare module "@novnc/novnc" {
  export default class Rfb extends EventTarget {
    /** `channel` has the members of a WebSocket that noVNC uses. */
    constructor(target: HTMLElement, channel: object);
    viewOnly: boolean;
    scaleViewport: boolean;
    background: string;
    disconnect(): void;
    sendCtrlAltDel(): void;
  }
}
