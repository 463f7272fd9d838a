// A shop that keeps its stock in a Valkey cluster. The whole process shares one client.

import { createCluster } from "redis";

// There is no default, which could lead the tests to a development cluster.
const addresses = process.env.VALKEY_CLUSTER_NODES?.split(",");
if (!addresses) {
  throw new Error("VALKEY_CLUSTER_NODES is not set");
}

export const client = createCluster({
  rootNodes: addresses.map((address) => ({ url: `redis://${address}` })),
  // Give up on a dead node after a second.
  defaults: { socket: { connectTimeout: 1000 } },
  // Ask the other nodes for the new primary when a lost one has not come back for this many milliseconds.
  topologyRefreshOnReconnectionAttemptStrategy: 100,
});
// Without a listener, a lost connection ends the program.
client.on("error", (error) => console.error(error.message));

export async function count(product) {
  return Number(await client.get(`stock:${product}`));
}

// Returns how many are left.
export function takeOne(product) {
  return client.decr(`stock:${product}`);
}
