# Fuzzes each parser every night. `python3 deploy/run.py bench NAME --replay FILE` runs an input that has failed.
name: Fuzzing

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  fuzz:
    runs-on: ubuntu-latest
    timeout-minutes: 30
    container: python:3.15-bookworm
    strategy:
      fail-fast: false
      matrix:
        fuzzer:
          - api_fuzz
          - authority_fuzz
          - bounce_fuzz
          - canary_fuzz
          - config_fuzz
          - conversion_fuzz
          - device_fuzz
          - feedback_fuzz
          - gossip_fuzz
          - http_fuzz
          - local_fuzz
          - postfix_fuzz
          - preview_fuzz
          - reply_fuzz
          - search_fuzz
          - session_fuzz
          - stream_fuzz
          - table_fuzz
    env:
      FUZZER: ${{ matrix.fuzzer }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Go on from the corpus of the last night without a failure
        uses: actions/cache@v6
        with:
          path: build/fuzz/corpus
          key: corpus-${{ matrix.fuzzer }}-${{ github.run_id }}
          restore-keys: corpus-${{ matrix.fuzzer }}-
      - run: python3 deploy/run.py bench "$FUZZER" --minutes 10 --keep build/fuzz
      - name: Keep the inputs that have failed
        if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.fuzzer }}
          path: build/fuzz/*-*
          retention-days: 14
