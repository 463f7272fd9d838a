name: Valkey cluster
description: Starts a Valkey or Redis cluster, standalone servers or Sentinels for a job and waits for readiness.
branding:
  icon: database
  color: purple

inputs:
  version:
    description: Server to run. A Valkey version such as 8.1, a Redis version such as redis-8, or a tagged image.
    default: "9.1"
  mode:
    description: Deployment mode, one of cluster, standalone or sentinel. Defaults to cluster.
    default: ""
  nodes:
    description: Total number of primaries and replicas, excluding Sentinels. Defaults to 6 for a cluster.
    default: ""
  replicas:
    description: Number of replicas per primary. Defaults to 1 in a cluster of 6 or more, 2 with Sentinels, otherwise 0.
    default: ""
  password:
    description: Cluster password. Authentication is disabled by default.
    default: ""
  set:
    description: Server settings as KEY=VALUE, one per line.
    default: ""
  data:
    description: Seed data files or directories to load, one per line, relative to the workspace.
    default: ""
  port:
    description: Port of the first node, or auto. Defaults to 6379, or the next free ports.
    default: ""
  name:
    description: Name of the cluster, unique among a runner's concurrent jobs. Defaults to valkey, which must not exist.
    default: ""
  sentinels:
    description: Number of Sentinels. Defaults to 3.
    default: ""
  quorum:
    description: Number of Sentinels that must agree that the primary is down. Defaults to a majority.
    default: ""
  sentinel-port:
    description: Port of the first Sentinel, or auto. Defaults to 26379, or the next free ports.
    default: ""
  primary-name:
    description: Name under which the Sentinels monitor the primary. Defaults to mymaster.
    default: ""
  sentinel-set:
    description: Sentinel settings as KEY=VALUE, one per line.
    default: ""
  sentinel-auth:
    description: Set to true to require the password on the Sentinels as well as on the servers.
    default: ""

outputs:
  url:
    description: URL of the first cluster node or the primary, without the password, such as redis://127.0.0.1:6379.
    value: ${{ steps.cluster.outputs.url }}
  host:
    description: The host of that URL.
    value: ${{ steps.cluster.outputs.host }}
  port:
    description: The port of that URL.
    value: ${{ steps.cluster.outputs.port }}
  nodes:
    description: All servers as a comma-separated HOST:PORT list. Outside cluster mode, the primary comes first.
    value: ${{ steps.cluster.outputs.nodes }}
  replicas:
    description: The replicas in the same format. Empty for a cluster.
    value: ${{ steps.cluster.outputs.replicas }}
  sentinels:
    description: The Sentinels in the same format. Empty without Sentinels.
    value: ${{ steps.cluster.outputs.sentinels }}
  primary-name:
    description: The name under which the Sentinels monitor the primary. Empty without Sentinels.
    value: ${{ steps.cluster.outputs.primary-name }}

runs:
  using: composite
  steps:
    - id: cluster
      shell: bash
      # Inputs are passed as variables, so that the shell never reads them as code.
      env:
        INPUT_VERSION: ${{ inputs.version }}
        INPUT_MODE: ${{ inputs.mode }}
        INPUT_NODES: ${{ inputs.nodes }}
        INPUT_REPLICAS: ${{ inputs.replicas }}
        INPUT_PASSWORD: ${{ inputs.password }}
        INPUT_SET: ${{ inputs.set }}
        INPUT_DATA: ${{ inputs.data }}
        INPUT_PORT: ${{ inputs.port }}
        INPUT_NAME: ${{ inputs.name }}
        INPUT_SENTINELS: ${{ inputs.sentinels }}
        INPUT_QUORUM: ${{ inputs.quorum }}
        INPUT_SENTINEL_PORT: ${{ inputs.sentinel-port }}
        INPUT_PRIMARY_NAME: ${{ inputs.primary-name }}
        INPUT_SENTINEL_SET: ${{ inputs.sentinel-set }}
        INPUT_SENTINEL_AUTH: ${{ inputs.sentinel-auth }}
      run: bash "$GITHUB_ACTION_PATH/scripts/action"
