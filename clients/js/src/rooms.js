// The rooms that the application has joined, and the client's position in each.

import { advance } from "./position.js";
import { Seen } from "./seen.js";
import { StandingRequests } from "./standing.js";

/** @typedef {import("../index.d.ts").Position} Position */
/**
 * - `arrived`: everything up to this position has been received
 * - `consumed`: everything up to this position has been consumed by the application
 * - `buffered`: number of stored entries received but not yet consumed
 * @typedef {import("./standing.js").Stage & {
 *   seen: Seen,
 *   arrived: Position | undefined,
 *   consumed: Position | undefined,
 *   buffered: number,
 * }} Room
 */

/**
 * Joined rooms by name. Their number is bounded by the nodes, not by the client.
 * @extends {StandingRequests<Room>}
 */
export class Rooms extends StandingRequests {
  #onEnded;
  #onGap;

  /**
   * @param {(name: string, arrived: Position) => void} onEnded called when a room is left or
   *   permanently lost
   * @param {(name: string) => void} onGap called when a room is rejoined without a position to
   *   resume from
   */
  constructor(onEnded, onGap) {
    super();
    this.#onEnded = onEnded;
    this.#onGap = onGap;
  }

  /** @param {string} name */
  delete(name) {
    const room = this.get(name);
    if (room?.arrived) this.#onEnded(name, room.arrived);
    return super.delete(name);
  }

  /**
   * Records a successful join. An already joined room keeps its state unless `rewinds` is set.
   * @param {string} name
   * @param {Position | undefined} position
   * @param {number} seenMax
   * @param {boolean} [rewinds]
   */
  join(name, position, seenMax, rewinds) {
    const existing = rewinds ? undefined : this.get(name);
    const room = existing ?? {
      seen: new Seen(seenMax),
      arrived: position,
      consumed: position,
      buffered: 0,
      stage: "active",
    };
    this.set(name, room);
    this.#enter(name, room, position);
  }

  /**
   * @param {string} name
   * @param {Room} room
   * @param {Position | undefined} position
   */
  #enter(name, room, position) {
    // There was no position to resume from, because the room was unavailable when first joined.
    if (room.stage !== "active" && !room.arrived) this.#onGap(name);
    room.stage = "active";
    advanceTo(room, position);
  }

  /**
   * Records a received entry. Duplicates also advance the position.
   * @param {Room} room
   * @param {Position} position
   * @param {boolean} isNew whether the entry was buffered for the application
   */
  onReceived(room, position, isNew) {
    if (isNew) room.buffered += 1;
    advanceTo(room, position);
  }

  /**
   * Records that the application has consumed the entry at `position`.
   * @param {Room} room
   * @param {Position} position
   */
  onConsumed(room, position) {
    room.buffered = Math.max(room.buffered - 1, 0);
    room.consumed = room.buffered ? position : room.arrived;
  }

  /**
   * Records a successful rejoin. Returns `false` if none was pending.
   * @param {string} name
   * @param {Position | undefined} position
   */
  onRejoined(name, position) {
    const room = this.getPending(name);
    if (room) this.#enter(name, room, position);
    return !!room;
  }
}

/**
 * Records that everything up to `position` has been received.
 * @param {Room} room
 * @param {Position | undefined} position
 */
function advanceTo(room, position) {
  if (position) room.arrived = advance(room.arrived, position);
  if (!room.buffered) room.consumed = room.arrived;
}
