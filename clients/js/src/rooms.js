// The program's rooms, with their positions.

import { further } from "./position.js";
import { Seen } from "./seen.js";
import { Standing } from "./standing.js";

/** @typedef {import("../index.d.ts").Position} Position */
/**
 * `waiting`: number of stored messages that wait for the program.
 * @typedef {import("./standing.js").Stage & {seen: Seen, arrived: Position | undefined, handed: Position | undefined, waiting: number}} Room
 */

/**
 * All rooms by name. Only the nodes limit their number.
 * @extends {Standing<Room>}
 */
export class Rooms extends Standing {
  #ended;
  #skipped;

  /**
   * @param {(name: string, arrived: Position) => void} ended called when a room is left, or lost for good
   * @param {(name: string) => void} skipped called when a room is joined again without a position to resume from
   */
  constructor(ended, skipped) {
    super();
    this.#ended = ended;
    this.#skipped = skipped;
  }

  /** @param {string} name */
  delete(name) {
    const room = this.get(name);
    if (room?.arrived) this.#ended(name, room.arrived);
    return super.delete(name);
  }

  /**
   * Records a joined room. A room that was joined before keeps its state, unless the program `rewinds` it.
   * @param {string} name @param {Position | undefined} position @param {number} seenMax @param {boolean} [rewinds]
   */
  join(name, position, seenMax, rewinds) {
    const before = rewinds ? undefined : this.get(name);
    const room = before ?? { seen: new Seen(seenMax), arrived: position, handed: position, waiting: 0, stage: "in" };
    this.set(name, room);
    this.#enter(name, room, position);
  }

  /** @param {string} name @param {Room} room @param {Position | undefined} position */
  #enter(name, room, position) {
    // The room was unavailable at its first join.
    if (room.stage !== "in" && !room.arrived) this.#skipped(name);
    room.stage = "in";
    reach(room, position);
  }

  /**
   * Records the position of a message or a change. That of a repeat counts, too.
   * @param {Room} room @param {Position} position @param {boolean} isNew it waits for the program
   */
  arrive(room, position, isNew) {
    room.waiting += +isNew;
    reach(room, position);
  }

  /** Records that the program has taken a message with this position. @param {Room} room @param {Position} position */
  hand(room, position) {
    room.waiting = Math.max(room.waiting - 1, 0);
    room.handed = room.waiting ? position : room.arrived;
  }

  /**
   * Records that a room was joined again. Returns `false` if no request for it was pending.
   * @param {string} name @param {Position | undefined} position
   */
  rejoined(name, position) {
    const room = this.asked(name);
    if (room) this.#enter(name, room, position);
    return !!room;
  }
}

/** Records that everything up to this position has arrived. @param {Room} room @param {Position | undefined} position */
function reach(room, position) {
  if (position) room.arrived = further(room.arrived, position);
  if (!room.waiting) room.handed = room.arrived;
}
