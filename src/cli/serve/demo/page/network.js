// A simulated network for one pane, controlled by its "Go offline" button. To the client, it looks
// like a phone losing signal.

import { RingpostError } from "/ringpost/index.js";

/**
 * Browsers cannot abort a WebSocket, so we close it with this code instead. The client reconnects
 * just as it would after a dropped connection.
 */
const DISCONNECT_CODE = 4000;

export function createNetwork() {
  /** @type {Set<WebSocket>} */
  const sockets = new Set();
  let isUp = true;
  return {
    isUp: () => isUp,

    toggle() {
      isUp = !isUp;
      // Fire the event that a device emits when it regains connectivity, so that clients skip their
      // reconnect backoff.
      if (isUp) dispatchEvent(new Event("online"));
      else for (const socket of sockets) socket.close(DISCONNECT_CODE);
    },

    /** Client options that route traffic through this network. */
    options: {
      /** @type {typeof fetch} */
      fetch: (...request) => (isUp ? fetch(...request) : Promise.reject(new RingpostError("broken", "offline", { retry: true }))),
      WebSocket: class extends WebSocket {
        /**
         * @param {string} url
         * @param {string[]} [protocols]
         */
        constructor(url, protocols) {
          super(url, protocols);
          sockets.add(this);
          this.addEventListener("close", () => sockets.delete(this));
          if (!isUp) this.close(DISCONNECT_CODE);
        }

        /**
         * Drops frames sent before the client notices the disconnect, as a dead connection would.
         * @param {string} text
         */
        send(text) {
          if (this.readyState === this.OPEN) super.send(text);
        }
      },
    },
  };
}
