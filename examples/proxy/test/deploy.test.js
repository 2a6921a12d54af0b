// Checks the files in deploy/proxy without Docker or Kubernetes.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { writeFileSync } from "node:fs";
import { join } from "node:path";
import { test } from "node:test";

import { parse, parseAllDocuments } from "yaml";

import { platform, PYTHON, read, ROOT, scratch, withoutPython } from "./harness.js";

/** A node closes its connections and exits within this time of SIGTERM. */
const SHUTDOWN_SECONDS = 7;
const skip = platform.withoutCluster;

/**
 * Runs a container's arguments with `--check`, in exactly its environment and the image's. `secret`
 * is the path at which the container finds the cluster secret. Returns the effective settings.
 */
function check(t, args, variables, secret) {
  const image = [...read("Dockerfile").matchAll(/(RINGPOST_\w+)=(\S+)/g)];
  const env = { ...Object.fromEntries(image.map((match) => match.slice(1))), ...variables };
  assert.equal(env.RINGPOST_CLUSTER_SECRET_FILE, secret);
  env.RINGPOST_CLUSTER_SECRET_FILE = join(scratch(t), "cluster");
  writeFileSync(env.RINGPOST_CLUSTER_SECRET_FILE, "0123456789abcdef".repeat(4));
  const toml = execFileSync(platform.binary, [...args, "--check"], { env, encoding: "utf8" });
  const pairs = [...toml.matchAll(/^(\w+) = "(.*?)"/gm)].map((match) => match.slice(1));
  return Object.fromEntries(pairs);
}

/** Asserts that an app with these variables and its node find each other on loopback. */
function assertPaired(app, settings) {
  assert.equal(app.HOST, "127.0.0.1");
  assert.equal(settings.upstream, `127.0.0.1:${app.PORT}`);
  assert.equal(app.ADMIN_URL, `http://${settings.admin_listen}`);
  // `ringpost health` uses this address by default.
  assert.equal(settings.admin_listen, "127.0.0.1:7201");
}

test("each Compose node has valid settings, and stops before its app", { skip }, (t) => {
  const { services } = parse(read("deploy/proxy/compose.yaml"), { merge: true });
  for (const number of [1, 2]) {
    const [node, app] = [services[`node${number}`], services[`app${number}`]];
    const settings = check(t, node.command, node.environment, `/run/secrets/${node.secrets[0]}`);
    assertPaired(app.environment, settings);
    for (const service of [node, app]) assert.equal(service.network_mode, `service:pod${number}`);
    assert.equal(settings.advertise_peer, `pod${number}:${settings.peer_listen.split(":")[1]}`);
    assert.ok(node.environment.RINGPOST_SEEDS.split(",").includes(settings.advertise_peer));
    assert.deepEqual(node.depends_on, [`app${number}`]);
    assert.ok(parseInt(node.stop_grace_period) > SHUTDOWN_SECONDS);
  }
});

test("the Kubernetes sidecar has valid settings, and stops before its app", { skip }, (t) => {
  const objects = parseAllDocuments(read("deploy/proxy/kubernetes.yaml")).map((it) => it.toJS());
  const pod = objects.find(({ kind }) => kind === "Deployment").spec.template.spec;
  const [app, node] = pod.containers;
  const expand = ({ name, value }) => [name, value?.replace("$(POD_IP)", "10.1.2.3")];
  const variablesOf = ({ env }) => Object.fromEntries(env.map(expand));
  const variables = variablesOf(node);
  const settings = check(t, node.args, variables, `${node.volumeMounts[0].mountPath}/cluster`);
  assertPaired(variablesOf(app), settings);

  const peers = objects.find(({ spec }) => spec.clusterIP === "None");
  assert.equal(variables.RINGPOST_SEEDS, `${peers.metadata.name}:${peers.spec.ports[0].port}`);
  assert.equal(settings.advertise_peer, `10.1.2.3:${peers.spec.ports[0].port}`);
  assert.equal(peers.spec.publishNotReadyAddresses, true);

  const delayOf = (container) => container.lifecycle.preStop.sleep.seconds;
  assert.ok(delayOf(app) > delayOf(node) + SHUTDOWN_SECONDS);
  assert.ok(pod.terminationGracePeriodSeconds > delayOf(app));
});

test("the manifest matches the schemas", { skip: withoutPython("kubernetes_validate") }, () => {
  const manifest = join(ROOT, "../../deploy/proxy/kubernetes.yaml");
  execFileSync(PYTHON, ["-m", "kubernetes_validate", "--strict", manifest], { stdio: "inherit" });
});
