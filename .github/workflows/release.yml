# A tag vVERSION drafts a release. Started by hand on a branch, this only builds the files.
name: Release

on:
  push:
    tags: ["v[0-9]*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  check:
    uses: ./.github/workflows/ci.yml

  build:
    strategy:
      matrix:
        # Each on its own architecture, as the profile-guided build and the packages run the program.
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 300
    container: rust:1.95-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: The tag is the version of Cargo.toml
        if: github.ref_type == 'tag'
        run: grep --line-regexp --fixed-strings "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - uses: actions/setup-node@v5
        with:
          node-version: 20
      - name: Install the tools
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update -qq
          apt-get install -y -qq --no-install-recommends dpkg-dev python3-venv ruby
          python3 -m venv target/tools
          target/tools/bin/pip install cargo-zigbuild==0.24.1 ziglang==0.17.1
          echo "$PWD/target/tools/bin" >>"$GITHUB_PATH"
          rustup target add "$(uname -m)-unknown-linux-musl"
          rustup component add llvm-tools
          cargo fetch --locked
      - run: packaging/release --pgo "$(uname -m)-unknown-linux-gnu" "$(uname -m)-unknown-linux-musl"
      - run: packaging/assets target/assets
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: target/assets
          if-no-files-found: error

  # The only job that may write. It runs no code of the repository.
  draft:
    if: github.ref_type == 'tag'
    needs: [check, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          merge-multiple: true
      - run: sha256sum quire* >SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Quire ${GITHUB_REF_NAME#v}" --notes "See CHANGELOG.md." quire* SHA256SUMS
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
