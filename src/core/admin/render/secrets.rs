//! Which values of a configuration others may see.

/// Tables and keys whose values are never secret. Commands and URLs may contain passwords, and so may whatever is added
/// later.
pub const NON_SECRET_KEYS: [&str; 20] = [
    "advertise",
    "cluster",
    "ctl",
    "data",
    "durability",
    "file",
    "format",
    "http",
    "import",
    "join",
    "keep_generations",
    "level",
    "limits",
    "listen",
    "listener",
    "member",
    "node",
    "role",
    "timing",
    "tls",
];
/// The table of hooks. Its keys are names that users choose, which may equal a name in `NON_SECRET_KEYS`.
pub const HOOK_TABLE_NAME: &str = "hook";
/// Stands for a value that may be secret.
pub const LEFT_OUT: &str = "(left out)";

/// The argument of a `--set`, without its value if that may be secret.
pub fn redact_set_argument(given: &str) -> String {
    let Some((key, value)) = given.split_once('=') else { return LEFT_OUT.to_owned() };
    let mut parts = key.split('.').map(str::trim).take_while(|part| *part != HOOK_TABLE_NAME);
    let is_public = parts.any(|part| NON_SECRET_KEYS.contains(&part));
    format!("{key}={}", if is_public { value } else { LEFT_OUT })
}
