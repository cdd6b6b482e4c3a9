name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        include:
          - { runner: ubuntu-22.04, platform: linux-x86_64 }
          - { runner: ubuntu-22.04-arm, platform: linux-aarch64 }
          - { runner: macos-15, platform: macos-aarch64 }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    env:
      NAME: d3b-${{ github.ref_name }}-${{ matrix.platform }}
    steps:
      - uses: actions/checkout@v5
      - run: cargo build --locked --release --bin d3bd --bin d3bctl
      - run: cargo build --locked --release -p d3bd -p d3bctl -p d3b-sqlite3
        if: runner.os == 'Linux'
      - run: target/release/d3bd demo --once
      - name: Create the archive
        run: |
          mkdir -p dist "$NAME/man"
          cp target/release/d3bd target/release/d3bctl LICENSE README.md CHANGELOG.md "$NAME"
          if [ "$RUNNER_OS" = Linux ]; then cp target/release/libd3b_sqlite3.so "$NAME"; fi
          cp man/*.[1-9] "$NAME/man"
          tar -czf "dist/$NAME.tar.gz" "$NAME"
      - name: Create the Debian package
        if: runner.os == 'Linux'
        run: cp "$(D3B_BUILT=target/release packaging/deb)" dist
      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.platform }}
          path: dist

  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          merge-multiple: true
      - run: sha256sum d3b* >SHA256SUMS
      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: gh release create "$GITHUB_REF_NAME" --draft --generate-notes d3b* SHA256SUMS
