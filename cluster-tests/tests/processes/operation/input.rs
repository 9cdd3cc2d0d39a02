//! Input as people type it, text from outside, and the help.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use cluster_tests::binary::packmaster;
use cluster_tests::child::Limited;
use cluster_tests::cluster::Builder;

use crate::operation::advice::has_commits;

/// The words and the help of every command.
pub fn help_pages(program: &Path, words: &[String]) -> Vec<(Vec<String>, String)> {
    let help = String::from_utf8(
        Command::new(program).args(words).arg("--help").output_in_time().unwrap().stdout,
    )
    .unwrap();
    let listed = help
        .lines()
        .skip_while(|line| *line != "Commands:")
        .skip(1)
        .take_while(|line| !line.is_empty());
    let below = listed
        .filter_map(|line| line.strip_prefix("  ")?.split(' ').next())
        .filter(|name| !["", "help"].contains(name));
    let mut pages = Vec::from_iter(
        below.flat_map(|name| help_pages(program, &[words, &[name.to_owned()]].concat())),
    );
    pages.push((words.to_vec(), help));
    pages
}

#[test]
fn every_help_fits_80_columns_and_has_an_example() {
    let pages = help_pages(&packmaster(), &[]);
    assert!(pages.len() > 70, "{}", pages.len());
    for (words, help) in pages {
        assert!(help.contains("\nExample"), "{words:?} has no example");
        assert_eq!(help.lines().find(|line| line.chars().count() > 80), None, "{words:?}");
    }
}

#[test]
fn flags_files_and_settings_take_the_same_values() {
    let cluster = Builder::default()
        .nodes(1)
        .set("limits.transaction_bytes_max=64mib")
        .set("limits.wait_max=1H")
        .start();
    has_commits(&cluster, 0, b"root");
    let (peer, config) = (cluster.nodes[0].peer, cluster.dir().join("n1.toml"));
    for line in [
        format!("packmaster status --nodes ' {peer}, ' --json"),
        format!("PACKMASTER_NODES='127.0.0.1:1 {peer},' packmaster ctl --json status"),
        format!(
            "PACKMASTER_NODES=127.0.0.1:1 packmaster ctl status --config {} --output json",
            config.display()
        ),
    ] {
        assert_eq!(cluster.type_line(&line).done().json()["verdict"], "healthy", "{line}");
    }
    assert!(
        cluster.type_line("packmaster ctl config set keep.age 1H").done().stdout.contains("\"1h\"")
    );
    for (line, code) in [("config set keep.age 30M", 1), ("pause --for 30M", 2)] {
        let refused = cluster.type_line(&format!("packmaster ctl {line}"));
        assert!(
            refused.code == Some(code) && refused.stderr.contains("30min or 30months"),
            "{refused:?}"
        );
    }
    let history = cluster.type_line("packmaster ctl history --since '2020-01-01 01:00 +01'").done();
    assert!(history.stderr.contains("means 2020-01-01T00:00:00Z"), "{history:?}");
    assert!(
        history.stdout.contains("elect n1")
            && history.stdout.lines().all(|line| line.chars().count() <= 80),
        "{history:?}"
    );
    assert_eq!(cluster.type_line("packmaster ctl history --since 100000y").code, Some(2));
    cluster.finish();
}

#[test]
fn directories_of_others_are_left_alone_and_errors_name_paths() {
    let mut cluster = Builder::default().nodes(1).start();
    has_commits(&cluster, 0, b"root");
    cluster.terminate(0);
    let data = cluster.nodes[0].data.clone();
    // Not even root can list a directory whose path is too long.
    let script = "mkdir -m 0 lost+found; for i in $(seq 45); do mkdir -p .snapshot/$(printf %0100d 0); mv .snapshot \
                  $(printf %0100d 0); mkdir .snapshot; mv $(printf %0100d 0) .snapshot/; done";
    assert!(
        Command::new("sh")
            .args(["-c", script])
            .current_dir(&data)
            .status_in_time()
            .unwrap()
            .success()
    );
    cluster.launch(0);
    cluster.wait_healthy();
    cluster.ctl(&["pack", "--wait"]).done();
    assert!(data.join("lost+found").exists());
    assert!(
        Command::new("rm")
            .args(["-r", ".snapshot"])
            .current_dir(&data)
            .status_in_time()
            .unwrap()
            .success()
    );
    fs::remove_dir(data.join("lost+found")).unwrap();
    let missing = data.join("missing.durus").display().to_string();
    assert!(
        cluster.type_line(&format!("packmaster shelf verify {missing}")).stderr.contains(&missing)
    );
    cluster.finish();
}

#[test]
fn the_background_job_of_a_hook_outlives_it() {
    let marks = tempfile::tempdir().unwrap();
    let job = format!(
        "cd {}; (until test -e go; do sleep 0.1; test -d $PWD || exit; done; echo working >&2; touch done) &",
        marks.path().display()
    );
    let cluster = Builder::default()
        .nodes(1)
        .set(&format!("hook.job.command=['sh', '-c', '{job}']"))
        .set("hook.job.on=['role']")
        .start();
    cluster.wait_logged(0, "hook done", 1);
    fs::write(marks.path().join("go"), "").unwrap();
    cluster.wait_for("the job to end", |_| marks.path().join("done").exists().then_some(()));
    cluster.finish();
}

#[test]
fn control_characters_reach_no_terminal_and_no_log() {
    let cluster = Builder::default()
        .nodes(1)
        .set("hook.a\x1b[31m\u{9b}b={on = ['role'], command = ['true']}")
        .start();
    has_commits(
        &cluster,
        0,
        b"\x80\x02cshop\nPage\x1b[31m\xc2\x9b\nq\x00.\x80\x02X\x05\x00\x00\x00\x1b[31m.",
    );
    cluster.wait_for("the hook's entry", |cluster| {
        cluster.ctl(&["history"]).stdout.find("done in attempt")
    });
    cluster.wait_logged(0, "hook done", 1);
    let file = cluster.nodes[0].file().display().to_string();
    let mut texts = vec![cluster.nodes[0].log_text()];
    for format in ["", "--json"] {
        let lines = [
            format!("shelf show {file} 0"),
            format!("shelf history {file} 0"),
            format!("shelf diff {file} --at-seq 1"),
            "ctl history".into(),
            "ctl log".into(),
        ];
        texts.extend(
            lines.map(|line| cluster.type_line(&format!("packmaster {line} {format}")).stdout),
        );
    }
    for text in texts {
        assert!(
            text.contains("[31m") && !text.contains(|c: char| c.is_control() && c != '\n'),
            "{text:?}"
        );
    }
    cluster.finish();
}

/// The manual has a page for every command that is not hidden, whether or not a group of the help lists it.
#[test]
fn the_groups_of_the_help_list_every_command() {
    let dir = tempfile::tempdir().unwrap();
    assert!(
        Command::new(packmaster()).arg("man").arg(dir.path()).status_in_time().unwrap().success()
    );
    let names = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().file_name());
    let in_manual = BTreeSet::from_iter(names.map(|name| name.into_string().unwrap()));
    let pages = help_pages(&packmaster(), &[]);
    let page_name =
        |words: &[String]| [&["packmaster".to_owned()], words].concat().join("-") + ".1";
    assert_eq!(BTreeSet::from_iter(pages.iter().map(|(words, _)| page_name(words))), in_manual);
}
