import assert from "node:assert/strict";
import { after, before, beforeEach, test } from "node:test";

import { release, reset } from "./valkey.cjs"; // sets the environment variables that shop.js reads
import { client, count, takeOne } from "./shop.js";

before(() => client.connect());
beforeEach(reset);
after(() => client.destroy());
after(release);

for (const attempt of [1, 2]) {
  test(`every test begins with the seed data, attempt ${attempt}`, async () => {
    assert.equal(await count("tea"), 10);
    assert.equal(await takeOne("tea"), 9);
  });
}
