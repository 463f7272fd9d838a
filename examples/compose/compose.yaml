# docker compose up --detach --wait
# A cluster, a standalone server and a Sentinel group for the other services of this file.
services:
  # Cluster clients connect to cluster:6379.
  cluster:
    image: valkey-bootstrap:9.1
    environment:
      VALKEY_BOOTSTRAP_ANNOUNCE_HOST: cluster

  # Clients connect to cache:6379.
  cache:
    image: valkey-bootstrap:9.1
    command: ["--set=maxmemory=64mb", "--set=maxmemory-policy=allkeys-lru"]
    environment:
      VALKEY_BOOTSTRAP_MODE: standalone

  # Sentinel clients ask queue:26379 for mymaster.
  queue:
    image: valkey-bootstrap:9.1
    environment:
      VALKEY_BOOTSTRAP_MODE: sentinel
      VALKEY_BOOTSTRAP_ANNOUNCE_HOST: queue
