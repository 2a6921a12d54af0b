import { ArrowUp, Square } from "lucide-react";
import { type KeyboardEvent, useState } from "react";

interface Props {
  placeholder: string;
  onSend: (text: string) => void;
  /** Set while a response is in progress. */
  onStop?: () => void;
  onTyping?: (isTyping: boolean) => void;
}

export function Composer({ placeholder, onSend, onStop, onTyping }: Props) {
  const [draft, setDraft] = useState("");
  const text = draft.trim();

  function change(value: string) {
    setDraft(value);
    onTyping?.(value !== "");
  }

  function send() {
    if (!text || onStop) return;
    onSend(text);
    change("");
  }

  function onKeyDown(event: KeyboardEvent) {
    // During IME composition, as for Japanese, Enter and Escape confirm or cancel a word.
    if (event.nativeEvent.isComposing) return;
    if (event.key === "Escape") onStop?.();
    if (event.key === "Enter" && !event.shiftKey) {
      event.preventDefault();
      send();
    }
  }

  return (
    <div className="composer">
      <textarea
        aria-label="Message"
        placeholder={placeholder}
        rows={1}
        maxLength={8000}
        autoFocus={matchMedia("(pointer: fine)").matches}
        value={draft}
        onChange={(event) => change(event.target.value)}
        onKeyDown={onKeyDown}
      />
      {onStop ? (
        <button className="round primary" aria-label="Stop" onClick={() => onStop()}><Square /></button>
      ) : (
        <button className="round primary" aria-label="Send" aria-disabled={!text} onClick={send}><ArrowUp /></button>
      )}
    </div>
  );
}
