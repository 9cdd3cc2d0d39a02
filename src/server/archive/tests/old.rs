//! An archive of many pages: the writer lists only its end, and still notices what a full listing would.

use super::*;

const PAGES: usize = 40;
/// What an update may list: the folders, and a bisection of the newest one.
const PAGES_OF_UPDATE_MAX: usize = 24;

impl Site {
    fn old(flavor: Flavor) -> Site {
        let mut site = Site::new(flavor, 0);
        site.store = Arc::new(MemStore::with_pages_of(Some(20)));
        site.standby = Standby::new(&site.store, 1 << 20);
        (0..PAGES * 20).for_each(|_| site.commit_and_archive());
        site
    }

    /// Commits, and returns the number of pages that the update lists.
    fn pages_of_update(&mut self) -> usize {
        *self.store.listed_page_count.lock().unwrap() = 0;
        self.commit_and_archive();
        *self.store.listed_page_count.lock().unwrap()
    }

    fn remove(&self, keys: &[(String, String)]) {
        self.store.objects().retain(|key, _| !keys.contains(key));
    }
}

#[test]
fn an_update_lists_little_after_a_start_or_a_pack_and_otherwise_nothing() {
    for flavor in FLAVORS {
        let mut site = Site::old(flavor);
        assert_eq!(site.pages_of_update(), 0, "{flavor:?}");
        site.standby.restart(false);
        assert!(site.pages_of_update() <= 4, "{flavor:?}");
        site.database.pack(0);
        assert!(site.pages_of_update() <= 8, "{flavor:?}");
        assert_eq!(site.value(None), Ok(site.now_us));
    }
}

#[test]
fn a_lost_end_is_mended_by_the_next_update() {
    let mut site = Site::old(Flavor::Cluster);
    // The head sorts last.
    for (lost_count, keeps_head, restarts) in
        [(1, true, false), (50, true, true), (0, false, false), (70, false, true)]
    {
        let keys = site.keys();
        let head = keys.len() - 1;
        site.remove(&keys[head - lost_count..head + usize::from(!keeps_head)]);
        assert!(site.value(None).is_err());
        if restarts {
            site.standby.restart(false);
        }
        let pages = site.pages_of_update();
        assert!(pages <= PAGES_OF_UPDATE_MAX, "{pages} pages for {lost_count} pieces");
        assert_eq!(site.value(None), Ok(site.now_us));
    }
}

#[test]
fn an_end_that_is_lost_within_a_transaction_costs_only_the_pages_of_that() {
    let mut site = Site::old(Flavor::Cluster);
    site.standby.set_piece_bytes(64);
    site.now_us += 10;
    site.database.commit(site.now_us, 64 * 50);
    site.standby.run(&site.database.source(2), site.now_us).unwrap();
    let keys = site.keys();
    site.remove(&keys[keys.len() - 4..]);
    site.standby.restart(false);
    let pages = site.pages_of_update();
    assert!(pages <= PAGES_OF_UPDATE_MAX + 12, "{pages} pages");
    assert_eq!(site.value(None), Ok(site.now_us));
}

#[test]
fn a_gap_is_mended_after_an_audit_and_only_once() {
    let mut site = Site::old(Flavor::Cluster);
    assert!(!site.standby.audit());
    site.remove(&site.keys()[100..=100]);
    site.commit_and_archive();
    assert!(site.value(None).is_err());
    assert!(site.standby.audit());
    assert!(site.pages_of_update() <= 4);
    assert_eq!(site.value(None), Ok(site.now_us));
    assert_eq!(site.value(Some(Moment::Seq(Seq(101)))), Ok(1010));
    assert!(!site.standby.audit());
}

#[test]
fn a_rival_at_the_end_is_noticed_at_once() {
    for (flavor, packs) in FLAVORS.into_iter().flat_map(|flavor| [(flavor, false), (flavor, true)])
    {
        let mut site = Site::old(flavor);
        let mut rival = site.database.clone();
        let mut standby = Standby::new(&site.store, 1 << 20);
        rival.commit(site.now_us + 1, 0);
        standby.run(&rival.source(1), site.now_us).unwrap();
        if packs {
            rival.pack(0);
            standby.run(&rival.source(2), site.now_us).unwrap();
        }
        let keys = site.keys();
        (0..3).for_each(|_| site.commit());
        let refused = site.standby.run(&site.database.source(1), site.now_us);
        assert_matches!(refused, Err(WriteError::NeedsRebase(_)), "{flavor:?}");
        assert_eq!(site.keys(), keys);
    }
}

/// Without a chain, the last piece says nothing about the bytes before it.
#[test]
fn a_plain_file_that_differs_long_before_the_end_is_refused() {
    let site = Site::old(Flavor::Plain);
    let mut other = Database::new(Flavor::Plain, 1);
    for value in &site.database.values {
        other.commit(if *value == 1000 { 1001 } else { *value }, 20);
    }
    assert_matches!(site.other_writer(&other, false), Err(WriteError::NeedsRebase(_)));
}
