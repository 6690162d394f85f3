# The scripts in .ci/ do the work, and run the same way outside of GitHub.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-latest
    container:
      # The scripts install Debian's packages, and the tests need io_uring, mounts and namespaces.
      image: rust:1.95-bookworm
      options: --privileged --init --volume /tmp
    steps:
      - uses: actions/checkout@v5
        with:
          # The linters compare with an earlier release.
          fetch-depth: 0
          persist-credentials: false
      - run: git config --global --add safe.directory "$PWD"
      - run: .ci/run

  release-checks:
    if: github.ref_type == 'tag'
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v5
        with:
          # The results name earlier commits.
          fetch-depth: 0
          persist-credentials: false
      - run: .ci/release --status

  package:
    if: github.ref_type == 'tag'
    runs-on: ubuntu-latest
    container:
      # Debian 12 decides which glibc the program needs. Podman's store cannot lie on the container's own overlay.
      image: rust:1.95-bookworm
      options: --privileged --volume /var/lib/containers
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$PWD"
      - name: The tag names the version
        run: grep -xF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: apt-get update && apt-get install -y podman dpkg-dev python3
      - run: .ci/package
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/artifacts

  draft:
    needs: [check, release-checks, package]
    runs-on: ubuntu-latest
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          name: release
      - run: gh release create "$GITHUB_REF_NAME" --draft --repo "$GITHUB_REPOSITORY" --notes "See CHANGELOG.md." ./*
        env:
          GH_TOKEN: ${{ github.token }}
