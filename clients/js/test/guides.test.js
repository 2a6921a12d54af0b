// Type-checks and runs the code in docs/guides/assistant.md and docs/guides/react.md, with Next.js
// stubbed out, and runs the commands in docs/guides/handlers.md.

import assert from "node:assert/strict";
import { spawn, spawnSync } from "node:child_process";
import { mkdir, mkdtemp, readFile, rm, symlink, writeFile } from "node:fs/promises";
import { dirname, join, resolve } from "node:path";
import { after, before, describe, test } from "node:test";
import { fileURLToPath } from "node:url";

import { scriptedModel } from "./support/assistant.js";
import { freePorts } from "./support/cluster.js";
import { binary, withoutCluster } from "./support/platform.js";
import { mount } from "./support/react.js";
import { startTokenNode } from "./support/token_node.js";
import { START_MS, until } from "./support/wait.js";
import { customProvider } from "ai";
import esbuild from "esbuild";
import { createElement } from "react";

const PACKAGE = fileURLToPath(new URL("..", import.meta.url));
/** Files that the guides assume already exist. */
const STUBS = {
  "app/auth.ts": "export const currentUser = async () => process.env.GUIDE_USER ?? 'alice';",
  "next.ts": "export const after = (task: Promise<unknown>) => {};",
  "tsconfig.json": JSON.stringify({
    compilerOptions: {
      ...{ strict: true, noEmit: true, skipLibCheck: true, jsx: "react-jsx", module: "preserve", types: ["node"] },
      paths: { "next/server": ["./next.ts"] },
    },
  }),
};
/** Sections of the assistant guide that examples/integrations/test/guides.test.ts checks instead. */
const INTEGRATIONS = ["Apps with their own database", "FastAPI and pydantic-ai", "assistant-ui"];

/**
 * Parses a guide into its text, the files it defines, and the lines of code it adds. A file marked
 * as an `alternative` adds no lines. The sections in `INTEGRATIONS` are left out.
 */
