// Checks the files in deploy/proxy without Docker or Kubernetes, by running their nodes and probes
// as processes on loopback.

import assert from "node:assert/strict";
import { execFile, execFileSync } from "node:child_process";
import { once } from "node:events";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";

import { WebSocket } from "ws";
import { parse, parseAllDocuments } from "yaml";

import { colyseus, desk, socketIo, yjs } from "./examples.js";
import {
  agreement, freePorts, platform, PYTHON, read, ROOT, scratch, start, START_MS, until, withoutCurl,
  withoutJava, withoutPython,
} from "./harness.js";

const POD_IP = "10.1.2.3";
const IMAGE_VARIABLES = Object.fromEntries(
  [...read("deploy/proxy/Dockerfile").matchAll(/(RINGPOST_\w+)=(\S+)/g)].map((match) => match.slice(1)),
);
const skip = platform.withoutCluster || withoutCurl();

const { services } = parse(read("deploy/proxy/compose.yaml"), { merge: true });
const objects = parseAllDocuments(read("deploy/proxy/kubernetes.yaml")).map((it) => it.toJS());
const ofKind = (kind) => objects.find((object) => object.kind === kind);
const deployment = ofKind("Deployment").spec;

/** Parses a duration such as "3s" or "2m". */
function seconds(text) {
  const [, number, unit] = text.match(/^([\d.]+)(s|m)$/);
  return number * (unit === "m" ? 60 : 1);
}

/** Returns Compose's app and node with this number, in the same form as `kubernetesPod`. */
function composePod(number) {
  const [app, node] = [services[`app${number}`], services[`node${number}`]];
  const probe = ({ healthcheck: { test: [form, ...command], timeout } }) => {
    assert.equal(form, "CMD");
    return { command, timeoutSeconds: seconds(timeout) };
  };
  return {
    app: { env: app.environment, probes: [probe(app)] },
    node: { args: node.command, env: node.environment, readiness: probe(node) },
    secret: `/run/secrets/${node.secrets[0]}`,
  };
}

/** Returns the `app` and the `node`, and the path at which the node finds the cluster `secret`. */
function kubernetesPod() {
  const [app, node] = deployment.template.spec.containers;
  const expand = ({ name, value, valueFrom }) => {
    if (valueFrom) return [name, valueFrom.secretKeyRef ? "a secret" : POD_IP];
    return [name, value.replace("$(POD_IP)", POD_IP)];
  };
  const variablesOf = ({ env }) => Object.fromEntries(env.map(expand));
  const request = ({ port, path }) => {
    const { containerPort } = node.ports.find(({ name }) => name === port);
    return ["curl", "--fail", "--silent", `http://127.0.0.1:${containerPort}${path}`];
  };
  const probe = ({ exec, httpGet, timeoutSeconds = 1 }) => ({
    command: exec?.command ?? request(httpGet),
    timeoutSeconds,
  });
  return {
    app: { env: variablesOf(app), probes: [app.startupProbe, app.livenessProbe].map(probe) },
    node: {
      args: node.args,
      env: variablesOf(node),
      readiness: probe(node.readinessProbe),
      liveness: probe(node.livenessProbe),
    },
    secret: `${node.volumeMounts[0].mountPath}/cluster`,
  };
}

/** Returns the variables of a node's container and image, with a cluster secret that exists. */
function environment(t, { node, secret }) {
  assert.equal(node.env.RINGPOST_CLUSTER_SECRET_FILE, secret);
  const file = join(scratch(t), "cluster");
  writeFileSync(file, "0123456789abcdef".repeat(4));
  return { ...IMAGE_VARIABLES, ...node.env, RINGPOST_CLUSTER_SECRET_FILE: file };
}

