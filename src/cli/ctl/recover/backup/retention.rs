//! Which backups stay: the newest ones, and the newest of each of the last days, weeks and months that have one.

use time::Date;

/// The options that determine which backups a rotation keeps.
#[derive(Clone, Copy, Debug, Default, PartialEq, clap::Args)]
pub(super) struct Retention {
    /// In a directory: keep this many backups of this cluster and remove older ones. Files with other names, stale
    /// backups and those of an earlier point in time are neither counted nor removed
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    /// Also keep the last backup of each of this many days (UTC) that have one
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep_daily: Option<u32>,
    /// Also keep the last backup of each of this many weeks, which begin on Monday
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep_weekly: Option<u32>,
    /// Also keep the last backup of each of this many months
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep_monthly: Option<u32>,
}

/// Maps a day to a key that identifies its period: its day, week or month.
type Period = fn(Date) -> (i32, u16);

impl Retention {
    pub fn has_any_keep_option(&self) -> bool {
        *self != Retention::default()
    }

    /// Whether the dates of the backups matter, and not only their number.
    pub fn has_calendar_rules(&self) -> bool {
        self.keep_daily.or(self.keep_weekly).or(self.keep_monthly).is_some()
    }

    /// Whether each backup stays. `days` are the dates of the backups, newest state first. The first always stays.
    pub fn select_kept_backups(&self, days: &[Date]) -> Vec<bool> {
        let mut keeps =
            Vec::from_iter((0..days.len()).map(|nth| nth < self.keep.unwrap_or(1) as usize));
        let rules: [(Option<u32>, Period); 3] = [
            (self.keep_daily, |day| (day.year(), day.ordinal())),
            (self.keep_weekly, |day| (day.to_iso_week_date().0, day.iso_week().into())),
            (self.keep_monthly, |day| (day.year(), day.month() as u16)),
        ];
        for (count, period) in rules {
            let mut seen = Vec::new();
            for (day, keeps) in days.iter().zip(&mut keeps) {
                if seen.len() < count.unwrap_or(0) as usize && !seen.contains(&period(*day)) {
                    seen.push(period(*day));
                    *keeps = true;
                }
            }
        }
        keeps
    }
}

#[cfg(test)]
mod tests {
    use time::macros::date;

    use super::*;

    #[test]
    fn two_backups_a_day_thin_out_and_keep_what_each_rule_asks_for() {
        let retention = Retention {
            keep: Some(3),
            keep_daily: Some(3),
            keep_weekly: Some(3),
            keep_monthly: Some(3),
        };
        let (mut kept, mut day) = (Vec::new(), date!(2026 - 09 - 01));
        while day <= date!(2027 - 01 - 05) {
            for _ in 0..2 {
                kept.insert(0, day);
                let mut keeps = retention.select_kept_backups(&kept).into_iter();
                kept.retain(|_| keeps.next().unwrap());
            }
            day = day.next_day().unwrap();
        }
        // 2027-01-03 is a Sunday, and ends a week that has begun in 2026.
        let expected = [
            "2027-01-05",
            "2027-01-05",
            "2027-01-04",
            "2027-01-03",
            "2026-12-31",
            "2026-12-27",
            "2026-11-30",
        ];
        assert_eq!(Vec::from_iter(kept.iter().map(Date::to_string)), expected);
    }
}
