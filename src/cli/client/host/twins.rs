//! Says how to start the stopped nodes that a command has found.
//!
//! Twins with the same addresses compete for the same clients, and the start of the wrong one hides commits. So the
//! advice follows what their files show (`commits`). Twins with other addresses are separate sites.

use packmaster_core::admin::render::shell::{printable, quoted};
use packmaster_core::admin::status::maintenance::rfc3339_whole_seconds;
use packmaster_server::enrolment::commits::FileEnds;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::kind::Standing;
use packmaster_server::enrolment::records::{Records, StandIn};
use packmaster_server::enrolment::{copy, twin};

use super::inventory::{Entry, State, inventory};
use super::{describe, start_command};

struct Twin<'a> {
    entry: &'a Entry,
    home: &'a EnrolmentDirectory,
    ends: FileEnds,
}

/// Sentences about the entries that are `meant`, none of which runs. `all` is the whole inventory.
pub(crate) fn describe_stopped(meant: &[Entry], all: &[Entry]) -> Vec<String> {
    let is_left = |place: &EnrolmentDirectory| {
        all.iter().flat_map(|it| &it.home).any(|it| copy::has_left(it, place))
    };
    let is_outdated =
        |entry: &&Entry| entry.state != State::Complete && entry.home.as_ref().is_some_and(is_left);
    let (outdated, mut entries): (Vec<&Entry>, Vec<&Entry>) = meant.iter().partition(is_outdated);
    // A missing directory may be the present one, on a disk that is not mounted.
    entries.sort_by_key(|entry| entry.state != State::Missing);
    if entries.is_empty() {
        entries = outdated;
    }
    let (all, mut sentences) = with_stand_ins(all, &entries);
    for entry in entries {
        let twins = twins_at_addresses_of(entry, &all);
        let sentence = match twins.iter().find(|twin| twin.entry.socket.is_some()) {
            Some(running) if entry.standing == Standing::Settled => point_to_running(running.home),
            Some(running) => format!("{}\n{}", describe(entry), point_to_running(running.home)),
            None if twins.len() > 1 => choose_among(twins),
            None => describe(entry),
        };
        if !sentences.contains(&sentence) {
            sentences.push(sentence);
        }
    }
    sentences
}

/// Lets the node in `home` report a stopped twin with newer commits, which its own process could not find.
pub(crate) fn record_newer_twin(home: &EnrolmentDirectory) {
    let is_stopped =
        |entry: &Entry| entry.is_node() && entry.state == State::Complete && entry.socket.is_none();
    let stopped = inventory(&[]).into_iter().filter(is_stopped).filter_map(|entry| entry.home);
    twin::record_newer_twin(home, &Vec::from_iter(stopped));
}

/// Adds the copies that have run in place of the `stopped` nodes. Also returns a sentence for each that is missing.
fn with_stand_ins(all: &[Entry], stopped: &[&Entry]) -> (Vec<Entry>, Vec<String>) {
    let (mut all, mut missing) = (all.to_vec(), Vec::new());
    let startable = stopped.iter().filter(|entry| entry.state == State::Complete);
    let stand_ins = startable.filter_map(|entry| Records::read(entry.home.as_ref()?).stand_in);
    for StandIn { directory: home, record } in stand_ins {
        if all.iter().any(|entry| entry.is_in(&home)) {
            continue;
        }
        let [path, record] = [home.path(), &record].map(|path| quoted(&path.to_string_lossy()));
        match Entry::read(home) {
            Entry { state: State::Missing, .. } => missing.push(printable(&format!(
                "{path} is missing. It has run in place of this node, and may have newer commits: mount its disk, and \
                 repeat this command. Only if it is gone for good: rm {record}"
            ))),
            entry => all.push(entry),
        }
    }
    (all, missing)
}

fn point_to_running(twin: &EnrolmentDirectory) -> String {
    let path = quoted(&twin.path().to_string_lossy());
    printable(&format!(
        "{} runs in another directory: packmaster status --data {path}",
        twin.title()
    ))
}

/// The entry itself is among them.
fn twins_at_addresses_of<'a>(entry: &Entry, all: &'a [Entry]) -> Vec<Twin<'a>> {
    let can_start = |entry: &Entry| entry.is_node() && entry.state == State::Complete;
    let is_stopped = can_start(entry) && entry.socket.is_none();
    let Some(own) = entry.home.as_ref().filter(|_| is_stopped) else { return Vec::new() };
    let twin = |entry: &'a Entry| {
        let home = entry.home.as_ref().filter(|home| home.is_copy_of(own))?;
        (can_start(entry) && copy::have_same_address(home, own)).then(|| Twin {
            entry,
            home,
            ends: FileEnds::read(home),
        })
    };
    all.iter().filter_map(twin).collect()
}

fn choose_among(mut twins: Vec<Twin<'_>>) -> String {
    let title = printable(&twins[0].home.title());
    let path = |twin: &Twin<'_>| printable(&quoted(&twin.home.path().to_string_lossy()));
    twins.sort_by_key(|twin| {
        std::cmp::Reverse(twin.ends.last_change().map(|change| change.time_us))
    });
    let has_all = |twin: &&Twin<'_>| {
        twins.iter().all(|it| std::ptr::eq(it, *twin) || twin.ends.shows_all_of(&it.ends))
    };
    // Of those with the same commits, the one in use is preferred.
    let use_of = |twin: &&Twin<'_>| {
        let is_successor = twins.iter().any(|other| copy::has_left(twin.home, other.home));
        (twin.entry.standing == Standing::Settled, is_successor, twin.entry.has_service)
    };
    let Some(best) = twins.iter().filter(has_all).max_by_key(use_of) else {
        let line = |twin: &Twin<'_>| {
            let time = twin
                .ends
                .last_change()
                .map_or("unknown".into(), |change| rfc3339_whole_seconds(change.time_us));
            format!("\n  {}  # in {}; last change: {time}", start_command(twin.home), path(twin))
        };
        return format!(
            "{title} does not run. It has several directories with the same address, and none is known to have all \
             commits of the others. Start only the one that your applications have used last:{}",
            String::from_iter(twins.iter().map(line))
        );
    };
    let others = twins.iter().filter(|twin| !std::ptr::eq(*twin, best)).map(path);
    format!(
        "{title} does not run. To start it: {}\nIts directory {} has all commits of {}, which must not be started.",
        start_command(best.home),
        path(best),
        Vec::from_iter(others).join(" and ")
    )
}
