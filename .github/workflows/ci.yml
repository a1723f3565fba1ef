# Both jobs run in Debian 12: the tests install its packages, and it is the supported host for release builds.
name: CI

on:
  push:
    branches: [main]
    tags: ['v*']
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  CARGO_TARGET_DIR: /var/tmp/target

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    container:
      image: debian:12
      # The tests create namespaces, cgroups and mounts. The init process reaps the daemons that they stop.
      options: --privileged --cgroupns=host --init
      # The upper directory of a pod's overlay mount cannot be on this container's own overlay file system.
      volumes:
        - /tmp
        - /var/tmp
    steps:
      - name: Install Git and Make
        run: apt-get update && apt-get install -y --no-install-recommends ca-certificates curl git make
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - run: .github/prepare.sh
      - run: make test

  release:
    if: github.event_name != 'pull_request'
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: debian:12
      # The build profiles a local cluster.
      options: --privileged --cgroupns=host --init
      volumes:
        - /var/tmp
    steps:
      - name: Install Git and Make
        run: apt-get update && apt-get install -y --no-install-recommends ca-certificates curl git make
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - run: .github/prepare.sh
      - run: make release
        env:
          MAINTAINER: ${{ vars.MAINTAINER }}
          DOWNLOAD_URL: ${{ vars.DOWNLOAD_URL }}
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: ${{ env.CARGO_TARGET_DIR }}/artifacts/
          if-no-files-found: error
