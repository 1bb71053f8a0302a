# Runs the long stage of the tests each night, and searches for new failures: docs/development/explore.md.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: "0"

jobs:
  long:
    uses: ./.github/workflows/check.yml
    with:
      stage: long

  explore:
    name: make explore
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.95-bookworm
      volumes:
        - /usr:/runner/usr
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Prepare the container
        run: git config --global --add safe.directory "$PWD"
      - name: Keep the fuzzer's inputs from night to night
        uses: actions/cache@v4
        with:
          path: target/explore/corpus
          key: corpus-${{ github.run_id }}
          restore-keys: corpus-
      - run: .github/free-disk.sh /runner/usr explore
      - run: make explore DURATION=3600
      - name: Save the failures
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: failures
          path: target/explore/run-*
