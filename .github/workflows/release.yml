# Builds the packages for a version tag, and attaches them to a draft release that a maintainer publishes (see publish.yml).
name: Release

on:
  push:
    tags: ["v[0-9]+.[0-9]+.[0-9]+*"]

permissions:
  contents: read

defaults:
  run:
    # Naming the shell turns on pipefail.
    shell: bash

jobs:
  version:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Check that the tag is the version of the crates and of the chart
        run: |
          for file in Cargo.toml packaging/helm/Chart.yaml; do
            version="$(sed -n -E 's/^(version =|appVersion:) "(.*)"$/\2/p' "$file")"
            if [ "v$version" != "$GITHUB_REF_NAME" ]; then
              echo "the tag is $GITHUB_REF_NAME, but $file has version $version" >&2
              exit 1
            fi
          done
          grep --quiet --line-regexp --fixed-strings "version: ${GITHUB_REF_NAME#v}" packaging/helm/Chart.yaml || {
            echo "the tag is $GITHUB_REF_NAME, but the chart has another version" >&2
            exit 1
          }

  tests:
    needs: version
    uses: ./.github/workflows/tests.yml

  packages:
    needs: version
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # A binary needs about the C library that it was built with, and Debian 12 has an older one than the runner.
    container: rust:1.100-bookworm
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: apt-get update && apt-get install -y --no-install-recommends python3
      # The scripts take the packages' dates from the last commit, and the checkout belongs to another user.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: packaging/deb/build --out assets
      - run: packaging/build-archive --out assets
      - name: Add the binary and its SBOM
        run: |
          binary="assets/hamster-${GITHUB_REF_NAME#v}-linux-$(uname -m)"
          strip --remove-section=.comment -o "$binary" target/dist/hamster
          packaging/write-sbom "$binary" >"$binary.cdx.json"
      - uses: actions/upload-artifact@v6
        with:
          name: packages-${{ matrix.runner }}
          path: assets
          if-no-files-found: error

  image:
    needs: version
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Build the images, and save them for docker load
        run: |
          version="${GITHUB_REF_NAME#v}"
          docker build --file packaging/container/Containerfile --tag "hamster:$version" .
          docker run --rm "hamster:$version" version
          mkdir assets
          docker save "hamster:$version" | gzip >"assets/hamster-$version-image-$(uname -m).tar.gz"
          docker build --file packaging/container/Containerfile --target minio --tag "hamster-minio:$version" .
          docker run --rm "hamster-minio:$version" --version
          docker run --rm --entrypoint sh "hamster-minio:$version" -c 'mc --version && curl --version'
          docker save "hamster-minio:$version" | gzip >"assets/hamster-minio-$version-image-$(uname -m).tar.gz"
      - uses: actions/upload-artifact@v6
        with:
          name: image-${{ matrix.runner }}
          path: assets
          if-no-files-found: error

  draft:
    needs: [tests, packages, image]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    # Only this job may write, and it runs no code of the dependencies.
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v7
        with:
          path: assets
          merge-multiple: true
      - run: helm package packaging/helm --destination assets
      - name: Write the checksums
        working-directory: assets
        run: |
          # GitHub renames an asset with a tilde, which the Debian package of a pre-release has.
          shopt -s nullglob
          for file in *~*; do mv "$file" "${file//\~/.}"; done
          sha256sum hamster* >SHA256SUMS
      - name: Create the draft
        env:
          GH_TOKEN: ${{ github.token }}
        run: >-
          gh release create "$GITHUB_REF_NAME" assets/* --draft --verify-tag --title "Hamster ${GITHUB_REF_NAME#v}"
          --notes "See the [changelog]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md)."
