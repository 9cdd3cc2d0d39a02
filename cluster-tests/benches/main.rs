//! The benchmarks: `cargo bench -p cluster-tests --profile dist -- NAME [PART...] [OPTIONS]`. Without a name, they are
//! listed. `PACKMASTER_BIN` names the binary to measure instead of the one that cargo builds.

mod application;
mod archive;
mod backup;
mod bulk_work;
mod calm;
mod clients;
mod cold;
mod contention;
mod cost;
mod failover;
mod files;
mod growth;
mod large_file;
mod membership;
mod memory;
mod old_archive;
mod own_archive;
mod pack;
mod pack_busy;
mod pack_cluster;
mod peers;
mod proxy;
mod recorder;
mod request_floor;
mod requests;
mod sizes;
mod support;
mod tls;
mod upkeep;
mod versions;

use clap::error::ErrorKind;
use clap::{CommandFactory, Parser};
use support::Options;

/// A name, what the bench measures, its parts, and its function.
type Bench = (&'static str, &'static str, &'static [&'static str], fn(&Options));

const BENCHES: [Bench; 29] = [
    ("application", "what a Python application feels", application::PARTS, application::run),
    ("archive", "a restore from a distant S3", &[], archive::run),
    ("backup", "a backup, beside cp, sync and sha1sum", &[], backup::run),
    ("bulk_work", "backup, encryption and TLS, beside the build in --old", &[], bulk_work::run),
    ("calm", "needless elections", calm::PARTS, calm::run),
    ("clients", "loads and commits, beside ceilings and stock Durus", clients::PARTS, clients::run),
    ("cold", "commits beside loads from the disk", &[], cold::run),
    ("contention", "conflicts of stock clients", contention::PARTS, contention::run),
    ("cost", "what a commit and a load cost on each node", &[], cost::run),
    ("failover", "the pause when mastership moves, beside etcd", failover::PARTS, failover::run),
    ("files", "the tools on files, beside the usual commands", &[], files::run),
    ("growth", "starts and packs of a small and a large file", &[], growth::run),
    (
        "large_file",
        "import, join, pack, rebase and backup of 20 million objects",
        &[],
        large_file::run,
    ),
    ("membership", "nodes that come back or join", &[], membership::run),
    ("memory", "the memory that a large commit takes", &[], memory::run),
    ("old_archive", "what the age of an archive costs", old_archive::PARTS, old_archive::run),
    ("own_archive", "a cluster's archive and its restore", own_archive::PARTS, own_archive::run),
    ("pack", "an offline pack, beside stock Durus", &[], pack::run),
    ("pack_busy", "a pack beside a writer of 10 MiB/s", pack_busy::PARTS, pack_busy::run),
    ("pack_cluster", "what clients notice of a pack", &[], pack_cluster::run),
    ("peers", "web requests, beside stock Durus, ZEO and RelStorage", &[], peers::run),
    ("proxy", "what a proxy costs and gains", &["speed", "pauses", "clients"], proxy::run),
    ("recorder", "what the flight recorder costs", &[], recorder::run),
    (
        "request_floor",
        "one client's requests, as multiples of their floors",
        &[],
        request_floor::run,
    ),
    ("requests", "the requests of a web application", requests::PARTS, requests::run),
    ("sizes", "the life of a cluster with a very large file", &[], sizes::run),
    ("tls", "what TLS costs", &["failover", "clients", "storm"], tls::run),
    (
        "upkeep",
        "packs, joins and idle cost, beside shelf pack and etcd",
        upkeep::PARTS,
        upkeep::run,
    ),
    ("versions", "this build beside the one in --old", &[], versions::run),
];

fn main() {
    let options = Options::parse();
    let Some(wanted) = options.name.as_ref().map(|name| name.replace('-', "_")) else {
        for (name, about, parts, _) in BENCHES {
            println!("{name:<14}{about}");
            if !parts.is_empty() {
                println!("{:<16}parts: {}", "", parts.join(" "));
            }
        }
        println!("\n{}", Options::command().render_help());
        return;
    };
    let Some((name, _, parts, run)) = BENCHES.into_iter().find(|(name, ..)| *name == wanted) else {
        refuse(format!("there is no bench {wanted}; run without a name for a list"));
    };
    if let Some(part) = options.parts.iter().find(|part| !parts.contains(&part.as_str())) {
        refuse(format!("the bench {name} has no part {part}; its parts are {parts:?}"));
    }
    if options.services {
        cluster_tests::sessions::separate();
    }
    run(&options);
}

fn refuse(why: String) -> ! {
    Options::command().error(ErrorKind::InvalidValue, why).exit()
}