/** Validates a node's settings with `--check`, asserts that they fit its app, and returns them. */
function check(t, pod) {
  const options = { env: environment(t, pod), encoding: "utf8" };
  const toml = execFileSync(platform.binary, [...pod.node.args, "--check"], options);
  const pairs = [...toml.matchAll(/^(\w+) = "(.*?)"/gm)].map((match) => match.slice(1));
  const settings = Object.fromEntries(pairs);

  assert.notEqual(settings.cluster ?? "ringpost", "ringpost");
  assert.equal(pod.app.env.HOST, "127.0.0.1");
  assert.equal(settings.upstream, `127.0.0.1:${pod.app.env.PORT}`);
  assert.ok(pod.app.env.DELIVERY_SECRET);
  // Probes and Prometheus come from outside. The app needs no API key as long as it uses loopback.
  assert.equal(settings.admin_listen, "0.0.0.0:7201");
  assert.equal(settings.api_keys_file, undefined);
  assert.equal(pod.app.env.ADMIN_URL, "http://127.0.0.1:7201");
  for (const { command } of pod.app.probes) {
    assert.equal(command.at(-1), `http://${settings.upstream}${settings.health_path}`);
  }
  return settings;
}

/** The longest time from SIGTERM until a node exits. */
const shutdownSeconds = (settings) => 10 + seconds(settings.handoff_delay);

/** Returns a copy of a pod in which every string has been passed through `change`. */
const rewrite = (pod, change) => JSON.parse(change(JSON.stringify(pod)));

/** Moves a pod to free ports on loopback, except that its peer port becomes `peer`. */
async function onLoopback(pod, peer) {
  const [app, clients, admin] = await freePorts(3);
  const ports = { 3000: app, 7001: clients, 7101: peer, 7201: admin };
  const env = { ...IMAGE_VARIABLES, ...pod.node.env };
  const moved = rewrite({ ...pod, node: { ...pod.node, env } }, (text) =>
    text
      .replace(/\b\d{4}\b/g, (port) => ports[port] ?? port)
      .replaceAll("0.0.0.0", "127.0.0.1")
      .replaceAll("/usr/local/bin/ringpost", platform.binary),
  );
  const { command } = moved.node.readiness;
  if (command[0] === platform.binary) command.push(`--node=http://127.0.0.1:${admin}`);
  return { ...moved, clients, admin };
}

/** Runs a probe once, and returns whether it passed within its timeout. */
function passes({ command: [program, ...args], timeoutSeconds }) {
  const options = { env: { PATH: process.env.PATH }, timeout: timeoutSeconds * 1000 };
  return new Promise((resolve) => execFile(program, args, options, (error) => resolve(!error)));
}

async function untilPasses(probe) {
  const pause = () => new Promise((resolve) => setTimeout(resolve, 250));
  const attempt = async () => (await passes(probe)) || pause();
  await until(`${probe.command.join(" ")} passes`, attempt, START_MS);
}

const startApp = (t, pod, { command, cwd, env }) =>
  start(t, command, { cwd, env: { ...env, ...pod.app.env } });

const startNode = (t, pod) =>
  start(t, [platform.binary, ...pod.node.args], { env: environment(t, pod) });

test("each Compose node has valid settings, and stops before its app", { skip }, (t) => {
  for (const number of [1, 2]) {
    const [node, app] = [services[`node${number}`], services[`app${number}`]];
    const settings = check(t, composePod(number));
    for (const service of [node, app]) assert.equal(service.network_mode, `service:pod${number}`);
    assert.equal(settings.advertise_peer, `pod${number}:${settings.peer_listen.split(":")[1]}`);
    assert.ok(node.environment.RINGPOST_SEEDS.split(",").includes(settings.advertise_peer));
    assert.deepEqual(node.depends_on, { [`app${number}`]: { condition: "service_healthy" } });
    assert.ok(seconds(node.stop_grace_period) > shutdownSeconds(settings));
  }
});

test("the Kubernetes sidecar has valid settings, and stops before its app", { skip }, (t) => {
  const pod = kubernetesPod();
  const settings = check(t, pod);

  const peers = objects.find(({ spec }) => spec.clusterIP === "None");
  assert.equal(pod.node.env.RINGPOST_SEEDS, `${peers.metadata.name}:${peers.spec.ports[0].port}`);
  assert.equal(settings.advertise_peer, `${POD_IP}:${peers.spec.ports[0].port}`);
  assert.deepEqual(peers.spec.selector, deployment.template.metadata.labels);
  assert.equal(peers.spec.publishNotReadyAddresses, true);
  const scraped = deployment.template.metadata.annotations["prometheus.io/port"];
  assert.equal(settings.admin_listen, `0.0.0.0:${scraped}`);

  const { containers, terminationGracePeriodSeconds } = deployment.template.spec;
  const [appDelay, nodeDelay] = containers.map(({ lifecycle }) => lifecycle.preStop.sleep.seconds);
  assert.ok(appDelay > nodeDelay + shutdownSeconds(settings));
  assert.ok(terminationGracePeriodSeconds > appDelay);
});

