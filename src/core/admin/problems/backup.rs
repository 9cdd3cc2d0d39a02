//! A backup for which there was no disk space.

use super::{Facts, Finding};
use crate::admin::status::backups::{age, last_backup_wall_us};
use crate::next_step::ctl;

pub(super) fn find_refused_backup(facts: &Facts<'_>) -> Vec<Finding> {
    let view = facts.view;
    let known = view.heard.values().filter_map(|heard| heard.beat.report().refused_backup.as_ref());
    let newest = known.max_by_key(|refused| refused.wall_us);
    let Some(refused) = newest.filter(|refused| refused.wall_us > last_backup_wall_us(view)) else {
        return Vec::new();
    };
    let ago = age(view.now_wall_us.saturating_sub(refused.wall_us) as f64 / 1e6);
    let text = format!("A backup was refused {ago} ago: {}.", refused.why);
    let why = "free space for the backup, or choose another disk. Then make a backup";
    vec![Finding::new(text, ctl("backup --help", why))]
}
