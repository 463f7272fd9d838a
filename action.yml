name: Valkey cluster
description: Starts a Valkey or Redis cluster for the steps of a job, and returns when it is proven ready.
branding:
  icon: database
  color: purple

inputs:
  version:
    description: The server. A version of Valkey such as 8.1, one of Redis such as redis-8, or an image with its tag.
    default: "9.1"
  nodes:
    description: Number of nodes, primaries and replicas together.
    default: "6"
  replicas:
    description: Number of replicas of each primary. By default 1 from 6 nodes on, otherwise 0.
    default: ""
  password:
    description: The password of the cluster. By default it has none.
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

outputs:
  url:
    description: The first node as a URL without the password, such as redis://127.0.0.1:6379.
    value: ${{ steps.cluster.outputs.url }}
  host:
    description: The host of the first node.
    value: ${{ steps.cluster.outputs.host }}
  port:
    description: The port of the first node.
    value: ${{ steps.cluster.outputs.port }}
  nodes:
    description: All nodes as HOST:PORT, with commas between them.
    value: ${{ steps.cluster.outputs.nodes }}

runs:
  using: composite
  steps:
    - id: cluster
      shell: bash
      # Inputs are passed as variables, so that the shell never reads them as code.
      env:
        INPUT_VERSION: ${{ inputs.version }}
        INPUT_NODES: ${{ inputs.nodes }}
        INPUT_REPLICAS: ${{ inputs.replicas }}
        INPUT_PASSWORD: ${{ inputs.password }}
        INPUT_DATA: ${{ inputs.data }}
        INPUT_PORT: ${{ inputs.port }}
        INPUT_NAME: ${{ inputs.name }}
      run: bash "$GITHUB_ACTION_PATH/scripts/action"
