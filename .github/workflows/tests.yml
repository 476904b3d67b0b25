name: tests

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *" # every night: all tests
    - cron: "43 5 * * 1" # every Monday: the newest releases of the dependencies
    - cron: "43 5 * * 4" # every Thursday: the fuzzers, whole sweeps and models from the Hub
  workflow_dispatch:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # .ci/run clones the checkout
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Let root find that Python
        run: sudo ln -s "$pythonLocation/bin/python$(cat .python-version)" /usr/local/bin/
      - name: Make room for PyTorch
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /opt/ghc
      - name: Let root use the checkout # the two-host and Slurm tests need root
        run: sudo git config --system --add safe.directory '*'
      - name: Tests and checks
        if: github.event_name == 'push' || github.event_name == 'pull_request'
        run: sudo .ci/run
      - name: All tests
        if: github.event.schedule == '17 2 * * *' || github.event_name == 'workflow_dispatch'
        run: |
          sudo .ci/install-slurm
          sudo env PIP_CONSTRAINT="$PWD/.ci/constraints.txt" HETURUN_CHAOS_S=60 \
              make test-all docs TESTS_AT_ONCE=3 TEST_ARGS=--machine=without-data
      - name: Tests with the newest releases
        if: github.event.schedule == '43 5 * * 1'
        run: |
          sudo .ci/install-slurm
          sudo make test-latest
      - name: Search
        if: github.event.schedule == '43 5 * * 4'
        run: sudo env PIP_CONSTRAINT="$PWD/.ci/constraints.txt" make search
