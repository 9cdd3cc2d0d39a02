# Everyday commands. `just` is optional: each recipe is a command that you can type.

# list the recipes
default:
    @just --list

# formatting and lints
check:
    cargo fmt --all --check
    cargo clippy --workspace --all-targets -- -D warnings
    cargo clippy --workspace --test '*' -- -D warnings
    .ci/lint

# unit tests
unit:
    cargo test --workspace --lib

# the quick suite
test:
    cargo test --workspace

# the quick and the thorough suite
thorough:
    cargo test --workspace --lib --test '*'

# the long run
long:
    cargo test --workspace --lib --test '*' -- --ignored long_run_

# one seed of the simulator, with its report
seed number:
    SIM_SEED={{number}} cargo test -p packmaster-sim --test simulation one_seed -- --ignored --nocapture

# simulate random seeds for some hours; stops at the first failure
soak hours="1":
    cargo run -p packmaster-sim --example soak -- --hours {{hours}}

# a cluster of three nodes on this machine
playground *options:
    cargo run -- playground {{options}}

# a benchmark; without a name, their list
bench *words:
    cargo bench -p cluster-tests --profile dist -- {{words}}

# renew the sample outputs of the README and the guides, or `check` them
samples mode="renew":
    cluster-tests/samples/run {{mode}}
