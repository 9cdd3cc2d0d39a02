# The stages of .ci/run, for each change.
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
