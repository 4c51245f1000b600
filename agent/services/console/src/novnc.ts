// The VNC library is about as large as the rest of the console, so it is loaded only when it is needed.

export { default as Rfb } from "@novnc/novnc";
