name: Nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  long-tests:
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-bookworm
      # A user-mode guest needs executable memory, and Docker's own /dev/shm is `noexec`.
      options: --privileged --init --tmpfs /dev/shm:exec,size=8g
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4]
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          # xtask reads the previous release and the version from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: .ci/run --long --no-fail-fast --shard ${{ matrix.shard }}/${{ strategy.job-total }}
      - if: failure()
        uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: logs-${{ matrix.shard }}
          path: target/xtask/logs
  advisories:
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
        with:
          # xtask reads the previous release and the version from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: cargo xtask deny --advisories
  readme:
    runs-on: ubuntu-24.04
    container:
      image: rust:1.100-trixie
      options: --privileged --init
    steps:
      - uses: actions/checkout@fbc6f3992d24b796d5a048ff273f7fcc4a7b6c09 # v5.1.0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: cargo xtask demo
      - run: cargo xtask test
