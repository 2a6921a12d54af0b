import { Lexer } from "marked";
import { memo } from "react";
import ReactMarkdown from "react-markdown";
import remarkGfm from "remark-gfm";

// Model output is untrusted. HTML is rendered as text, and images are dropped because the model
// could leak the chat through an image URL.
const Block = memo(({ text }: { text: string }) => (
  <ReactMarkdown remarkPlugins={[remarkGfm]} disallowedElements={["img"]}>{text}</ReactMarkdown>
));

/** Memoizes each block, so that a new token re-renders one paragraph, not the whole response. */
export const Markdown = memo(({ text }: { text: string }) => (
  <div className="markdown">
    {new Lexer().blockTokens(text).map(({ type, raw }, index) => type !== "space" && <Block key={index} text={raw} />)}
  </div>
));
