name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * *"  # the full matrix
  workflow_dispatch:  # the full matrix, by hand

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}-${{ github.event_name }}
  cancel-in-progress: true

jobs:
  lint:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: { python-version: "3.14", cache: pip, cache-dependency-path: constraints.txt }
      - run: make lint

  tests:
    name: tests (Python ${{ matrix.python }}, torch ${{ matrix.torch }})
    runs-on: ubuntu-latest
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - { python: "3.14", torch: "==2.10.*" }  # the lowest that pyproject.toml promises
          - { python: "3.15", torch: ">=2.10" }  # the newest
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: { python-version: "${{ matrix.python }}", cache: pip, cache-dependency-path: constraints.txt }
      - run: |
          grep -v '^torch==' constraints.txt > "$RUNNER_TEMP/constraints.txt"
          python -m pip install --constraint "$RUNNER_TEMP/constraints.txt" --editable '.[dev]' 'torch${{ matrix.torch }}'
      - run: python -m pytest --numprocesses auto --dist loadfile -m "$CASES"
        env:
          CASES: ${{ contains(fromJSON('["schedule", "workflow_dispatch"]'), github.event_name) && 'matrix or not matrix' || 'not matrix' }}
      - run: python -m pytest --numprocesses auto --dist loadfile -m matrix --share-of="$GITHUB_SHA"
      - if: matrix.python == '3.14'  # the lowest version of each other dependency too
        run: python tests/project/lowest.py --numprocesses auto --dist loadfile

  newest:
    name: tests with the newest version of each dependency
    if: contains(fromJSON('["schedule", "workflow_dispatch"]'), github.event_name)
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: { python-version: "3.15" }
      - run: python -m pip install --editable '.[dev]'  # as users do: the Trainers' inner methods may have changed
      - run: python -m pytest --numprocesses auto --dist loadfile -m "not matrix"

  portable:
    name: other systems (${{ matrix.os }})
    runs-on: ${{ matrix.os }}
    timeout-minutes: 40
    strategy:
      fail-fast: false
      matrix:
        os: [macos-latest, windows-latest]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: { python-version: "3.14", cache: pip, cache-dependency-path: constraints.txt }
      - run: python -m pip install --constraint constraints.txt --editable '.[dev]'
      - run: >-
          python -m pytest tests/core/test_core.py tests/simulator/test_simulation.py tests/methods/test_laws.py tests/core/test_topology.py
          tests/simulator/test_cluster.py tests/simulator/test_faults.py tests/simulator/test_network.py tests/project/test_portability.py
      # real runs
      - run: python -m pytest tests/base tests/runtime/net/test_stream.py tests/system/test_every_system.py -m "not matrix"
      - if: matrix.os == 'macos-latest'
        run: python -m pytest tests/runtime/net/test_tls.py tests/runtime/net/test_strangers.py
      - if: matrix.os == 'macos-latest'  # steps on MPS, with the torch that a user gets
        run: |
          python -m pip install --upgrade torch
          OFFBEAT_DEVICE=mps python -m pytest tests/replica/test_devices.py -k odd_size

  docs:
    runs-on: ubuntu-latest
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: { python-version: "3.14", cache: pip, cache-dependency-path: constraints.txt }
      - run: make docs

  dist:
    name: wheel and sdist (Python ${{ matrix.python }})
    runs-on: ubuntu-latest
    timeout-minutes: 30
    strategy:
      matrix:
        python: ["3.14", "3.15"]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with: { python-version: "${{ matrix.python }}", cache: pip, cache-dependency-path: constraints.txt }
      - run: make dist
