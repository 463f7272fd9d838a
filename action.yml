name: Valkey cluster
description: Starts a Valkey or Redis cluster, plain servers or Sentinels for a job, and returns when they are ready.
branding:
  icon: database
  color: purple

inputs:
  version:
    description: The server. A version of Valkey such as 8.1, one of Redis such as redis-8, or an image with its tag.
    default: "9.1"
  mode:
    description: cluster, standalone for a plain primary, or sentinel for one under Sentinels. By default cluster.
    default: ""
  nodes:
    description: Number of nodes, primaries and replicas together, without Sentinels. By default 6 for a cluster.
    default: ""
  replicas:
    description: Number of replicas of each primary. By default 1 in a cluster of 6 or more, 2 with Sentinels, else 0.
    default: ""
  password:
    description: The password of the cluster. By default it has none.
    default: ""
  set:
    description: Server settings as KEY=VALUE, one on each line.
    default: ""
  data:
    description: Files or folders to load, one on each line, relative to the workspace.
    default: ""
  port:
    description: Port of the first node, or auto. By default 6379, or the next free ports.
    default: ""
  name:
    description: Name of the cluster. Each cluster of a job needs its own.
    default: valkey
  sentinels:
    description: Number of Sentinels. By default 3.
    default: ""
  quorum:
    description: Number of Sentinels that must miss the primary before a failover. By default the majority.
    default: ""
  sentinel-port:
    description: Port of the first Sentinel, or auto. By default 26379, or the next free ports.
    default: ""
  primary-name:
    description: Name by which clients ask the Sentinels for the primary. By default mymaster.
    default: ""
  sentinel-set:
    description: Settings of the Sentinels as KEY=VALUE, one on each line.
    default: ""
  sentinel-auth:
    description: With true, the Sentinels ask for the password, too. By default only the servers do.
    default: ""

outputs:
  url:
    description: The first node, or the primary of plain servers, as a URL without the password, such as redis://127.0.0.1:6379.
    value: ${{ steps.cluster.outputs.url }}
  host:
    description: The host of that URL.
    value: ${{ steps.cluster.outputs.host }}
  port:
    description: The port of that URL.
    value: ${{ steps.cluster.outputs.port }}
  nodes:
    description: All servers as HOST:PORT, with commas between them. Without cluster mode, the primary is the first.
    value: ${{ steps.cluster.outputs.nodes }}
  replicas:
    description: The replicas in the same form. Empty for a cluster.
    value: ${{ steps.cluster.outputs.replicas }}
  sentinels:
    description: The Sentinels in the same form. Empty without Sentinels.
    value: ${{ steps.cluster.outputs.sentinels }}
  primary-name:
    description: The name by which clients ask the Sentinels for the primary. Empty without Sentinels.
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
