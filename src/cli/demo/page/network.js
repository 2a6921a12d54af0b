// The network of one user's window, which the button “Go offline” cuts. The client sees what it would see in a tunnel.

import { RingpostError } from "/ringpost/index.js";

/** A page cannot break a connection. After this close code the client connects again, as it does after a break. */
const CUT = 4000;

export function createNetwork() {
  /** @type {Set<WebSocket>} */
  const sockets = new Set();
  let isUp = true;
  return {
    isUp: () => isUp,

    toggle() {
      isUp = !isUp;
      // As when a device finds a network, clients then do not wait for their next attempt.
      if (isUp) dispatchEvent(new Event("online"));
      else for (const socket of sockets) socket.close(CUT);
    },

    /** The options that make a client use this network. */
    options: {
      /** @type {typeof fetch} */
      fetch: (...request) => (isUp ? fetch(...request) : Promise.reject(new RingpostError("broken", "offline", { retry: true }))),
      WebSocket: class extends WebSocket {
        /** @param {string} url @param {string[]} [protocols] */
        constructor(url, protocols) {
          super(url, protocols);
          sockets.add(this);
          this.addEventListener("close", () => sockets.delete(this));
          if (!isUp) this.close(CUT);
        }

        /** The client writes on until it learns of the cut. That is lost, as after a break. @param {string} text */
        send(text) {
          if (this.readyState === this.OPEN) super.send(text);
        }
      },
    },
  };
}
