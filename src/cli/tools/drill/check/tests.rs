use super::*;

/// Commit 1 is acknowledged at 13 and commit 2 at 23; 3 is a conflict, and 4 gets no answer.
const WRITER: &str = r#"{"connected":{"address":"a"}}
{"read":{"asked":10,"answered":11,"seen":[[0,0,0],[1,0,0]]}}
{"send":{"at":12,"tag":1}}
{"acknowledged":{"at":13}}
{"read":{"asked":20,"answered":21,"seen":[[1,1,1],[2,0,0]]}}
{"send":{"at":22,"tag":2}}
{"acknowledged":{"at":23}}
{"read":{"asked":30,"answered":31,"seen":[[0,1,1],[2,1,2]]}}
{"send":{"at":32,"tag":3}}
{"conflict":{"at":33}}
{"read":{"asked":40,"answered":41,"seen":[[0,1,1],[2,1,2]]}}
{"send":{"at":42,"tag":4}}
{"disconnected":{"at":43,"error":"ShortRead"}}"#;

fn writer() -> ClientHistory {
    let mut record = ClientHistory::default();
    WRITER.lines().for_each(|line| record.add_journal_line(serde_json::from_str(line).unwrap()));
    record
}

fn books(books: [&[Tag]; 3]) -> Books {
    books.map(<[Tag]>::to_vec).to_vec()
}

#[test]
fn each_wrong_database_is_noticed() {
    let cases: [([&[Tag]; 3], _); 8] = [
        ([&[1], &[1, 2], &[2]], Ok(())),
        ([&[1, 4], &[1, 2], &[2, 4]], Ok(())),
        ([&[1], &[1], &[]], Err(Violation::Lost(2))),
        ([&[1], &[1, 2, 2], &[2, 2]], Err(Violation::Twice(2))),
        ([&[1, 9], &[1, 2], &[2]], Err(Violation::NeverSent(9))),
        ([&[1, 3], &[1, 2], &[2, 3]], Err(Violation::RefusedButStored(3))),
        ([&[1, 4], &[1, 2], &[2]], Err(Violation::NotAsSent(4))),
        ([&[1], &[2, 1], &[2]], Err(Violation::NotAsSent(1))),
    ];
    for (stored, wanted) in cases {
        assert_eq!(
            check_client_histories(&[writer()], &books(stored), 100, &[]),
            wanted,
            "{stored:?}"
        );
    }
}

#[test]
fn each_wrong_read_is_noticed() {
    let judge = |reads: &[(Time, &[BookState])]| {
        let mut reader = ClientHistory::default();
        for &(request_time, seen) in reads {
            reader.add_journal_line(ClientJournalLine::Read {
                request_time,
                answer_time: request_time + 1,
                seen: seen.to_vec(),
            });
        }
        check_client_histories(&[writer(), reader], &books([&[1, 4], &[1, 2], &[2, 4]]), 100, &[])
    };
    assert_eq!(judge(&[(22, &[(1, 1, 1), (2, 0, 0)]), (22, &[(1, 2, 2), (2, 1, 2)])]), Ok(()));
    assert_eq!(judge(&[(24, &[(1, 1, 1)])]), Err(Violation::StaleRead(2)));
    assert_eq!(judge(&[(34, &[(0, 2, 3)])]), Err(Violation::ReadNotStored(3)));
    assert_eq!(judge(&[(15, &[(1, 2, 2)])]), Err(Violation::ReadBeforeSent(2)));
    assert_eq!(judge(&[(22, &[(1, 2, 2), (2, 0, 0)])]), Err(Violation::ReadInPart(2)));
    assert_eq!(judge(&[(50, &[(0, 2, 4)]), (52, &[(0, 1, 1)])]), Err(Violation::ReadBackwards(4)));
}

#[test]
fn only_commits_of_a_period_that_was_given_up_may_be_missing() {
    let given_up = [TimePeriod { from: 15, until: 50 }];
    let rescued = books([&[1], &[1], &[]]);
    assert_eq!(check_client_histories(&[writer()], &rescued, 100, &given_up), Ok(()));
    assert_eq!(
        check_client_histories(&[writer()], &books([&[], &[], &[]]), 100, &given_up),
        Err(Violation::Lost(1))
    );
    let earlier = [TimePeriod { from: 14, until: 19 }];
    assert_eq!(
        check_client_histories(&[writer()], &rescued, 100, &earlier),
        Err(Violation::Lost(2))
    );

    let tally = count_client_events(&[writer()], &rescued, TimePeriod { from: 0, until: 100 });
    assert_eq!(
        (tally.acked_commit_count, tally.acked_found_count, tally.conflicts, tally.read_count),
        (2, 1, 1, 4)
    );
    assert_eq!(
        (tally.longest_pause_seconds, tally.disconnects_by_error["ShortRead"]),
        (10.0 / 1e9, 1)
    );
}

#[test]
fn a_restore_gives_up_exactly_the_commits_between_its_state_and_one_moment() {
    // Another client, whose commit 5 is acknowledged at 18.
    let other = || {
        let mut record = ClientHistory::default();
        record.add_journal_line(ClientJournalLine::Read {
            request_time: 15,
            answer_time: 16,
            seen: vec![(0, 1, 1)],
        });
        record.add_journal_line(ClientJournalLine::Send { at: 17, tag: 5 });
        record.add_journal_line(ClientJournalLine::Acknowledged { at: 18 });
        record
    };
    let judge = |command_start_time, stored| {
        let (records, books) = ([writer(), other()], books(stored));
        let period = period_discarded_by_restore(
            RecordedRestore { restored_state_time: 14, command_start_time, command_end_time: 50 },
            &records,
            &books,
        )?;
        check_client_histories(&records, &books, 100, &[period])
    };
    assert_eq!(judge(25, [&[1], &[1], &[]]), Ok(()));
    assert_eq!(judge(25, [&[], &[], &[]]), Err(Violation::Lost(1)));
    assert_eq!(judge(25, [&[1], &[1, 2], &[2]]), Err(Violation::NotGivenUp(2)));
    assert_eq!(judge(19, [&[1], &[1, 2], &[2]]), Ok(()), "it took effect between 5 and 2");
    assert_eq!(judge(15, [&[1, 5], &[1], &[]]), Err(Violation::Lost(2)), "2 came after 5");
}

#[test]
fn the_checker_uses_no_code_of_the_server() {
    let source = include_str!("../check.rs");
    assert!(!source.contains("crate::") && !source.contains("super::"));
}
