#!/usr/bin/env bash
# Prints the bill of materials of the commit HEAD as CycloneDX JSON: deploy/sbom.sh [--target TRIPLE] >packmaster.cdx.json
set -euo pipefail
cd "$(dirname "$0")/.."

if ! cargo cyclonedx --version >/dev/null 2>&1; then
    echo "cargo-cyclonedx is missing: cargo install --locked cargo-cyclonedx" >&2
    exit 1
fi

# The same commit gives the same bytes.
export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct)}

# In a copy, because the tool writes into every package.
copy=$(realpath "$(mktemp -d)")
trap 'rm -rf "$copy"' EXIT
git archive HEAD | tar -x -C "$copy"
cd "$copy"
cargo cyclonedx --format json --spec-version 1.5 "$@" >&2
sed "s|$copy|/packmaster|g" packmaster.cdx.json
