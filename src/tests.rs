//! Gives every `packmaster` command in the strings of the program to the parser of the command line.

use std::fs;
use std::path::{Path, PathBuf};

use clap::error::ErrorKind;

/// Stands for a `{value}` of a format string, or for a word such as `NODE`.
const HOLE: &str = "\0";
/// One of these must fit each hole. A hole may also hold options, or a verb.
const FILLINGS: [&str; 10] =
    ["1", "", "1h", "db1:3972", "info", "replace", "status", "adopt", "admin", "show"];
/// What follows `packmaster` in strings that advise no whole command, each with its file.
const NO_ADVICE: [(&str, &str); 15] = [
    // sentences, and the first lines of formats
    ("versions.rs", "{0} is too old for packmaster {PROGRAM_VERSION}"),
    ("versions.rs", "{0} with {1} cannot talk to packmaster {PROGRAM_VERSION} with {PROTOCOLS}"),
    ("init.rs", "{command} --config"),
    ("database_mark.rs", "has a database in this directory"),
    (
        "replicate/serve.rs",
        "on that host does not know this request and is probably an older version",
    ),
    ("archive/object.rs", "archive 2"),
    ("cut_back.rs", "orphan 1"),
    ("block_repair.rs", "rot 1"),
    // the name of a command
    ("security/command.rs", "cert"),
    ("cli/ctl.rs", "ctl"),
    ("next_step.rs", "ctl "),
    ("drill/archive.rs", "ctl config set"),
    ("replicate/serve.rs", "source"),
    ("service/user.rs", "node"),
    ("tools/replay.rs", "replay"),
];

#[derive(Debug)]
struct Found {
    /// The words after `packmaster`.
    arguments: String,
    /// A sentence may name a command without its arguments.
    is_in_sentence: bool,
}

fn product_files(dir: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    let paths = paths.filter(|path| !path.file_name().unwrap().to_string_lossy().contains("test"));
    let files =
        paths.flat_map(|path| if path.is_dir() { product_files(&path) } else { vec![path] });
    files.filter(|path| path.extension().is_some_and(|extension| extension == "rs")).collect()
}

/// The code without comments and tests, in one line, with continued strings joined. A value that follows a
/// string in HTML becomes a hole.
fn code_in(text: &str) -> String {
    let lines = text.lines().take_while(|line| *line != "mod tests {").map(str::trim_start);
    let lines = lines.filter(|line| !line.starts_with("//"));
    let joined =
        lines.map(|line| line.strip_suffix('\\').map_or(format!("{line}\n"), str::to_owned));
    String::from_iter(joined)
        .replace("(\n", "(")
        .replace("\\\"", "'")
        .replace("\\n", "\n")
        .replace(" \" (", " {}\" (")
}

fn commands_in(code: &str) -> Vec<Found> {
    let ends = ["\"", "`", "\n", " #", ";", " &", "|", " >", " <", ")", ". ", ", "];
    let first_command = |text: &str| {
        let end = ends.iter().filter_map(|end| text.find(end)).min().unwrap_or(text.len());
        text[..end].trim_end_matches('.').to_owned()
    };
    let mut found = Vec::new();
    for lead in ["\"", "`", ": ", "\n", "  ", "&& ", "sudo "] {
        for rest in code.split(&format!("{lead}packmaster ")).skip(1) {
            found.push(Found { arguments: first_command(rest), is_in_sentence: lead == "`" });
        }
    }
    for call in ["ctl(\"", "ctl(format!(\"", "refuse_as_outdated(\""] {
        for (at, _) in code.match_indices(call).filter(|(at, _)| !code[..*at].ends_with("system")) {
            let arguments = format!("ctl {}", first_command(&code[at + call.len()..]));
            found.push(Found { arguments, is_in_sentence: false });
        }
    }
    // `packmaster ctl: ...` begins an error.
    found.retain(|command| !command.arguments.contains(": ") && !command.arguments.is_empty());
    // Neither a release nor a line of usage is a command.
    found.retain(|command| {
        !command.arguments.starts_with("0.") && !command.arguments.contains("[OPTIONS]")
    });
    found
}

