# The stages of .ci/run, for each change. Each has its own machine here, so there is time for `thorough` too.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

jobs:
  run:
    uses: ./.github/workflows/stages.yml
    with:
      stages: '["lints", "tests", "thorough", "upgrades", "stories"]'
