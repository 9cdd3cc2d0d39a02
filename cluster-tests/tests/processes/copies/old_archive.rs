//! An archive with the pieces of months. No upload waits for a full listing, and every loss is still mended.

use std::time::Duration;

use cluster_tests::mock_s3::{Site, URL, Verb, piece_range};
use cluster_tests::permit;

/// With a commit every 10 s.
const PIECES_OF_90_DAYS: usize = 777_600;
const PAGE_DELAY: Duration = Duration::from_millis(200);
/// An upload begins within 15 s, which are this many pages. Those of a listing in the background count as well.
const PAGES_MAX: usize = 75;

/// Waits for a PUT of a piece whose key `is_meant`. Fails if too many pages were fetched before it.
#[track_caller]
fn expect_early_upload(site: &Site, after: &str, is_meant: impl Fn(&str) -> bool) {
    site.cluster.wait_for("an upload", |_| {
        let log = site.s3.bucket().log.clone();
        let upload = log.iter().position(|request| {
            request.verb == Verb::Put
                && piece_range(&request.key).is_some()
                && is_meant(&request.key)
        });
        let before = &log[..upload.unwrap_or(log.len())];
        let pages = before.iter().filter(|request| request.verb == Verb::List).count();
        assert!(pages <= PAGES_MAX, "{pages} pages were fetched after {after}, before any upload");
        upload
    });
}

/// Commits `n`, and checks that its upload does not wait for a listing.
#[track_caller]
fn commit_and_expect_early_upload(site: &Site, after: &str, n: u32) {
    site.cluster.master();
    site.s3.bucket().log.clear();
    let seq = site.commit(n);
    expect_early_upload(site, after, |_| true);
    site.wait_archived(seq);
}

fn no_upload_waits_for_a_listing(folders: usize) {
    let mut site = Site::with_old_archive(folders, PIECES_OF_90_DAYS / folders, 0);
    site.s3.bucket().page_delay = PAGE_DELAY;
    site.launch(0);
    commit_and_expect_early_upload(&site, "a start", 2);

    let old = site.s3.bucket().folders();
    site.s3.bucket().log.clear();
    site.cluster.ctl(&["pack", "--wait"]).done();
    expect_early_upload(&site, "a pack", |key| !old.iter().any(|folder| key.starts_with(folder)));
    commit_and_expect_early_upload(&site, "the upload of the packed file", 3);
    commit_and_expect_early_upload(&site, "another upload", 4);

    let archive = site.archive();
    assert!(["gap", "fault", "error"].iter().all(|key| archive[key].is_null()), "{archive}");
    assert_eq!(site.s3.bucket().folders().len(), folders + 1);
    site.cluster.finish();
}

#[test]
fn no_upload_waits_for_the_listing_of_one_large_folder() {
    no_upload_waits_for_a_listing(1);
}

#[test]
fn no_upload_waits_for_the_listing_of_six_large_folders() {
    no_upload_waits_for_a_listing(6);
}

/// Few enough to be read back, in pages so short that a full listing has more than `PAGES_MAX`.
const READABLE_PIECES: usize = 5000;
const SHORT_PAGE_ENTRIES: usize = 50;

/// A running node, whose only folder has lost the objects that `lost` picks from its keys. `head` is the last key.
fn start_after_loss(lost: impl FnOnce(&[String]) -> &[String]) -> Site {
    permit::take();
    let mut site = Site::with_old_archive(1, READABLE_PIECES, 0);
    let mut bucket = site.s3.bucket();
    lost(&bucket.keys()).iter().for_each(|key| bucket.remove(key));
    (bucket.page_entries, bucket.page_delay) = (SHORT_PAGE_ENTRIES, PAGE_DELAY);
    drop(bucket);
    site.launch(0);
    site
}

fn finish_when_whole(site: Site) {
    site.s3.bucket().page_delay = Duration::ZERO;
    site.wait_archived(site.commit(3));
    site.cluster.wait_for("a whole archive", |_| {
        site.run(&format!("archive list {URL}")).status.success().then_some(())
    });
    site.check_restore(URL);
    site.cluster.finish();
}

#[test]
fn the_lost_last_pieces_of_a_large_folder_are_mended_without_a_full_listing() {
    let site = start_after_loss(|keys| &keys[READABLE_PIECES - 120..READABLE_PIECES]);
    commit_and_expect_early_upload(&site, "a start", 2);
    finish_when_whole(site);
}

#[test]
fn the_lost_head_and_last_pieces_of_a_large_folder_are_mended_without_a_full_listing() {
    let site = start_after_loss(|keys| &keys[READABLE_PIECES - 120..]);
    commit_and_expect_early_upload(&site, "a start", 2);
    finish_when_whole(site);
}

#[test]
fn a_gap_in_the_middle_of_a_large_folder_is_found_in_the_background_and_mended() {
    const GAP: usize = READABLE_PIECES * 4 / 5;
    let site = start_after_loss(|keys| &keys[GAP..GAP + 3]);
    commit_and_expect_early_upload(&site, "a start", 2);
    site.s3.bucket().page_delay = Duration::ZERO;
    // Nobody commits, so only the node's own listing can cause this upload.
    site.cluster.wait_for("the upload of the lost bytes", |_| {
        let bucket = site.s3.bucket();
        let uploads = bucket.log.iter().filter(|request| request.verb == Verb::Put);
        uploads.filter_map(|request| piece_range(&request.key)).find(|range| range.contains(&GAP))
    });
    finish_when_whole(site);
}
