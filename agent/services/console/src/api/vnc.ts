// Carries a VNC connection through the API.

import { decode, encode } from "./bytes";
import { connect, type Socket } from "./client";

type VncMethod = "ScreenService/WatchScreen" | "ScreenService/ControlScreen";

/** What noVNC takes in place of a WebSocket. */
export class VncChannel {
  binaryType = "arraybuffer";
  protocol = "";
  readyState: number = WebSocket.OPEN;
  onopen = (): void => {};
  onerror = (): void => {};
  onmessage = (_event: { data: ArrayBuffer }): void => {};
  onclose = (_event: { code: number }): void => {};
  /** Fails with the reason if the agent refuses the call or ends it with an error. */
  readonly ended: Promise<void>;
  private readonly socket: Socket<VncMethod>;

  constructor(method: VncMethod, vm: string) {
    this.socket = connect(method, { vm }, ({ data }) => this.onmessage({ data: decode(data).buffer }));
    this.ended = this.socket.ended.finally(() => {
      this.readyState = WebSocket.CLOSED;
      this.onclose({ code: 1000 });
    });
  }

  send(data: Uint8Array): void {
    this.socket.send({ data: encode(data) });
  }

  close(): void {
    this.socket.close();
  }
}