test("Kubernetes evicts one pod at a time, and starts a new pod before it stops one", () => {
  const budget = ofKind("PodDisruptionBudget").spec;
  assert.deepEqual(budget.selector, deployment.selector);
  assert.equal(budget.maxUnavailable, 1);
  assert.ok(deployment.replicas > budget.maxUnavailable);
  assert.equal(deployment.strategy.rollingUpdate.maxUnavailable, 0);
});

test("the manifest matches the schemas", { skip: withoutPython("kubernetes_validate") }, () => {
  const manifest = join(ROOT, "../../deploy/proxy/kubernetes.yaml");
  execFileSync(PYTHON, ["-m", "kubernetes_validate", "--strict", manifest], { stdio: "inherit" });
});

const EXAMPLES = {
  "the desk": { app: (t) => desk(t, "clustered"), skip: skip || withoutJava() },
  "Socket.IO": { app: () => socketIo, skip },
  Yjs: { app: () => yjs, skip },
  Colyseus: { app: () => colyseus, skip },
};
for (const [name, { app, skip }] of Object.entries(EXAMPLES)) {
  test(`the app's probes pass on ${name}, and fail while it hangs`, { skip }, async (t) => {
    const pod = kubernetesPod();
    pod.app.probes.push(...composePod(1).app.probes);
    const local = await onLoopback(pod);
    const running = startApp(t, local, app(t));
    for (const probe of local.app.probes) await untilPasses(probe);
    running.signal("SIGSTOP");
    assert.deepEqual(await Promise.all(local.app.probes.map(passes)), [false, false, false]);
  });
}

test("the first Kubernetes pod finds itself in DNS, and starts a ring", { skip }, async (t) => {
  const resolved = rewrite(kubernetesPod(), (text) =>
    text.replaceAll(POD_IP, "127.0.0.1").replaceAll("app-peers", "localhost"),
  );
  const pod = await onLoopback(resolved, ...(await freePorts(1)));
  startApp(t, pod, socketIo);
  startNode(t, pod);
  // A sole seed waits 10 s for other nodes, and must not be restarted meanwhile.
  await untilPasses(pod.node.liveness);
  assert.equal(await passes(pod.node.readiness), false);
  await untilPasses(pod.node.readiness);
  await agreement([pod.admin]);
  const metrics = await fetch(`http://127.0.0.1:${pod.admin}/metrics`);
  assert.match(await metrics.text(), /^ringpost_ready 1$/m);
});

test("the Compose nodes form a ring, and stop within their grace period", { skip }, async (t) => {
  const peers = await freePorts(2);
  const resolve = (text) => text.replace(/pod(\d):7101/g, (_, n) => `localhost:${peers[n - 1]}`);
  const pods = [];
  for (const [index, peer] of peers.entries()) {
    const pod = await onLoopback(rewrite(composePod(index + 1), resolve), peer);
    startApp(t, pod, yjs);
    pods.push({ ...pod, running: startNode(t, pod) });
  }
  for (const pod of pods) await untilPasses(pod.node.readiness);
  await agreement(pods.map((pod) => pod.admin));

  // These clients never answer a Close frame.
  for (let user = 0; user < 20; user++) {
    const socket = new WebSocket(`ws://127.0.0.1:${pods[user % 2].clients}/${user}?user=${user}`);
    t.after(() => socket.terminate());
    await once(socket, "open");
    socket.on("error", () => {}).pause();
  }
  const limit = shutdownSeconds(check(t, composePod(1)));
  const startedAt = performance.now();
  assert.deepEqual(await pods[0].running.stop("SIGTERM"), [0, null]);
  const elapsed = (performance.now() - startedAt) / 1000;
  t.diagnostic(`the node exited after ${elapsed.toFixed(1)} s`);
  assert.ok(elapsed < limit);
  assert.ok(await passes(pods[1].node.readiness));
});
