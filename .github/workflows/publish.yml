# When a maintainer publishes a release, pushes its images and its chart to this repository's registry.
# It builds nothing, so users get the same files that the maintainer has tried in the draft.
name: Publish

on:
  release:
    types: [published]

permissions:
  contents: read

defaults:
  run:
    # Naming the shell turns on pipefail.
    shell: bash

jobs:
  push:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: read
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
      TAG: ${{ github.event.release.tag_name }}
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: gh release download "$TAG" --dir assets --pattern '*-image-*' --pattern '*.tgz' --pattern SHA256SUMS
      - name: Log in
        run: |
          buildah login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<<"$GH_TOKEN"
          helm registry login --username "$GITHUB_ACTOR" --password-stdin ghcr.io <<<"$GH_TOKEN"
      - name: Push the images and the chart
        run: |
          # A pre-release, or a fix for an older version, is not the latest release.
          flags=()
          if [ "$(gh release list --json tagName,isLatest --jq '.[] | select(.isLatest).tagName')" = "$TAG" ]; then
            flags+=(--latest)
          fi
          packaging/publish assets "ghcr.io/${GITHUB_REPOSITORY,,}" "${TAG#v}" "${flags[@]}"
