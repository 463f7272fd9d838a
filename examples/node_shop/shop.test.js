import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { after, before, beforeEach, test } from "node:test";
import { promisify } from "node:util";

import { client, count, takeOne } from "./shop.js";

// Runs a command on the cluster of `run`, and returns its result.
async function cluster(...words) {
  const { stdout } = await promisify(execFile)("valkey-bootstrap", [...words, "--json"]);
  return JSON.parse(stdout);
}

before(() => client.connect());
after(() => client.destroy());
// Restore the data in seed.txt before each test. Without a name, `reset` accepts only a cluster that `run` created.
beforeEach(() => cluster("reset"));

for (const attempt of [1, 2]) {
  test(`every test begins with the seed data, attempt ${attempt}`, async () => {
    assert.equal(await count("tea"), 10);
    assert.equal(await takeOne("tea"), 9);
  });
}

// Returns the addresses that the application's own client takes for primaries.
function primariesInUse() {
  return client.masters.map((node) => node.address);
}

test("customers can buy after a primary has died", async (t) => {
  const { nodes } = await cluster("status");
  const addressOf = (node) => {
    // Containers announce an address of their own to clients. Local processes do not.
    const { announced, host } = nodes.find((each) => each.name === node).addresses;
    return announced ?? host;
  };
  const atFirst = primariesInUse();

  const fault = await cluster("kill", "--key", "stock:tea", "--promote");
  const [[dead, successor]] = Object.entries(fault.successors);
  assert.ok(atFirst.includes(addressOf(dead)));

  // node-redis learns of the new primary in the background.
  await t.waitFor(() => assert.ok(primariesInUse().includes(addressOf(successor))), { timeout: 30_000 });
  assert.equal(await takeOne("tea"), 9);

  await cluster("heal");
  assert.equal(await count("tea"), 9);
});
