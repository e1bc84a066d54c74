name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1" # weekly, with the latest dependencies instead of the pinned ones

permissions:
  contents: read

concurrency:
  group: ci-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - name: Install system packages
        run: sudo apt-get update && sudo apt-get install -y libfabric-dev
      - name: Unpin dependencies
        if: github.event_name == 'schedule'
        run: echo "CONSTRAINTS=" >>"$GITHUB_ENV"
      - uses: actions/cache@v5
        with:
          path: data
          key: data-${{ hashFiles('benchmarks/datasets.toml') }}
      - run: make data
      - run: .ci/run
      - run: make acceptance
        if: github.event_name == 'schedule'
