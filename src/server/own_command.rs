//! The command line of this process, for advice that repeats it with a change.

use std::sync::OnceLock;

use packmaster_core::next_step::quoted;

/// The date and time that a relative `--at-time` has meant. The same words would mean another state later.
pub static ABSOLUTE_AT_TIME: OnceLock<String> = OnceLock::new();

/// The quoted arguments of this process: these options with their values, and all the others.
pub fn partition_arguments(options: &[&str]) -> (Vec<String>, Vec<String>) {
    let mut given = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned());
    let (mut named, mut others) = (Vec::new(), Vec::new());
    while let Some(word) = given.next() {
        let option = word.split_once('=').map_or(&*word, |(option, _)| option);
        let is_named = options.contains(&option);
        let time = ABSOLUTE_AT_TIME.get().filter(|_| option == "--at-time");
        let value =
            if option == word && (is_named || time.is_some()) { given.next() } else { None };
        let words = if is_named { &mut named } else { &mut others };
        words.push(quoted(if time.is_some() { option } else { &word }));
        words.extend(time.or(value.as_ref()).map(|value| quoted(value)));
    }
    (named, others)
}

/// The command line with `flag` added.
pub fn command_line_with_flag(flag: &str) -> String {
    own_command_replacing(&[], flag)
}

/// The command line with `flag` in place of these options and their values.
pub fn own_command_replacing(options: &[&str], flag: &str) -> String {
    let (_, mut words) = partition_arguments(options);
    let end_of_flags = words.iter().position(|word| word == "--").unwrap_or(words.len());
    words.insert(end_of_flags, flag.to_owned());
    format!("packmaster {}", words.join(" "))
}
