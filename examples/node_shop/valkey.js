// Gives the test file that imports it a Valkey cluster of its own, and sets VALKEY_URL and the like.
// The valkey.toml beside this file describes it, and valkey-bootstrap must be on the PATH.

import { spawn } from "node:child_process";
import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";

if (/^\s*url[-_]env\b/m.test(readFileSync(`${import.meta.dirname}/valkey.toml`, "utf8"))) {
  throw new Error("url_env does not reach these tests: remove it, and copy process.env.VALKEY_URL");
}

// Closing stdin releases the cluster, also if the test is killed.
const run = spawn(
  "valkey-bootstrap",
  ["run", "--quiet", "--reuse", "--config", "valkey.toml", "--", "valkey-bootstrap", "batch"],
  { cwd: import.meta.dirname, stdio: ["pipe", "pipe", "inherit"] },
);
const ended = new Promise((resolve) => {
  run.on("error", (error) => resolve(`cannot be started: ${error.message}`));
  run.on("close", (code, signal) => resolve(`has exited with ${code ?? signal}: see its output`));
});
run.stdin.on("error", () => {}); // the missing reply reports it
const replies = createInterface({ input: run.stdout })[Symbol.asyncIterator]();

// Node.js may exit without `release`, but not while it waits for a reply.
for (const handle of [run, run.stdin, run.stdout]) handle.unref();
function stayAliveFor(promise) {
  const timer = setInterval(() => {}, 1000);
  return promise.finally(() => clearInterval(timer));
}

// Runs a command of valkey-bootstrap on this file's cluster, and returns its stdout.
export async function cluster(...args) {
  if (run.stdin.writableEnded) throw new Error("the cluster was released: each test file needs its own process");
  run.stdin.write(`${JSON.stringify(args.map(String))}\n`);
  const line = await stayAliveFor(replies.next());
  if (line.done) throw new Error(`valkey-bootstrap ${await stayAliveFor(ended)}`);
  const reply = JSON.parse(line.value);
  if (reply.exit_code !== 0) {
    throw new Error(`valkey-bootstrap ${args.join(" ")} exited with ${reply.exit_code}:\n${reply.stderr}`);
  }
  return reply.stdout;
}

// Heals all faults, and restores the seed data.
export async function reset() {
  await cluster("reset");
}

// Leaves the cluster to the next test file. One with a fault would not be reused.
export async function release() {
  await cluster("heal").finally(() => run.stdin.end());
  await stayAliveFor(ended);
}

// Each mode sets only some of these. An inherited one would name your development cluster.
for (const name of ["VALKEY_CLUSTER_NODES", "VALKEY_REPLICAS", "VALKEY_SENTINELS"]) delete process.env[name];

// The values are quoted as for a shell.
for (const [, name, value] of (await cluster("status", "--output", "env")).matchAll(/^(\w+)=(.*)$/gm)) {
  process.env[name] = value.startsWith("'") ? value.slice(1, -1).replaceAll(`'"'"'`, "'") : value;
}
