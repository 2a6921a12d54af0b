// The cluster's state, polled twice a second for all parts of the page.

const POLL_MS = 500;

/**
 * A node, from this page's server.
 * @typedef {{id: string, url: string, admin: string, state: string, sessions: number | null, digest: string | null}} Node
 * A node, from the view of the others.
 * @typedef {{id: string, state: string, draining: boolean, share: number, under_replicated: number}} Member
 * The owners of many equal parts of the circle, as indexes of `nodes`.
 * @typedef {{digest: string, nodes: string[], parts: number[]}} Ring
 */

export const cluster = {
  /** @type {Node[]} */
  nodes: [],
  /** By id; empty while no node runs. @type {Map<string, Member>} */
  members: new Map(),
  /** @type {Ring} */
  ring: { digest: "", nodes: [], parts: [] },
  /** Positions of users and rooms on the circle, 0 to 1, with their owners. @type {Map<string, {at: number, owner: string | null}>} */
  places: new Map(),
  /** URLs of all nodes, including those that can still be added. @type {string[]} */
  addresses: [],
  /** False if a running node says that it has no majority. */
  hasMajority: true,
  /** False if the page's server does not answer. */
  answers: true,
};

/** URLs for clients, running nodes first. */
export function addresses() {
  const running = cluster.nodes.filter(({ state }) => state === "running").map(({ url }) => url);
  return [...new Set([...running, ...cluster.addresses])];
}

/** Returns the owner's id, or nothing while no node runs. @param {string} key a user or a room */
export const ownerOf = (key) => (cluster.ring.nodes.length && cluster.places.get(key)?.owner) || undefined;

/** Callers that wait for the next poll. @type {(() => void)[]} */
let waiting = [];

/** Resolves after the next complete poll. @returns {Promise<void>} */
export const seenAgain = () => new Promise((resolve) => waiting.push(resolve));

/** Polls for ever. @param {() => string[]} keys whose places are needed @param {() => void} draw */
export async function watch(keys, draw) {
  const told = waiting;
  waiting = [];
  const query = new URLSearchParams(keys().map((key) => ["key", key]));
  try {
    const { nodes, addresses, ring, cluster: seen } = await (await fetch(`/api/state?${query}`)).json();
    const { places = {}, ...circle } = ring ?? { digest: "", nodes: [], parts: [] };
    const members = new Map((seen?.members ?? []).map((/** @type {Member} */ member) => [member.id, member]));
    Object.assign(cluster, { nodes, addresses, members, ring: circle, hasMajority: seen?.majority !== false, answers: true });
    cluster.places = new Map([...cluster.places, ...Object.entries(places)]);
  } catch {
    cluster.answers = false;
  }
  draw();
  for (const tell of told) tell();
  setTimeout(() => watch(keys, draw), POLL_MS);
}

/** Sends an order. Resolves with an error message if it fails. @param {string} path @returns {Promise<string | undefined>} */
export async function order(path) {
  const answer = await fetch(path, { method: "POST" }).catch(() => undefined);
  return answer && !answer.ok ? answer.text() : undefined;
}
