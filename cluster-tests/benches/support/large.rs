//! What the benches with large files share: the files, and builds of packmaster that take turns.
//!
//! Generated files are kept in `target/bench`.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use cluster_tests::bigfile::{self, BigFile};
use cluster_tests::child::Running;
use cluster_tests::cluster::Cluster;
use cluster_tests::journal::median;
use cluster_tests::status::Status;
use cluster_tests::stock;
use serde_json::{Value, json};

use super::turns::in_turns;
use super::{Options, TEXT};
use crate::support::WORK_LIMIT;

pub const MIB: f64 = (1 << 20) as f64;

/// A file with this many objects, about half of which are garbage. It must not be changed.
pub fn file(objects: u64) -> (PathBuf, BigFile) {
    let dir = stock::target_dir().join("bench");
    let path = dir.join(format!("{objects}.durus"));
    if !path.exists() {
        fs::create_dir_all(&dir).expect("create the directory");
        let part = path.with_extension("part");
        bigfile::write(&part, objects, TEXT).expect("write the file");
        fs::rename(&part, &path).expect("name the file");
    }
    let (live, bytes) = (bigfile::live(objects), read_all(&path));
    println!("{objects} objects, {} of them live, {:.0} MiB", live.len(), bytes as f64 / MIB);
    (path, BigFile { objects, live, bytes })
}

/// Brings a file into the page cache. Returns its length.
pub fn read_all(file: &Path) -> u64 {
    let mut file = io::BufReader::with_capacity(1 << 20, File::open(file).expect("open the file"));
    io::copy(&mut file, &mut io::sink()).expect("read the file")
}

/// Waits up to 300 s, since the nodes may first import or open a large file.
pub fn wait_healthy(cluster: &Cluster) {
    cluster.wait_for_within("healthy nodes", WORK_LIMIT, |cluster| {
        cluster.try_status().ok().filter(Status::is_healthy)
    });
}

/// Measures each build `runs` times, and begins each run with another one. Prints the medians of the figures, which are
/// named by `rows`. Returns them by row and then by build.
pub fn compare<const N: usize>(
    options: &Options,
    rows: [&str; N],
    runs: usize,
    mut measure: impl FnMut(&Path, usize) -> [f64; N],
) -> [Vec<f64>; N] {
    let (programs, mut turn) = (options.builds(), 0);
    let figures = in_turns(runs, programs.len(), |which| {
        let measured = measure(&programs[which], turn / programs.len());
        println!("{}: {measured:.3?}", programs[which].display());
        turn += 1;
        measured
    });
    std::array::from_fn(|row| {
        let of = |all: &Vec<[f64; N]>| median(all.iter().map(|one| one[row]).collect());
        let medians: Vec<f64> = figures.iter().map(of).collect();
        println!("{:<56} {medians:>12.3?}", rows[row]);
        medians
    })
}

/// The result of `compare` for scripts.
pub fn json(options: &Options, rows: &[&str], medians: &[Vec<f64>]) -> Value {
    let rows = rows.iter().zip(medians).map(|(what, all)| json!({ "what": what, "medians": all }));
    json!({ "programs": options.builds(), "rows": rows.collect::<Vec<_>>() })
}

/// Packs a link `to` of the file `made`, which stays as it is. Returns the seconds, and the greatest resident memory in
/// MiB.
pub fn pack(program: &Path, made: &Path, to: &Path) -> (f64, f64) {
    if to.exists() {
        fs::remove_file(to).expect("remove the earlier result");
    }
    fs::hard_link(made, to).expect("link the file");
    let began = Instant::now();
    let mut command = Command::new(program);
    command.args(["shelf", "pack"]).arg(to).stdout(Stdio::null()).stderr(Stdio::null());
    let mut child = Running::start(&mut command);
    let mut peak: f64 = 0.0;
    loop {
        if let Some(ended) = child.try_wait().expect("the status of packmaster") {
            assert!(ended.success(), "packmaster shelf pack: {ended}");
            return (began.elapsed().as_secs_f64(), peak);
        }
        assert!(began.elapsed() < WORK_LIMIT, "the pack does not end");
        // The last one is read at most about 2 ms before the end.
        peak = peak.max(memory_mib(child.id(), "VmHWM:").unwrap_or(0.0));
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// A figure of `/proc/PID/status`.
pub fn memory_mib(pid: u32, key: &str) -> Option<f64> {
    let text = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(key))?;
    Some(line.trim().strip_suffix(" kB")?.trim().parse::<f64>().ok()? / 1024.0)
}

/// The least that a pack can take: seconds to write and sync a file as long as `packed`, which is removed for it.
pub fn write_as_much(packed: &Path) -> f64 {
    use std::io::Write;
    let len = fs::metadata(packed).expect("its length").len();
    fs::remove_file(packed).expect("remove the packed file");
    let piece = vec![b'x'; 1 << 20];
    let began = Instant::now();
    let mut file = File::create(packed).expect("create a file");
    for at in (0..len).step_by(piece.len()) {
        file.write_all(&piece).expect("write");
        // The disk begins to write at once, as it does for a pack.
        let len = std::num::NonZeroU64::new(piece.len() as u64);
        rustix::fs::fadvise(&file, at, len, rustix::fs::Advice::DontNeed).expect("advise");
    }
    file.sync_data().expect("sync");
    began.elapsed().as_secs_f64()
}
