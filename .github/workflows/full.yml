# The stages of .ci/full, every night and on request.
name: Full checks

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  full:
    uses: ./.github/workflows/stages.yml
    with:
      stages: >-
        ["simulator", "soak", "processes", "s3", "arm", "wheel", "bare", "monitoring", "deployment", "power",
        "packaging", "fuzz"]
