// Demo page entry point: a chat pane for each support desk user, next to the cluster serving them.

import { cluster, watch } from "./cluster.js";
import { NAMES, titles } from "./desk.js";
import { announce, byId, isEnabled, setEnabled } from "./dom.js";
import { bindAddNodeButton, drawNodes } from "./nodes.js";
import { Pane } from "./pane.js";
import { drawRing } from "./ring.js";
import { startTraffic } from "./traffic.js";

/** @type {Pane[]} */
const panes = [];

function addUser() {
  const pane = new Pane(NAMES[panes.length]);
  panes.push(pane);
  setEnabled(byId("add-user"), panes.length < NAMES.length);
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
  announce(`${panes.at(-1)?.user} joined`);
});
addEventListener("pagehide", () => panes.forEach((pane) => pane.client.close()));
document.addEventListener("visibilitychange", draw);
bindAddNodeButton();
await watch(() => [...NAMES, ...titles.keys()], draw);
if (cluster.isReachable) {
  addUser();
  addUser();
  draw();
  startTraffic(panes);
}
