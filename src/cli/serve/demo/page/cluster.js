// Shared cluster state, polled from the demo server twice per second.

const POLL_MS = 500;

/**
 * A node as reported by the demo server.
 * @typedef {{
 *   id: string, url: string, admin: string, state: string, sessions: number | null,
 *   digest: string | null,
 * }} Node
 */

/**
 * A node as seen by its peers.
 * @typedef {{
 *   id: string, state: string, draining: boolean, share: number, under_replicated: number,
 * }} Member
 */

/**
 * The ring, divided into equal segments. `parts` holds the owner of each segment, as an index into
 * `nodes`.
 * @typedef {{digest: string, nodes: string[], parts: number[]}} Ring
 */

export const cluster = {
  /** @type {Node[]} */
  nodes: [],
  /**
   * Members by ID. Empty while no node is running.
   * @type {Map<string, Member>}
   */
  members: new Map(),
  /** @type {Ring} */
  ring: { digest: "", nodes: [], parts: [] },
  /**
   * The ring position (0 to 1) and owner of each user and room.
   * @type {Map<string, {at: number, owner: string | null}>}
   */
  places: new Map(),
  /**
   * The URLs of all nodes, including those not yet added.
   * @type {string[]}
   */
  addresses: [],
  /** False if a running node reports that it has lost quorum. */
  hasQuorum: true,
  /** False if the demo server did not respond to the last poll. */
  isReachable: true,
};

/** Returns the URLs for clients to connect to, running nodes first. */
export function addresses() {
  const running = cluster.nodes.filter(({ state }) => state === "running").map(({ url }) => url);
  return [...new Set([...running, ...cluster.addresses])];
}

/**
 * Returns the ID of the node that owns `key`, or undefined while no node is running.
 * @param {string} key a user or room
 */
export const ownerOf = (key) => (cluster.ring.nodes.length && cluster.places.get(key)?.owner) || undefined;

/**
 * Resolvers for pending `nextPoll` calls.
 * @type {(() => void)[]}
 */
let waiters = [];

/**
 * Resolves once a poll that started after this call has finished.
 * @returns {Promise<void>}
 */
export const nextPoll = () => new Promise((resolve) => waiters.push(resolve));

/**
 * Polls forever, calling `draw` after each poll.
 * @param {() => string[]} keys returns the users and rooms to locate on the ring
 * @param {() => void} draw
 */
export async function watch(keys, draw) {
  const resolvers = waiters;
  waiters = [];
  const query = new URLSearchParams(keys().map((key) => ["key", key]));
  try {
    const { nodes, addresses, ring, cluster: view } = await (await fetch(`/api/state?${query}`)).json();
    const { places = {}, ...circle } = ring ?? { digest: "", nodes: [], parts: [] };
    const members = new Map((view?.members ?? []).map((/** @type {Member} */ member) => [member.id, member]));
    Object.assign(cluster, { nodes, addresses, members, ring: circle, hasQuorum: view?.quorum !== false, isReachable: true });
    cluster.places = new Map([...cluster.places, ...Object.entries(places)]);
  } catch {
    cluster.isReachable = false;
  }
  draw();
  for (const resolve of resolvers) resolve();
  setTimeout(() => watch(keys, draw), POLL_MS);
}

/**
 * Sends a command to the demo server. Resolves with the error message if the server rejects it.
 * @param {string} path
 * @returns {Promise<string | undefined>}
 */
export async function sendCommand(path) {
  const response = await fetch(path, { method: "POST" }).catch(() => undefined);
  return response && !response.ok ? response.text() : undefined;
}
