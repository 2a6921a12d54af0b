// The scripted model's responses, selected by a keyword in the user's message or by the tool that
// just returned.

import type { LanguageModelV4Prompt } from "@ai-sdk/provider";

import { type Tools, TRAINS } from "../tools.ts";

/** Text to stream, optionally followed by a tool call or an error. */
export type Step = { text: string; tokensPerS?: number; tool?: keyof Tools; input?: object; error?: string };

const CITIES = ["Lisbon", "Madrid", "Lyon", "Zurich", "Milan", "Ljubljana", "Vienna", "Prague", "Berlin", "Paris"];
const MORNINGS = ["the covered market", "the old town", "the botanical garden", "the cathedral", "the flea market"];
const EVENINGS = ["a concert in a courtyard", "dinner where the locals queue", "the sunset from the nearest hill"];

function itinerary(firstDay: number, lastDay: number) {
  let text = "";
  for (let day = firstDay; day <= lastDay; day++) {
    text += `### Day ${day}: ${CITIES[Math.floor((day - 1) / 3) % CITIES.length]}\n\n`;
    text += `Have an early coffee, and walk to **${MORNINGS[day % MORNINGS.length]}** before it gets busy. `;
    text += "After lunch take any tram to the end of its line, and find your way back through the side streets. ";
    text += `Keep the evening free for ${EVENINGS[day % EVENINGS.length]}, and be in bed in time for the train.\n\n`;
  }
  return text;
}

/** The text before and after the slow tool call, over 20,000 tokens in total. */
export const YEAR = [itinerary(1, 200), `${itinerary(201, 365)}That is your year. Have a good journey!`];

export const PACKING = `Pack light: you will carry it up the steps of many stations.

1. **Layers.** It can be ten degrees colder north of the Alps than on the lakes.
2. **Shoes for cobblestones,** and something that covers your shoulders in churches.
3. **Your passport.** Switzerland is not in the EU, and there are checks on the train.
4. **A slim plug with two pins.** It fits the sockets of both countries.
5. **A bottle.** Zurich and Milan have drinking fountains on many corners.

Leave some room for the way home. Nobody returns from Milan with less than they brought.`;

const TIMETABLE = `| Train | Leaves | Arrives | Fare |
| --- | --- | --- | --: |
${TRAINS.map(({ train, leaves, arrives, euros }) => `| ${train} | ${leaves} | ${arrives} | €${euros} |`).join("\n")}

I would take the **09:33**. It is the cheapest, and you are in Milan for lunch. Shall I book it?`;

/** Overflows the stack of a recursive Markdown parser. */
export const NESTED = `${">".repeat(5000)} That was a deep quote.`;

const HELP = `I am a scripted model, and know only a few lines. Ask me to **find a train**, **book** it, say what to \
**pack**, plan a **summer** or a **year**, get a **person**, or **fail**.

For a real model, start the example like this:

\`\`\`sh
MODEL=NAME OPENAI_BASE_URL=URL OPENAI_API_KEY=KEY npm start
\`\`\``;

const SEARCH = { from: "Zurich", to: "Milan", day: "Friday" };
const TICKET = { train: "EC 15", route: "Zurich to Milan", leaves: "Friday, 09:33", euros: 34 };

const AFTER_QUESTION: [RegExp, Step][] = [
  [/\b(person|human|agent)/i, { text: "Of course. I will get a colleague.", tool: "handOver" }],
  [/\b(book|yes\b)/i, { text: "There is a window seat left on the lake side.", tool: "bookTrain", input: TICKET }],
  [/\byear/i, { text: YEAR[0], tokensPerS: 600, tool: "askHotels", input: { route: "Lisbon to Paris" } }],
  [/\bhotel/i, { text: "Let me ask.", tool: "askHotels", input: { route: "Zurich to Milan" } }],
  [/\bquote/i, { text: NESTED }],
  // These two stream slowly, which leaves time to press Stop or leave the chat.
  [/\bsummer/i, { text: itinerary(1, 92) }],
  [/\bpack/i, { text: PACKING, tokensPerS: 8 }],
  [/\btrain/i, { text: "Let me look at Friday's timetable.", tool: "searchTrains", input: SEARCH }],
  [/\bfail/i, { text: "This is what it looks like when a model fails in the middle of a", error: "a scripted failure" }],
];

const AFTER_TOOL: Record<string, Step> = {
  searchTrains: { text: TIMETABLE },
  askHotels: { text: YEAR[1], tokensPerS: 600 },
  bookTrain: { text: "You are booked: **coach 4, seat 61**. Have a good journey!" },
  handOver: { text: "Sam has this chat now and can read all of it, so you won't have to repeat anything." },
};

export function nextStep(prompt: LanguageModelV4Prompt): Step {
  const last = prompt.at(-1);
  for (const part of last && last.role !== "system" ? last.content : []) {
    if (part.type === "text") return AFTER_QUESTION.find(([words]) => words.test(part.text))?.[1] ?? { text: HELP };
    if (part.type === "tool-result") {
      return part.output.type === "json" ? AFTER_TOOL[part.toolName] : { text: "All right, I have not done that." };
    }
  }
  return { text: HELP };
}
