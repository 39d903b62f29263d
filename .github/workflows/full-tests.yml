# Runs the full tier once a week, even without a change: new advisories appear for old dependencies.
name: Full tests

on:
  schedule:
    - cron: "17 2 * * 1"
  workflow_dispatch:

permissions:
  contents: read

env:
  # The rust-version of Cargo.toml.
  RUSTUP_TOOLCHAIN: "1.100"

jobs:
  full:
    runs-on: ubuntu-24.04
    # The longest time that a hosted runner allows.
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          # The test of the upgrade builds the previous release from the history.
          fetch-depth: 0
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          # The tests run as root, so this action could not save their cache.
          cache: false
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: "25"
      - name: Set up Maven 3.10
        # GitHub has no action for this, so the runner's own Maven fetches it.
        run: |
          version=3.10.3
          mvn --batch-mode --quiet dependency:copy "-Dartifact=org.apache.maven:apache-maven:$version:tar.gz:bin" \
            "-DoutputDirectory=$RUNNER_TEMP"
          tar --extract --file "$RUNNER_TEMP/apache-maven-$version-bin.tar.gz" --directory "$RUNNER_TEMP"
          echo "$RUNNER_TEMP/apache-maven-$version/bin" >>"$GITHUB_PATH"
      - uses: actions/setup-node@v6
        with:
          node-version: "26"
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      # The tier needs root. sudo would replace PATH and HOME, through which the toolchain is found.
      - name: Run the full tier, except for the tests of the job `engines`
        run: >-
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" tests/run full --install
          --ignore=tests/packaging/test_docker.py --ignore=tests/packaging/test_kubernetes.py

  # A cluster would take CPU and disk from the other tests, so it has a runner of its own.
  engines:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: cargo build --locked --profile checked
      - name: Create a Kubernetes cluster with kind
        # The runner has Docker, kubectl and helm. Five kubelets need more watches than its kernel allows by default.
        run: |
          sudo sysctl fs.inotify.max_user_instances=1024 fs.inotify.max_user_watches=524288
          go install sigs.k8s.io/kind@v0.33.0
          kind create cluster --config tests/packaging/kind.yaml
          kubectl wait nodes --all --for condition=Ready --timeout 5m
      - name: Run the tests on Docker and Kubernetes
        run: >-
          tests/run tests/packaging/test_docker.py tests/packaging/test_kubernetes.py --binary target/checked/hamster
        env:
          # Makes it a failure if these tests are skipped, because tests/support/skips.txt does not list their reasons.
          CI: "true"
