name: Nightly

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  full:
    name: .ci/full ${{ matrix.group }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        group: [workflows, docs, site, dependencies, advisories, fuzz, targets, packages, production, kubernetes, containers, languages, stores, encryption, browser, sqlite, slow, seeds]
    # As in ci.yml.
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      # Debian's Node.js and Go are too old. For node:sqlite, .ci/full fetches a second Node.js with micromamba.
      - uses: actions/setup-node@v5
        with:
          node-version: 20
      - uses: actions/setup-go@v6
        with:
          go-version: "1.26"
          cache: false
      - if: matrix.group == 'workflows' || matrix.group == 'site' || matrix.group == 'kubernetes' || matrix.group == 'containers' || matrix.group == 'languages' || matrix.group == 'stores'
        uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: .ci/full "$GROUP"
        env:
          GROUP: ${{ matrix.group }}
