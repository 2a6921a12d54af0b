import type { ChatAddToolApproveResponseFunction, ToolUIPart } from "ai";
import { BedDouble, Check, Headset, LoaderCircle, Ticket, TrainFront, Wrench } from "lucide-react";
import type { Origin } from "ringpost/ai";

import type { Tools } from "../server/tools.ts";

type Part = ToolUIPart<Tools>;

/** Returns the icon and labels for a tool call. `input` is partial while it is streaming. */
function describe({ type, input }: Part) {
  switch (type) {
    case "tool-searchTrains":
      return { Icon: TrainFront, title: "Search trains", details: [input?.from, input?.to, input?.day] };
    case "tool-askHotels":
      return { Icon: BedDouble, title: "Ask the hotels", details: [input?.route, "about a minute"] };
    case "tool-bookTrain": {
      const details = [input?.train, input?.route, input?.leaves];
      return { Icon: Ticket, title: `Buy a ticket for €${input?.euros ?? "…"}`, details };
    }
    case "tool-handOver":
      return { Icon: Headset, title: "Hand over to a person", details: [] };
    default:
      return { Icon: Wrench, title: "Unknown tool", details: [] };
  }
}

function statusOf(part: Part, state: Origin["state"]) {
  if (part.state === "output-available") return <><Check /> Done</>;
  if (part.state === "output-error") return "No result";
  if (part.state === "approval-requested") return "Not approved";
  if (part.approval?.approved === false) return "Declined";
  if (state === "open") return <><LoaderCircle /> Running</>;
  // A call keeps its last state if the response is stopped or interrupted.
  return part.approval && !state ? "Approved" : "Not finished";
}

interface Props {
  part: Part;
  /** The state of the response that contains the call. */
  state: Origin["state"];
  /** `null` if this user cannot approve the call, or if the chat has moved on. */
  onApproval: ChatAddToolApproveResponseFunction | null;
}

export function ToolCall({ part, state, onApproval }: Props) {
  const { Icon, title, details } = describe(part);
  const id = part.state === "approval-requested" && part.approval.id;
  return (
    <div className="tool" role="group" aria-label={title}>
      <Icon />
      <span className="what">{title} <small>{details.filter(Boolean).join(" · ")}</small></span>
      {id && onApproval ? (
        <span className="choice">
          <button onClick={() => onApproval({ id, approved: false })}>Decline</button>
          <button className="primary" onClick={() => onApproval({ id, approved: true })}>Approve</button>
        </span>
      ) : (
        <span className={`status ${part.state}`}>{statusOf(part, state)}</span>
      )}
    </div>
  );
}
