//! A database and a support bundle pass through pipes, as with `kubectl exec`.

use super::hosts::Hosts;
use super::right_database::{get, set};

#[test]
fn a_restore_reads_a_whole_file_from_a_pipe() {
    let Some(mut hosts) = Hosts::new() else { return };
    let _node = hosts.serve();
    hosts.type_in(
        0,
        &format!("mkdir tmp; {}; {}", set("2972", "'friday'"), set("stock", "'stock'")),
    );
    hosts.type_in(0, &format!("packmaster ctl backup - >friday; {}", set("2972", "'monday'")));
    let restore = "TMPDIR=tmp packmaster ctl restore";
    for (line, says) in [
        (format!("{restore} - --yes"), "add -i"),
        (format!("{restore} friday"), "--from"),
        (format!("head -c -9 friday | {restore} - --yes"), "incomplete"),
        (format!("cat friday | {restore} -"), "--yes"),
    ] {
        hosts.refuses(0, &line, says);
    }
    assert_eq!(hosts.type_in(0, &get("2972")), "monday");
    for (file, source) in
        [("friday", "-"), ("stock", "--from /dev/stdin"), ("friday", "--from <(cat friday)")]
    {
        hosts.type_in(0, &format!("cat {file} | {restore} {source} --yes"));
        assert_eq!(hosts.type_in(0, &get("2972")), file);
    }
    assert_eq!(hosts.type_in(0, "ls -A tmp"), "");
}

#[test]
fn a_support_bundle_goes_to_standard_output() {
    let Some(mut hosts) = Hosts::new() else { return };
    let _node = hosts.serve();
    assert!(hosts.type_in(0, "packmaster ctl support - | tar -ti").ends_with("/summary.txt"));
    hosts.refuses(0, "packmaster ctl support - >/dev/full", "No space");
}
