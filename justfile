# Everyday commands. `just` is optional: each recipe is a command that you can type.

# list the recipes
default:
    @just --list

# formatting and lints
check:
    cargo fmt --all --check
    cargo clippy --workspace --all-targets -- -D warnings

# unit tests
quick:
    cargo test --workspace --lib

# all tests
test:
    cargo test --workspace

# one seed of the simulator, with its report
seed number:
    SIM_SEED={{number}} cargo test --workspace --test simulation one_seed -- --ignored --nocapture

# simulate random seeds for some hours; stops at the first failure
soak hours="1":
    cargo run --release -p packmaster-sim --example soak -- --hours {{hours}}

# a cluster of three nodes on this machine
playground *options:
    cargo run --release -- playground {{options}}

# compare two binaries of packmaster
versions old new:
    cargo bench --workspace --bench versions -- {{old}} {{new}}