fn words_with_holes(arguments: &str) -> Vec<String> {
    let mut parts = arguments.split('{');
    let first = parts.next().unwrap().to_owned();
    let line = parts
        .fold(first, |line, part| line + HOLE + part.split_once('}').map_or("", |(_, rest)| rest));
    let mut is_quoted = false;
    let words = line.split(|c| {
        is_quoted ^= c == '\'';
        c == ' ' && !is_quoted
    });
    let is_name = |word: &str| word.starts_with(char::is_uppercase) && word == word.to_uppercase();
    words.map(|word| if is_name(word) { HOLE.into() } else { word.replace('\'', "") }).collect()
}

fn parser_error(words: &[String]) -> Option<clap::Error> {
    let words = words.iter().map(String::as_str).filter(|word| !word.is_empty());
    let line = ["packmaster"].into_iter().chain(words).map(Into::into).collect();
    crate::parse_command_line(packmaster_cli::ctl::rewrite_pause_node_flag(line)).err()
}

/// The parser's error, unless some filling of the holes is accepted.
fn parse(words: &[String], is_in_sentence: bool) -> Result<(), String> {
    if let Some(at) = words.iter().position(|word| word.contains(HOLE)) {
        // No filling repairs a wrong word before it, and trying them all would take hours.
        let wrong =
            [ErrorKind::InvalidSubcommand, ErrorKind::UnknownArgument, ErrorKind::ValueValidation];
        if parser_error(&words[..at]).is_some_and(|error| wrong.contains(&error.kind())) {
            return parse(&words[..at], is_in_sentence);
        }
        let attempt = |filling: &str| {
            let mut words = words.to_vec();
            words[at] = words[at].replacen(HOLE, filling, 1);
            parse(&words, is_in_sentence)
        };
        let first = attempt(FILLINGS[0]);
        return FILLINGS[1..].iter().fold(first, |result, filling| {
            result.or_else(|error| attempt(filling).map_err(|_| error))
        });
    }
    let Some(error) = parser_error(words) else { return Ok(()) };
    match error.kind() {
        ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => Ok(()),
        ErrorKind::InvalidValue
            if is_in_sentence && words.last().is_some_and(|word| word.starts_with("--")) =>
        {
            Ok(())
        }
        // With PACKMASTER_NODES in the environment, clap reports a missing subcommand instead of showing the help.
        ErrorKind::MissingRequiredArgument
        | ErrorKind::MissingSubcommand
        | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
            if is_in_sentence =>
        {
            Ok(())
        }
        _ => Err(error.to_string().lines().next().unwrap_or_default().to_owned()),
    }
}

fn errors_in(commands: &[Found]) -> Vec<String> {
    let error = |Found { arguments, is_in_sentence }: &Found| {
        let error = parse(&words_with_holes(arguments), *is_in_sentence).err()?;
        Some(format!("packmaster {arguments}: {error}"))
    };
    commands.iter().filter_map(error).collect()
}

#[test]
fn every_advised_command_is_accepted_by_the_parser() {
    let mut count = 0;
    let mut errors = Vec::new();
    for file in product_files(&Path::new(env!("CARGO_MANIFEST_DIR")).join("src")) {
        let mut commands = commands_in(&code_in(&fs::read_to_string(&file).unwrap()));
        commands.retain(|found| {
            !NO_ADVICE.iter().any(|(name, text)| file.ends_with(name) && found.arguments == *text)
        });
        count += commands.len();
        errors.extend(errors_in(&commands).iter().map(|why| format!("{}: {why}", file.display())));
    }
    assert!(count > 400, "only {count} commands were found");
    assert!(errors.is_empty(), "{}", errors.join("\n"));
}

#[test]
fn a_wrong_command_is_noticed_in_each_form() {
    for code in [
        r#"ctl("pack --now", why)"#,
        "ctl(\n    format!(\"member drop {}\", name),",
        r#"run(format!("packmaster shelf repair {file} --with COPY"), why)"#,
        "\"see `packmaster ctl \\\n    state`\"",
        r#""admit it: packmaster ctl member replace""#,
    ] {
        assert_eq!(errors_in(&commands_in(&code_in(code))).len(), 1, "{code}");
    }
}