async function guide(name) {
  const sections = (await readFile(join(PACKAGE, "../../docs", name), "utf8")).split(/^(?=## )/m);
  const isIntegration = (section) => INTEGRATIONS.some((heading) => section.startsWith(`## ${heading}\n`));
  const text = sections.filter((section) => !isIntegration(section)).join("");
  const [files, added] = [{}, []];
  const blocks = text.matchAll(/^```(\w+) (file|alternative)=(\S+)\n(.*?)^```/gms);
  for (const [, language, kind, file, code] of blocks) {
    files[file] = language === "diff" ? code.replace(/^-.*\n|^[+ ]/gm, "") : code;
    if (kind === "file") added.push(...code.match(language === "diff" ? /^\+.+/gm : /^.+/gm));
  }
  return { text, files, added };
}

async function submit({ container }, text) {
  const input = await until("there is a form", () => container.querySelector("input"));
  // Call the prototype's setter, because React ignores values set through the element's own
  // property.
  Reflect.set(window.HTMLInputElement.prototype, "value", text, input);
  input.dispatchEvent(new window.Event("input", { bubbles: true }));
  container.querySelector("form").requestSubmit();
}

const shows = ({ container }, text) => until(`the page shows ${text}`, () => container.textContent === text);

function route(t, path, handle) {
  const { fetch } = globalThis;
  t.mock.method(globalThis, "fetch", (url, init) =>
    url === path ? handle(new Request(`http://localhost${path}`, init)) : fetch(url, init),
  );
}

describe("the guides", { skip: withoutCluster }, () => {
  let node, folder;
  before(async () => {
    node = await startTokenNode();
    // Create the folder inside the package, so that `ringpost` and the dev dependencies resolve.
    folder = await mkdtemp(join(PACKAGE, ".guides-"));
    const files = { ...STUBS, ...(await guide("guides/assistant.md")).files, ...(await guide("guides/react.md")).files };
    for (const [name, code] of Object.entries(files)) {
      await mkdir(dirname(join(folder, name)), { recursive: true });
      const withPorts = code.replace("localhost:7001", node.url).replace("localhost:7201", node.adminAddress);
      await writeFile(join(folder, name), withPorts);
    }
  });
  after(() => Promise.all([node?.stop(), folder && rm(folder, { recursive: true })]));

  async function load(name) {
    const [source, outfile] = [join(folder, name), join(folder, `${name}.mjs`)];
    await esbuild.build({ entryPoints: [source], outfile, bundle: true, format: "esm", packages: "external" });
    return import(outfile);
  }

  test("their code type-checks", () => {
    const { status, stdout } = spawnSync(join(PACKAGE, "node_modules/.bin/tsc"), ["-p", folder], { encoding: "utf8" });
    assert.equal(status, 0, stdout);
  });

  test("the assistant guide states the correct line count", async () => {
    const { text, added } = await guide("guides/assistant.md");
    assert.equal(added.length, Number(text.match(/\*\*(\d+) lines\*\*/)[1]));
  });

  for (const [name, file] of [["relay", "route.ts"], ["respond", "respond.ts"]]) {
    test(`the assistant's response continues across a reload with ${name}`, async (t) => {
      const { model, nextCall } = scriptedModel();
      const languageModels = { "your/model": model };
      globalThis.AI_SDK_DEFAULT_PROVIDER = customProvider({ languageModels });
      process.env.JWT_SECRET = node.secret;
      process.env.GUIDE_USER = `${name}-user`;
      t.after(() => delete process.env.GUIDE_USER);
      route(t, "/api/chat", (await load(`app/api/chat/${file}`)).POST);
      const { default: Page } = await load("app/page.tsx");
      const page = mount(t, await Page());
      await submit(page, "A story!");
      const call = (await nextCall()).say("Once");
      await shows(page, "User: A story!AI: Once");
      page.unmount();
      const reloaded = mount(t, await Page());
      await shows(reloaded, "User: A story!AI: Once");
      call.say(" upon a time").end();
      await shows(reloaded, "User: A story!AI: Once upon a time");
    });

    test(`the assistant's route rejects another user's room with ${name}`, async () => {
      await node.backend.addMember("chat:bob", "bob");
      const { POST } = await load(`app/api/chat/${file}`);
      const messages = [{ id: "m1", role: "user", parts: [{ type: "text", text: "Hi" }] }];
      const body = JSON.stringify({ id: "chat:bob", messages, trigger: "submit-message" });
      const response = await POST(new Request("http://localhost", { method: "POST", body }));
      assert.equal(response.status, 403);
    });
  }

  test("the React chat lists rooms, sends messages and marks them read only while visible", async (t) => {
    process.env.JWT_SECRET = node.secret;
    route(t, "/token", (await load("app/token/route.ts")).GET);
    await (await load("app/team.ts")).addToTeam("alice");
    await node.backend.send({ from: "cy", to: { room: "team" }, body: "Lunch?" });
    const page = mount(t, createElement((await load("app.tsx")).App, { user: "alice" }));
    await shows(page, "Our team (1)");
    page.container.querySelector("button").click();
    await submit(page, "Yes");
    await shows(page, "Our team (0)cy: Lunch?alice: Yes");

    Object.defineProperty(document, "hidden", { value: true, configurable: true });
    await node.backend.send({ from: "cy", to: { room: "team" }, body: "Now?" });
    await shows(page, "Our team (1)cy: Lunch?alice: Yescy: Now?");
    delete document.hidden;
    document.dispatchEvent(new window.Event("visibilitychange"));
    await shows(page, "Our team (0)cy: Lunch?alice: Yescy: Now?");
  });

  test("the auction answers signed calls, and its room message skips the caller", async (t) => {
    const [documented, ports] = [["7001", "7101", "7201", "7005"], await freePorts(4)];
    const localized = (text) => text.replace(/\b7[012]0[15]\b/g, (port) => ports[documented.indexOf(port)]);
    const { text, files } = await guide("guides/handlers.md");
    for (const [name, code] of Object.entries(files)) await writeFile(join(folder, name), localized(code));
    await symlink(resolve(binary), join(folder, "ringpost"));
    let output = "";
    function start(commands) {
      const env = { PATH: `${folder}:${dirname(process.execPath)}:${process.env.PATH}` };
      const shell = spawn("bash", ["-c", `${localized(commands)}\nwait`], { cwd: folder, env, detached: true });
      shell.stderr.resume();
      t.after(() => shell.exitCode ?? process.kill(-shell.pid, "SIGKILL"));
      return shell.stdout;
    }
    const post = (url, body, headers) => fetch(localized(url), { method: "POST", body: JSON.stringify(body), headers });

    const listen = "--listen 127.0.0.1:7001 --peer-listen 127.0.0.1:7101 --admin-listen 127.0.0.1:7201";
    start(text.match(/^```sh\n(.*?)^```/ms)[1].replace("ringpost dev", `$& ${listen}`)).resume();
    const headers = { "webhook-id": "m", "webhook-timestamp": Math.floor(Date.now() / 1000), "webhook-signature": `v1,${"A".repeat(43)}=` };
    const forge = () => post("http://127.0.0.1:7005", { action: "call", method: "bid", body: { amount: 99 } }, headers);
    assert.equal((await until("the backend listens", () => forge().catch(() => {}), START_MS)).status, 401);

    const [command, ...expected] = text.match(/^```console.*?\n\$ (.*?)\n```/ms)[1].split("\n");
    start(command).on("data", (data) => (output += data));
    await until("the last call fails", () => output.includes("bob fails"), START_MS);
    // Once both have received a later message, an echo would have arrived too.
    const message = { from: "a", to: { room: "lot:7" }, id: "m", body: { user: "cy", amount: 30 } };
    const sent = await post("http://127.0.0.1:7201/v1/send", message, { "content-type": "application/json" });
    assert.ok(sent.ok, await sent.text());
    const later = ["alice sees cy bid 30", "bob sees cy bid 30"];
    await until("the later message arrives", () => later.every((line) => output.includes(line)));
    assert.deepEqual(output.trim().split("\n").sort(), [...expected, ...later].sort());
  });

  test("the backend entry point does not import React", async () => {
    const entryPoints = [join(PACKAGE, "src/ai/backend.js")];
    const options = { entryPoints, bundle: true, format: "esm", packages: "external", write: false, metafile: true };
    const [{ imports }] = Object.values((await esbuild.build(options)).metafile.outputs);
    assert.deepEqual(new Set(imports.map(({ path }) => path)), new Set(["ai"]));
  });
});
