// Checks the files in deploy/proxy without Docker, Kubernetes or systemd. It runs their commands,
// settings and probes unchanged, with each instance in a network namespace of its own.

import assert from "node:assert/strict";
import { execFile, execFileSync, spawn, spawnSync } from "node:child_process";
import { once } from "node:events";
import { readFileSync, writeFileSync } from "node:fs";
import { dirname, join, resolve } from "node:path";
import { suite, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { promisify } from "node:util";

import { parse, parseAllDocuments } from "yaml";

import { platform, PYTHON, read, ROOT, scratch, START_MS, until, withoutPython } from "./harness.js";

const REPOSITORY = join(ROOT, "../..");
const ROOMS = 20;
const INGRESS_PLACEHOLDER = "YOUR_INGRESS_ADDRESSES";

const succeeds = (program, ...args) => spawnSync(program, args).status === 0;
const skip = platform.withoutCluster;
const withoutSystemd = skip || platform.skip(!succeeds("systemd-analyze", "--version") && "install systemd");
const canIsolate = succeeds("unshare", "--net", "--pid", "--fork", "--mount-proc", "ip", "link");
const withoutNamespaces =
  skip || platform.skip(!(canIsolate && succeeds("curl", "--version")) && "needs root, iproute2 and curl");

/** Returns a file's lines, with continuations joined. */
const linesOf = (path) => read(path).replaceAll(/\\\n\s*/g, "").split("\n");
const valuesOf = (lines, prefix) => lines.filter((it) => it.startsWith(prefix)).map((it) => it.slice(prefix.length));
const variablesIn = (texts) => Object.fromEntries(texts.flatMap((it) => it.split(" ")).map((it) => it.split("=")));
const withOurBinary = (command) => command.with(0, resolve(platform.binary));

/** Parses a duration such as "3s", "2m" or "2min". */
function seconds(text) {
  const [, number, unit] = text.match(/^(\d+)(s|m|min)$/);
  return number * (unit === "s" ? 1 : 60);
}

const dockerfile = linesOf("deploy/proxy/Dockerfile");
const execForm = (name) => JSON.parse(valuesOf(dockerfile, `${name} `)[0].match(/\[.*/)[0]);
const image = {
  command: [...execForm("ENTRYPOINT"), ...execForm("CMD")],
  env: variablesIn(valuesOf(dockerfile, "ENV ")),
};

const objects = parseAllDocuments(read("deploy/proxy/kubernetes.yaml")).map((it) => it.toJS());
const ofKind = (kind) => objects.filter((object) => object.kind === kind);
const deployment = ofKind("Deployment")[0].spec;
const pod = deployment.template.spec;
const portOf = (name) => pod.containers[0].ports.find((port) => port.name === name).containerPort;

const unit = linesOf("deploy/proxy/app.service");
const directive = (name) => valuesOf(unit, `${name}=`)[0];

const urlOf = (address, port) => `http://${address.includes(":") ? `[${address}]` : address}:${port}`;
const curl = (...args) => ["curl", "--fail", "--silent", "--show-error", "--globoff", ...args];

// Each function returns what a platform does for an instance, given its index, its address, and the
// directory with the `cluster` secret. `names` resolve to it. A probe runs `inside` it or from afar.

function compose(index, _address, secrets) {
  const { services } = parse(read("deploy/proxy/compose.yaml"), { merge: true });
  assert.equal(Object.keys(services).length, 3);
  const [name, service] = Object.entries(services)[index];
  assert.equal(service.environment.RINGPOST_CLUSTER_SECRET_FILE, `/run/secrets/${service.secrets[0]}`);
  return {
    command: withOurBinary(image.command),
    env: { ...image.env, ...service.environment, RINGPOST_CLUSTER_SECRET_FILE: join(secrets, "cluster") },
    names: [name, ...service.networks.default.aliases],
    port: service.ports[0].split(":").at(-1),
    readiness: { inside: true, command: withOurBinary(execForm("HEALTHCHECK")) },
    graceSeconds: seconds(service.stop_grace_period),
  };
}

function kubernetes(_index, address, secrets, ingress = "10.1.2.4,fd00:1::4") {
  const [container] = pod.containers;
  assert.equal(container.command, undefined);
  const env = { ...image.env };
  for (const { name, value, valueFrom } of container.env) {
    if (valueFrom) assert.equal(valueFrom.fieldRef.fieldPath, "status.podIP");
    const expanded = value?.replace(/\$\((\w+)\)/g, (_, earlier) => env[earlier]) ?? address;
    env[name] = expanded.replace(container.volumeMounts[0].mountPath, secrets).replace(INGRESS_PLACEHOLDER, ingress);
  }
  const probe = ({ httpGet: { port, path }, timeoutSeconds }) => ({
    command: curl("--max-time", `${timeoutSeconds}`, urlOf(address, portOf(port)) + path),
  });
  const backend = ofKind("Ingress")[0].spec.rules[0].http.paths[0].backend.service;
  const service = ofKind("Service").find(({ metadata }) => metadata.name === backend.name).spec;
  return {
    command: withOurBinary(image.command),
    env,
    names: [ofKind("Service").find(({ spec }) => spec.clusterIP === "None").metadata.name],
    port: portOf(service.ports.find(({ name }) => name === backend.port.name).targetPort),
    startup: probe(container.startupProbe),
    readiness: probe(container.readinessProbe),
    liveness: probe(container.livenessProbe),
    graceSeconds: pod.terminationGracePeriodSeconds - container.lifecycle.preStop.sleep.seconds,
    isBehindIngress: true,
  };
}

function systemd(index, address, secrets) {
  const host = `app${index + 1}.example`;
  const env = variablesIn(valuesOf(unit, "Environment=").map((it) => it.replace("%H", host)));
  env.TMPDIR = secrets;
  assert.match(directive("LoadCredential"), /^cluster:/);
  return {
    command: withOurBinary(directive("ExecStart").replace("${CREDENTIALS_DIRECTORY}", secrets).split(" ")),
    env,
    names: [host],
    port: env.RINGPOST_LISTEN.split(":").at(-1),
    readiness: { command: curl(`${urlOf(address, env.RINGPOST_ADMIN_LISTEN.split(":").at(-1))}/readyz`) },
    graceSeconds: seconds(directive("TimeoutStopSec")),
  };
}

function secretsDirectory(t) {
  const directory = scratch(t);
  writeFileSync(join(directory, "cluster"), "0123456789abcdef".repeat(4));
  return directory;
}

for (const describe of [compose, kubernetes, systemd]) {
  test(`the settings for ${describe.name} are valid, and leave the app time to save`, { skip }, (t) => {
    const { command, env, graceSeconds } = describe(0, "10.1.2.3", secretsDirectory(t));
    const [program, ...args] = command.toSpliced(command.indexOf("--"), 0, "--check");
    const toml = execFileSync(program, args, { env: { ...env, PATH: process.env.PATH }, encoding: "utf8" });
    assert.match(toml, /^cluster = "app"/m);
    assert.ok(graceSeconds >= 100);
  });
}

test("a pod does not start until its trusted proxies are set", { skip }, (t) => {
  const { command, env } = kubernetes(0, "10.1.2.3", secretsDirectory(t), INGRESS_PLACEHOLDER);
  const [program, ...args] = command.toSpliced(command.indexOf("--"), 0, "--check");
  const { status, stderr } = spawnSync(program, args, { env: { ...env, PATH: process.env.PATH }, encoding: "utf8" });
  assert.notEqual(status, 0);
  assert.match(stderr, /trusted.proxies/i);
});

test("a state that a node writes to its temporary directory outlasts the container or service", () => {
  const { services, volumes } = parse(read("deploy/proxy/compose.yaml"), { merge: true });
  const mounts = Object.values(services).flatMap((service) => service.volumes);
  assert.deepEqual(mounts, Object.keys(volumes).map((name) => `${name}:/tmp`));
  assert.equal(mounts.length, 3);
  const { name } = pod.containers[0].volumeMounts.find(({ mountPath }) => mountPath === "/tmp");
  assert.ok(pod.volumes.some((volume) => volume.name === name));
  assert.equal(directive("Environment=TMPDIR"), `%S/${directive("StateDirectory")}`);
});

test("the seeds in Kubernetes include every pod, also one that is starting or terminating", () => {
  const peers = ofKind("Service").find(({ spec }) => spec.clusterIP === "None").spec;
  assert.deepEqual(peers.selector, deployment.template.metadata.labels);
  assert.equal(peers.publishNotReadyAddresses, true);
  assert.equal(deployment.template.metadata.annotations["prometheus.io/port"], `${portOf("admin")}`);
});

test("Kubernetes evicts one of three pods at a time, and starts a new pod before it stops one", () => {
  const budget = ofKind("PodDisruptionBudget")[0].spec;
  assert.deepEqual(budget.selector, deployment.selector);
  assert.equal(budget.maxUnavailable, 1);
  assert.equal(deployment.replicas, 3);
  assert.equal(deployment.strategy.rollingUpdate.maxUnavailable, 0);
});

test("the manifest matches the schemas", { skip: withoutPython("kubernetes_validate") }, () => {
  const manifest = join(REPOSITORY, "deploy/proxy/kubernetes.yaml");
  execFileSync(PYTHON, ["-m", "kubernetes_validate", "--strict", manifest], { stdio: "inherit" });
});

test("systemd signals only Ringpost, hears from the node, and always restarts it", () => {
  const expected = { KillMode: "mixed", Type: "notify", NotifyAccess: "all", Restart: "always" };
  for (const [name, value] of Object.entries(expected)) assert.equal(directive(name), value, name);
});

test("systemd accepts the unit", { skip: withoutSystemd }, (t) => {
  const file = join(scratch(t), "app.service");
  writeFileSync(file, read("deploy/proxy/app.service").replace("/usr/bin/ringpost", resolve(platform.binary)));
  const { status, stderr } = spawnSync("systemd-analyze", ["verify", file], { encoding: "utf8" });
  assert.equal(status, 0, stderr);
  // An unknown directive is only a warning.
  assert.doesNotMatch(stderr, /app\.service/);
});

const IPV4 = { name: "IPv4", addressOf: (host) => `10.1.2.${host + 1}`, suffix: "/24" };
const IPV6 = { name: "IPv6", addressOf: (host) => `fd00:1::${host + 1}`, suffix: "/64 nodad" };
/** The host that probes the instances 0 to 2, and sends them requests as a load balancer would. */
const GATEWAY = 3;
let networks = 0;

/** Connects four network namespaces with one address family. Returns their names. */
function network(t, family) {
  const id = `ringpost-deploy-${process.pid}-${networks++}`;
  const names = [0, 1, 2, GATEWAY].map((host) => `${id}-${host}`);
  const ip = (host, line) => execFileSync("ip", ["-n", names[host], ...line.split(" ")]);
  for (const name of names) {
    execFileSync("ip", ["netns", "add", name]);
    t.after(() => execFileSync("ip", ["netns", "delete", name]));
    // As in many IPv4 containers, even ::1 is missing.
    const disable = "echo 1 > /proc/sys/net/ipv6/conf/all/disable_ipv6";
    if (family === IPV4) execFileSync("ip", ["netns", "exec", name, "sh", "-c", disable]);
  }
  ip(GATEWAY, "link add eth0 type bridge");
  for (const [host, name] of names.entries()) {
    if (host !== GATEWAY) {
      ip(GATEWAY, `link add port${host} type veth peer name eth0 netns ${name}`);
      ip(GATEWAY, `link set port${host} master eth0 up`);
    }
    ip(host, `address add ${family.addressOf(host)}${family.suffix} dev eth0`);
    for (const device of ["lo", "eth0"]) ip(host, `link set ${device} up`);
  }
  return names;
}

/** Starts an instance as PID 1, with its own /etc/hosts. Returns a function that sends it SIGTERM. */
function startInstance(t, namespace, { command, env }, directory) {
  const container = ["unshare", "--pid", "--kill-child", "--mount-proc"];
  const withHosts = ["sh", "-c", 'mount --bind "$STORE/hosts" /etc/hosts && exec "$@"', "sh"];
  const child = spawn("ip", ["netns", "exec", namespace, ...container, ...withHosts, ...command], {
    cwd: join(REPOSITORY, "tests/image"),
    env: { ...env, STORE: directory, PATH: `${dirname(process.execPath)}:${process.env.PATH}` },
  });
  let output = "";
  for (const stream of [child.stdout, child.stderr]) stream.on("data", (text) => (output += text));
  const exit = once(child, "exit");
  t.after(async () => {
    child.kill("SIGKILL");
    await exit;
    if (!t.passed) t.diagnostic(`${namespace}\n${output.slice(-3000)}`);
  });
  return () => {
    // `unshare` forwards no signals.
    process.kill(parseInt(readFileSync(`/proc/${child.pid}/task/${child.pid}/children`, "utf8")), "SIGTERM");
    return exit;
  };
}

async function restartEachInstance(t, describe, family) {
  const namespaces = network(t, family);
  const directory = secretsDirectory(t);
  const instances = [0, 1, 2].map((host) => describe(host, family.addressOf(host), directory));
  const hosts = instances.map(({ names }, host) => `${family.addressOf(host)} ${names.join(" ")}\n`);
  writeFileSync(join(directory, "hosts"), hosts.join(""));

  const run = (host, command) =>
    promisify(execFile)("ip", ["netns", "exec", namespaces[host], ...command], { env: { PATH: process.env.PATH } });
  const passes = (host, { inside, command }) => run(inside ? host : GATEWAY, command).then(Boolean, () => false);
  async function untilProbe(host, name, expected) {
    const probe = instances[host][name];
    const attempt = async () => (await passes(host, probe)) === expected || sleep(200);
    if (probe) await until(`the ${name} probe of instance ${host} is ${expected}`, attempt, START_MS);
  }
  async function start(host) {
    instances[host].stop = startInstance(t, namespaces[host], instances[host], directory);
    for (const name of ["startup", "readiness", "liveness"]) await untilProbe(host, name, true);
  }

  let expectedVisits = 0;
  async function visitRooms(host) {
    const { port, isBehindIngress } = instances[host];
    const forwarded = ["--header", "X-Forwarded-Proto: https", "--header", "X-Forwarded-For: 203.0.113.7"];
    const urls = Array.from({ length: ROOMS }, (_, room) => `${urlOf(family.addressOf(host), port)}/?room=${room}`);
    const { stdout } = await run(GATEWAY, curl("--write-out", "\n", ...forwarded, ...urls));
    const responses = stdout.trim().split("\n").map((line) => JSON.parse(line));
    assert.deepEqual(responses.map((it) => it.visits), Array(ROOMS).fill(++expectedVisits));
    for (const { headers, listensOn } of responses) {
      assert.equal(listensOn, "127.0.0.1");
      assert.equal(headers["x-forwarded-proto"], isBehindIngress ? "https" : "http");
      const [client] = headers["x-forwarded-for"].split(",");
      assert.equal(client, isBehindIngress ? "203.0.113.7" : family.addressOf(GATEWAY));
    }
  }

  await Promise.all([0, 1, 2].map(start));
  for (const host of [0, 1, 2]) await visitRooms(host);
  for (const [host, { liveness }] of instances.entries()) {
    const exit = instances[host].stop();
    await untilProbe(host, "readiness", false);
    // The app takes a second to save, and must not be killed meanwhile.
    if (liveness) assert.ok(await passes(host, liveness));
    assert.deepEqual(await exit, [0, null]);
    await visitRooms((host + 1) % 3);
    await start(host);
    await visitRooms(host);
  }
}

suite("three instances keep every room through a rolling deploy", { concurrency: true }, () => {
  for (const [describe, family] of [[compose, IPV4], [kubernetes, IPV4], [kubernetes, IPV6], [systemd, IPV6]]) {
    const options = { skip: withoutNamespaces, timeout: 3 * START_MS };
    test(`on ${describe.name}, with only ${family.name}`, options, (t) => restartEachInstance(t, describe, family));
  }
});
