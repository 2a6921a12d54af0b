import { Headset, Luggage, Route, Ticket, TrainFront, TriangleAlert } from "lucide-react";

const SUGGESTIONS = [
  { Icon: TrainFront, question: "Find a train from Zurich to Milan", hint: "A tool call and a table" },
  { Icon: Ticket, question: "Book the 09:33 to Milan", hint: "It waits for your approval" },
  { Icon: Route, question: "Plan a year across Europe", hint: "Reload, or kill a node, while it writes" },
  { Icon: Luggage, question: "What should I pack?", hint: "Leave right away to get a push" },
  { Icon: Headset, question: "I want to talk to a person", hint: "Reply as Sam, using the link in the terminal" },
  { Icon: TriangleAlert, question: "What if the model fails?", hint: "The error shows on every device" },
];

/** The empty state. If `onAsk` is set, it also shows suggested prompts. */
export function Welcome({ title, text, onAsk }: { title: string; text: string; onAsk?: (text: string) => void }) {
  return (
    <section className="welcome">
      <span className="logo" />
      <h2>{title}</h2>
      <p>{text}</p>
      {onAsk && (
        <div className="suggestions">
          {SUGGESTIONS.map(({ Icon, question, hint }) => (
            <button key={question} onClick={() => onAsk(question)}>
              <Icon />
              <span>{question} <small>{hint}</small></span>
            </button>
          ))}
        </div>
      )}
    </section>
  );
}
