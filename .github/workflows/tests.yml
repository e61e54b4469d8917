# Only calls the steps of scripts/test: `ci` for each change, and `full` for a tag or on request.
# `packages` and `advisories` run weekly, because a new version of a dependency, or a report about one, can appear at any time.
name: tests

on:
  pull_request:
  push:
    branches: [main]
    tags: ["*"]
  workflow_dispatch:
  schedule:
    - cron: "17 4 * * 1"

permissions:
  contents: read

jobs:
  plan:
    runs-on: ubuntu-latest
    outputs:
      steps: ${{ steps.plan.outputs.steps }}
    steps:
      - uses: actions/checkout@v4
      # A new machine lacks all steps.
      - id: plan
        env:
          WITH_FULL: ${{ github.event_name == 'workflow_dispatch' || github.ref_type == 'tag' }}
          IS_WEEKLY: ${{ github.event_name == 'schedule' }}
        run: |
          tiers=(ci)
          if [[ $WITH_FULL == true ]]; then tiers+=(full); fi
          if [[ $IS_WEEKLY == true ]]; then tiers=(packages advisories); fi
          missing=$(scripts/test --missing "${tiers[@]}")
          echo "steps=$(jq --raw-input --null-input --compact-output '[inputs]' <<<"$missing")" >>"$GITHUB_OUTPUT"

  test:
    name: ${{ matrix.step }}
    needs: plan
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        step: ${{ fromJSON(needs.plan.outputs.steps) }}
    # scripts/brokers installs the servers as root on Debian. They run in chroots, and a campaign filters packets.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    steps:
      - run: apt-get update && apt-get install --yes python3-venv postgresql-client && rustup component add clippy rustfmt
      # The tests build earlier releases from the history.
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-node@v4
        with:
          node-version: 20
      - uses: mamba-org/setup-micromamba@v2
      - uses: Swatinem/rust-cache@v2
        with:
          key: ${{ matrix.step }}
          cache-directories: |
            ~/.cache/postrider/tools
            ~/.cache/postrider/old-programs
      - run: scripts/test ${{ matrix.step }}
