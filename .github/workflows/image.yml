# Builds, verifies and publishes the image of one server release line for both architectures. Called by release.yml.
name: image
on:
  workflow_call:
    inputs:
      repository:
        description: The name of the image, without a tag.
        type: string
        required: true
      line:
        description: The tag of the line, as scripts/release_image.py lists it.
        type: string
        required: true
      push:
        description: Whether to publish the image. Without this, it is only built and proven.
        type: boolean
        required: true
permissions: {}

env:
  IMAGE: ${{ inputs.repository }}:${{ inputs.line }}
  LINE: ${{ inputs.line }}

jobs:
  build:
    strategy:
      fail-fast: false
      matrix:
        include:
          - {runner: ubuntu-latest, processor: amd64}
          - {runner: ubuntu-24.04-arm, processor: arm64}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    permissions:
      contents: read
      packages: write
    env:
      PROCESSOR: ${{ matrix.processor }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - run: scripts/release_image.py build "$LINE" "$IMAGE-$PROCESSOR"
      - if: inputs.push
        run: |
          docker login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<< "$TOKEN"
          docker push "$IMAGE-$PROCESSOR"
        env:
          TOKEN: ${{ github.token }}

  # The tag that users pull moves only when the images for both architectures are verified.
  tag:
    needs: build
    if: inputs.push
    runs-on: ubuntu-latest
    permissions:
      packages: write
    steps:
      - run: |
          docker login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<< "$TOKEN"
          docker buildx imagetools create --tag "$IMAGE" --tag "$IMAGE-$GITHUB_REF_NAME" "$IMAGE"-{amd64,arm64}
        env:
          TOKEN: ${{ github.token }}
