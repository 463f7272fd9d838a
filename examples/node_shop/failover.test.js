import assert from "node:assert/strict";
import { after, before, beforeEach, test } from "node:test";

import { cluster, release, reset } from "./valkey.cjs"; // sets the environment variables that shop.js reads
import { client, count, takeOne } from "./shop.js";

before(() => client.connect());
beforeEach(reset);
after(() => client.destroy());
after(release);

// Returns the addresses that the application's own client takes for primaries.
function primariesInUse() {
  return client.masters.map((node) => node.address);
}

test("customers can buy after a primary has died", async (t) => {
  const { nodes } = JSON.parse(await cluster("status", "--json"));
  const addressOf = (node) => {
    // Containers announce an address of their own to clients. Local processes do not.
    const { announced, host } = nodes.find((each) => each.name === node).addresses;
    return announced ?? host;
  };
  const atFirst = primariesInUse();

  const fault = JSON.parse(await cluster("kill", "--key", "stock:tea", "--promote", "--json"));
  const [[dead, successor]] = Object.entries(fault.successors);
  assert.ok(atFirst.includes(addressOf(dead)));

  // node-redis learns of the new primary in the background.
  await t.waitFor(() => assert.ok(primariesInUse().includes(addressOf(successor))), { timeout: 30_000 });
  assert.equal(await takeOne("tea"), 9);

  await cluster("heal");
  assert.equal(await count("tea"), 9);
});
