import { useState } from "react";

interface Props {
  text: string;
  onSave: (text: string) => void;
  onCancel: () => void;
}

/** Replaces a prompt while the user edits it. */
export function Editor({ text, onSave, onCancel }: Props) {
  const [draft, setDraft] = useState(text);
  return (
    <div className="editor">
      <textarea
        aria-label="Edited message"
        maxLength={8000}
        autoFocus
        value={draft}
        onChange={(event) => setDraft(event.target.value)}
      />
      <button onClick={onCancel}>Cancel</button>
      <button className="primary" disabled={!draft.trim()} onClick={() => onSave(draft.trim())}>
        Save
      </button>
    </div>
  );
}
