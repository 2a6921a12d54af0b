import { Lexer } from "marked";
import { memo } from "react";
import ReactMarkdown from "react-markdown";
import remarkGfm from "remark-gfm";

// A model's text is not trusted. HTML in it stays text. Images are left out, since the browser would fetch an address
// into which the model could have put the chat.
const Block = memo(({ text }: { text: string }) => (
  <ReactMarkdown remarkPlugins={[remarkGfm]} disallowedElements={["img"]}>{text}</ReactMarkdown>
));

/** Renders each block by itself, so that a new token redraws one paragraph and not the whole answer. */
export const Markdown = memo(({ text }: { text: string }) => (
  <div className="markdown">
    {new Lexer().blockTokens(text).map(({ type, raw }, index) => type !== "space" && <Block key={index} text={raw} />)}
  </div>
));
