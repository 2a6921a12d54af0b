import { Lexer } from "marked";
import { Component, memo } from "react";
import ReactMarkdown from "react-markdown";
import remarkGfm from "remark-gfm";

/** Far more than real text needs, and far less than overflows the stack of React or the browser. */
const DEPTH_MAX = 100;

/** A node in the syntax tree of either parser. */
type Tree = { type: string; children?: Tree[]; tokens?: Tree[]; items?: Tree[] };

function checkDepth({ children, tokens, items }: Tree, depth = 0) {
  if (depth > DEPTH_MAX) throw new RangeError("The Markdown is nested too deeply.");
  for (const child of children ?? tokens ?? items ?? []) checkDepth(child, depth + 1);
}

const plugins = [remarkGfm, () => (tree: Tree) => checkDepth(tree)];

// Model output is untrusted. HTML is rendered as text, and images are dropped because the model
// could leak the chat through an image URL.
const Block = memo(({ text }: { text: string }) => (
  <ReactMarkdown remarkPlugins={plugins} disallowedElements={["img"]}>{text}</ReactMarkdown>
));

/** Memoizes each block, so that a new token re-renders one paragraph, not the whole response. */
const Blocks = memo(({ text }: { text: string }) => {
  const blocks = new Lexer().blockTokens(text).filter(({ type }) => type !== "space");
  // Check early, because remark takes seconds to parse deeply nested blocks.
  for (const block of blocks) checkDepth(block);
  return blocks.map(({ raw }, index) => <Block key={index} text={raw} />);
});

/**
 * Falls back to plain text if rendering throws, as it does for 5,000 `>`. The response is stored,
 * so without this error boundary it would blank the page each time the chat is opened.
 */
export class Markdown extends Component<{ text: string }> {
  state = { hasFailed: false };

  static getDerivedStateFromError() {
    return { hasFailed: true };
  }

  render() {
    const { text } = this.props;
    if (this.state.hasFailed) return <p>{text}</p>;
    return <div className="markdown"><Blocks text={text} /></div>;
  }
}
