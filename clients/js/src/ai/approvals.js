// Checks that a request decides only the tool calls of responses that its user has asked for.

import { ChunkReader } from "./chunks.js";
import { loadStored } from "./history.js";
import { NOT_THE_ASKER, Rejection } from "./request.js";
import { headerOf, treeOf } from "./turns.js";

/** @import { Backend } from "../../backend.d.ts" */
/** @import { Settings } from "./relay.js" */
/** @import { Request } from "./request.js" */
/** @import { Stored } from "./turns.js" */
/** @typedef {{id: string, askedBy: string, isApproved: boolean}} Asked */

/** How many messages are searched. The first read is small, and nearly always enough. */
const [FIRST_READ_MAX, SECOND_READ_MAX] = [10, 1000];

/**
 * @param {Backend} backend
 * @param {Request} request
 * @param {Settings} settings
 * @throws {Rejection} 403 if the request decides another user's call, or one that was never made
 */
export async function checkDecisions(backend, { continued, approvals }, settings) {
  const { room, user, assistant } = settings;
  /** @param {number} messagesMax */
  const read = async (messagesMax) => {
    const stored = await loadStored(backend, room, messagesMax);
    const { turns } = treeOf(stored, assistant);
    const asked = askedIn(stored, assistant);
    const responses = continued.map((id) => turns.get(id));
    const calls = approvals.map(({ id, toolCallId }) =>
      asked.get(toolCallId)?.findLast((call) => call.id === id),
    );
    const isComplete = stored.length < messagesMax || [...responses, ...calls].every(Boolean);
    return { asked, responses, calls, isComplete };
  };
  let found = await read(FIRST_READ_MAX);
  if (!found.isComplete) found = await read(SECOND_READ_MAX);

  const isForged = found.calls.some((call, index) => {
    if (call?.askedBy === user) return false;
    const { isCurrent, toolCallId } = approvals[index];
    if (isCurrent) return true;
    // The history may repeat another user's approval, or have one that the room has never seen.
    return call ? !call.isApproved : !found.isComplete || found.asked.has(toolCallId);
  });
  if (isForged || found.responses.some((turn) => turn?.header && turn.owner !== user)) {
    throw new Rejection(403, NOT_THE_ASKER);
  }
}

/**
 * Returns the approvals that responses have requested, by tool call ID. Some models reuse those.
 * @param {Stored[]} stored
 * @param {string} assistant
 */
function askedIn(stored, assistant) {
  /** @type {Map<unknown, Asked[]>} */
  const asked = new Map();
  for (const message of stored) {
    const header = message.from === assistant && headerOf(message);
    for (const chunk of header ? new ChunkReader().read(message.body) : []) {
      if (!header || chunk.type !== "tool-approval-request") continue;
      const call = { id: chunk.approvalId, askedBy: header.askedBy, isApproved: false };
      asked.set(chunk.toolCallId, [...(asked.get(chunk.toolCallId) ?? []), call]);
    }
    const decisions = message.body?.decisions;
    for (const decision of Array.isArray(decisions) ? decisions : []) {
      const call = asked.get(decision?.toolCallId)?.at(-1);
      if (call?.askedBy === message.from && decision.approval?.approved) call.isApproved = true;
    }
  }
  return asked;
}
