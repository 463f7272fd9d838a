# Publishes the version that a tag names: CONTRIBUTING.md describes how to make a release.
name: release
on:
  push:
    tags: ["v*"]
permissions: {}

jobs:
  tests:
    permissions:
      contents: read
    uses: ./.github/workflows/tests.yml

  package:
    runs-on: ubuntu-latest
    permissions:
      contents: read
    outputs:
      image: ${{ steps.release.outputs.image }}
      line: ${{ steps.release.outputs.line }}
      notes: ${{ steps.release.outputs.notes }}
      lines: ${{ steps.lines.outputs.lines }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
      - id: lines
        run: lines=$(scripts/release_image.py lines) && echo "lines=$lines" >> "$GITHUB_OUTPUT"
      - id: release
        run: scripts/release.py prepare "$GITHUB_REF_NAME" "$GITHUB_REPOSITORY" >> "$GITHUB_OUTPUT"
      - run: scripts/run --version && .venv/bin/hatchling build # scripts/run installs the locked hatchling
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: dist
          path: dist
          overwrite: true # when this job runs again

  # The files that `export` prints reference the image of one release line. This job only verifies that image.
  named-image:
    needs: package
    permissions:
      contents: read
      packages: write
    uses: ./.github/workflows/image.yml
    with:
      repository: ${{ needs.package.outputs.image }}
      line: ${{ needs.package.outputs.line }}
      push: false

  # PyPI accepts each version only once, so this job runs after everything that can fail because of the code.
  pypi:
    needs: [tests, package, named-image]
    runs-on: ubuntu-latest
    environment: pypi
    permissions:
      id-token: write
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: dist
          path: dist
      - uses: pypa/gh-action-pypi-publish@dc37677b2e1c63e2034f94d8a5b11f265b73ba33 # v1.14.2
        with:
          skip-existing: true # when this job runs again

  # Nothing depends on these jobs, so a failing release line does not block the others.
  images:
    name: image ${{ matrix.line.tag }}
    needs: [tests, package]
    strategy:
      fail-fast: false
      matrix:
        line: ${{ fromJSON(needs.package.outputs.lines) }}
    permissions:
      contents: read
      packages: write
    uses: ./.github/workflows/image.yml
    with:
      repository: ${{ needs.package.outputs.image }}
      line: ${{ matrix.line.tag }}
      push: ${{ !matrix.line.needs_consent || vars.PUBLISH_REDIS_IMAGES == 'true' }}

  release:
    needs: [package, pypi]
    runs-on: ubuntu-latest
    permissions:
      contents: write
    env:
      GH_TOKEN: ${{ github.token }}
      GH_REPO: ${{ github.repository }}
      NOTES: ${{ needs.package.outputs.notes }}
    steps:
      - run: gh release create "$GITHUB_REF_NAME" --verify-tag --notes "$NOTES"
