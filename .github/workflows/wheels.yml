name: Wheels

on:
  push:
    tags: ["v*"]
  pull_request:
    paths: [CMakeLists.txt, pyproject.toml, "native/**", "deploy/wheels/**", .github/workflows/wheels.yml]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Build and test the wheels
        run: pipx run cibuildwheel --config-file deploy/wheels/cibuildwheel.toml
      - name: Build the source distribution
        if: runner.arch == 'X64'
        run: pipx run build --sdist --outdir wheelhouse
      - uses: actions/upload-artifact@v6
        with:
          name: dist-${{ runner.arch }}
          path: wheelhouse
          if-no-files-found: error
