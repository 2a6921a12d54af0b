// The page: some users of a support desk, and the cluster that it runs on.

import { cluster, watch } from "./cluster.js";
import { NAMES, titles } from "./desk.js";
import { byId, enable, isEnabled, say } from "./dom.js";
import { drawNodes, listenForNodes } from "./nodes.js";
import { Pane } from "./pane.js";
import { drawRing } from "./ring.js";
import { listenForTraffic } from "./traffic.js";

/** @type {Pane[]} */
const panes = [];

function addUser() {
  const pane = new Pane(NAMES[panes.length]);
  panes.push(pane);
  enable(byId("add-user"), panes.length < NAMES.length);
}

function draw() {
  const rooms = [...new Set(panes.flatMap(({ room }) => room ?? []))];
  drawNodes([...rooms, ...panes.map(({ user }) => user)]);
  drawRing(panes, rooms);
  for (const pane of panes) pane.draw();
}

byId("add-user").addEventListener("click", () => {
  if (!isEnabled(byId("add-user"))) return;
  addUser();
  byId("panes").lastElementChild.scrollIntoView({ block: "nearest" });
  say(`${panes.at(-1)?.user} is there`);
});
addEventListener("pagehide", () => panes.forEach((pane) => pane.client.close()));
document.addEventListener("visibilitychange", draw);
listenForNodes();
await watch(() => [...NAMES, ...titles.keys()], draw);
if (cluster.answers) {
  addUser();
  addUser();
  draw();
  listenForTraffic(panes);
}
