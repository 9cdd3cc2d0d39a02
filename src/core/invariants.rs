//! How the core states what must hold of its state between two steps.
//!
//! `Core::check_invariants` calls the `check_invariants` of `failover`, `replication` and the handler `generations`.
//! Only the simulator calls it, so no input can make a real process panic here.

/// Panics unless `$holds`. `$rule` is a sentence that is true of a correct core.
macro_rules! invariant {
    ($holds:expr, $rule:literal $(,)?) => {
        assert!($holds, "violated Invariant: {}", format_args!($rule))
    };
}
