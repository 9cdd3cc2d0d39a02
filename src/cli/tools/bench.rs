//! `packmaster bench`: measures how fast a Durus server is, packmaster or stock Durus.
//!
//! Each client has its own connection and repeats one kind of request as fast as it gets answers. The bench measures
//! the time from a request to its complete answer. A few threads drive all clients (`drive`). It first creates its own
//! objects. Nothing refers to them, so the next pack removes them. Results go to standard output, messages to standard
//! error.

use std::process::ExitCode;
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use hdrhistogram::Histogram;
use indicatif::ProgressBar;
use packmaster_server::config::{DURUS_PORT, split_list, with_port};
use packmaster_server::{errln, outln};
use serde_json::json;

mod drive;

use drive::{Request, RequestResult};
use packmaster_server::config::OutputFormat;

use super::{bar_style, cli_value_name, error_text};
use crate::client::durus::{
    CommitAnswer, DurusClient, Socket, empty_root_record, text_object_record,
};

const OBJECTS_PER_SETUP_COMMIT: usize = 500;
const OIDS_MAX: usize = 255;
const RECORDED_LATENCY_US_MAX: u64 = 600_000_000;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Nothing refers to the objects that the bench creates, so the next pack removes them.
Exit status: 0 done; 1 a client failed, or no server could be reached; 2 usage.
Example: packmaster bench --workload commit --clients 16 --address 127.0.0.1:2972,127.0.0.1:2973")]
pub struct Args {
    /// Address of the server: HOST:PORT, the path of a Unix socket, or @NAME for an abstract one; clients are spread
    /// over several addresses
    #[arg(long, visible_aliases = ["node", "nodes"], value_name = "ADDRESS", value_delimiter = ',',
        default_value = "127.0.0.1:2972")]
    address: Vec<String>,
    /// Kind of requests
    #[arg(long, value_enum, default_value_t = Workload::Mixed)]
    workload: Workload,
    /// Number of clients
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    clients: u32,
    /// Number of objects that are created first, and then loaded or stored again
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..))]
    objects: u32,
    /// Length of the text in an object, in bytes
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(..=16 << 20))]
    size: u32,
    /// Objects in one bulk load
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    bulk: u32,
    /// Objects in one commit
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    per_commit: u32,
    /// How long to measure, such as 10s
    #[arg(long, default_value = "10s", value_parser = packmaster_core::parse::duration)]
    time: Duration,
    /// Format of standard output
    #[arg(long, value_enum, default_value_t = OutputFormat::Table)]
    output: OutputFormat,
}

/// The kind of requests that the clients send.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Workload {
    /// Load one object per request
    Load,
    /// Load many objects per request
    Bulk,
    /// Store existing objects; each client has its own, so there are no conflicts
    Commit,
    /// Nine loads, then a commit
    Mixed,
}

/// The results of one client, or of all together.
struct BenchMeasurements {
    latency_us: Histogram<u64>,
    object_count: u64,
    record_bytes: u64,
    conflict_count: u64,
}

impl BenchMeasurements {
    fn new() -> Result<BenchMeasurements> {
        let latency_us = Histogram::new_with_max(RECORDED_LATENCY_US_MAX, 3)?;
        Ok(BenchMeasurements { latency_us, object_count: 0, record_bytes: 0, conflict_count: 0 })
    }

    fn merge(&mut self, other: &BenchMeasurements) -> Result<()> {
        self.latency_us.add(&other.latency_us)?;
        self.object_count += other.object_count;
        self.record_bytes += other.record_bytes;
        self.conflict_count += other.conflict_count;
        Ok(())
    }
}

pub fn run(mut args: Args) -> ExitCode {
    let listed = args.address.iter().flat_map(|list| split_list(list));
    args.address = listed.map(|address| with_port(&address, DURUS_PORT)).collect();
    let Err(error) = run_benchmark(&args) else { return ExitCode::SUCCESS };
    errln!("{}", error_text(&error));
    ExitCode::FAILURE
}

fn run_benchmark(args: &Args) -> Result<()> {
    if args.objects < args.clients {
        bail!("--objects {} is less than --clients {}", args.objects, args.clients);
    }
    let connect = |address: &String| {
        DurusClient::connect(address).with_context(|| format!("connect to {address}"))
    };
    let first = args.address.first().context("no address was given")?;
    // A separate client, since the one that created the objects has them in its cache and would conflict with all
    // others.
    let oids = create_test_objects(args, &mut connect(first)?)?;
    let mut clients = Vec::new();
    for (_, address) in (0..args.clients).zip(args.address.iter().cycle()) {
        let mut client = connect(address)?;
        client.sync_invalidations()?;
        clients.push(client.into_nonblocking_socket()?);
    }
    let (done, seconds) = run_timed_clients(args, clients, &oids)?;
    print_results(args, &done, seconds);
    Ok(())
}

fn create_test_objects(args: &Args, client: &mut DurusClient) -> Result<Vec<u64>> {
    let bar = ProgressBar::new(u64::from(args.objects))
        .with_style(bar_style("creating objects {bar:40} {pos}/{len}"));
    if client.load(0)?.into_record().is_none() {
        // The database is new: the root must be created first, as a stock Connection does.
        if client.allocate_oids(1)? != [0] {
            bail!(
                "the database has no root object, and its next oid is not 0: open it once with a Durus client"
            );
        }
        commit_records(client, &[(0, empty_root_record())])?;
    }
    let mut oids = Vec::with_capacity(args.objects as usize);
    while oids.len() < args.objects as usize {
        let mut batch = Vec::new();
        let wanted = OBJECTS_PER_SETUP_COMMIT.min(args.objects as usize - oids.len());
        while batch.len() < wanted {
            batch.extend(client.allocate_oids(OIDS_MAX.min(wanted - batch.len()) as u8)?);
        }
        let size = args.size as usize;
        let records: Vec<_> =
            batch.iter().map(|oid| (*oid, text_object_record(*oid, size, &[]))).collect();
        commit_records(client, &records)?;
        oids.extend(batch);
        bar.set_position(oids.len() as u64);
    }
    bar.finish_and_clear();
    Ok(oids)
}

fn commit_records(client: &mut DurusClient, records: &[(u64, Vec<u8>)]) -> Result<()> {
    match client.commit(records)? {
        CommitAnswer::Yes => Ok(()),
        CommitAnswer::Conflict => bail!("the objects could not be stored: a conflict"),
    }
}

/// Runs all clients until the time is over. Returns their combined results and the duration in seconds.
fn run_timed_clients(
    args: &Args,
    clients: Vec<Socket>,
    oids: &[u64],
) -> Result<(BenchMeasurements, f64)> {
    let stop = AtomicBool::new(false);
    let requests = AtomicU64::new(0);
    let start_barrier = Barrier::new(client_thread_count(clients.len()) + 1);
    let bar = ProgressBar::new(args.time.as_millis() as u64)
        .with_style(bar_style("{bar:40} {percent}% {msg}"));
    let mut total = BenchMeasurements::new()?;
    let run_clients = |(sockets, mut generators): (Vec<Socket>, Vec<RequestGenerator<'_>>)| {
        start_barrier.wait();
        run_client_thread(sockets, &mut generators, &stop, &requests)
    };
    let seconds = std::thread::scope(|scope| -> Result<f64> {
        let shares = split_among_threads(args, clients, oids).into_iter();
        let workers = Vec::from_iter(shares.map(|clients| scope.spawn(|| run_clients(clients))));
        let began = Instant::now();
        start_barrier.wait();
        while began.elapsed() < args.time && !workers.iter().any(|worker| worker.is_finished()) {
            std::thread::sleep(Duration::from_millis(50).min(args.time));
            bar.set_position(began.elapsed().as_millis() as u64);
            let rate = requests.load(Ordering::Relaxed) as f64 / began.elapsed().as_secs_f64();
            bar.set_message(format!("{rate:.0} requests/s"));
        }
        stop.store(true, Ordering::Relaxed);
        for worker in workers {
            let done = worker.join().expect("the bench's own client has a bug");
            total.merge(&done.context("a client failed")?)?;
        }
        // The last requests are counted, so their time is, too.
        Ok(began.elapsed().as_secs_f64())
    })?;
    bar.finish_and_clear();
    Ok((total, seconds))
}

/// The number of threads for the clients. Half of the processors are left to the server.
fn client_thread_count(clients: usize) -> usize {
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get());
    (cores / 2).clamp(1, clients)
}

fn split_among_threads<'a>(
    args: &'a Args,
    clients: Vec<Socket>,
    all_oids: &'a [u64],
) -> Vec<(Vec<Socket>, Vec<RequestGenerator<'a>>)> {
    let count = clients.len();
    let threads = client_thread_count(count);
    let mut shares: Vec<_> = (0..threads).map(|_| (Vec::new(), Vec::new())).collect();
    for (nth, socket) in clients.into_iter().enumerate() {
        let oids_to_commit = all_oids.iter().copied().skip(nth).step_by(count).collect();
        let (sockets, workers) = &mut shares[nth % threads];
        sockets.push(socket);
        let rng_state = nth as u64 + 1;
        let generator =
            RequestGenerator { args, all_oids, oids_to_commit, rng_state, request_count: 0 };
        workers.push(generator);
    }
    shares
}

fn run_client_thread(
    sockets: Vec<Socket>,
    workers: &mut [RequestGenerator<'_>],
    stop: &AtomicBool,
    requests: &AtomicU64,
) -> Result<BenchMeasurements> {
    let mut total = BenchMeasurements::new()?;
    let next = |nth: usize| workers[nth].next_request();
    let count = |outcome: RequestResult, took: Duration| {
        let us = u64::try_from(took.as_micros()).unwrap_or(RECORDED_LATENCY_US_MAX);
        total.object_count += outcome.object_count;
        total.record_bytes += outcome.record_bytes;
        total.conflict_count += u64::from(outcome.is_conflict);
        total.latency_us.record(us.clamp(1, RECORDED_LATENCY_US_MAX)).map_err(std::io::Error::other)
    };
    drive::run_client_event_loop(sockets, stop, requests, next, count)?;
    Ok(total)
}

/// Decides what one client requests.
struct RequestGenerator<'a> {
    args: &'a Args,
    all_oids: &'a [u64],
    oids_to_commit: Vec<u64>,
    rng_state: u64,
    request_count: u64,
}

impl RequestGenerator<'_> {
    fn next_request(&mut self) -> Request {
        self.request_count += 1;
        match self.args.workload {
            Workload::Bulk => {
                let from = self.random_oid_index();
                let around = self.all_oids.iter().cycle().skip(from).take(self.args.bulk as usize);
                Request::Load(around.copied().collect())
            }
            Workload::Commit => self.next_commit_request(),
            Workload::Mixed if self.request_count.is_multiple_of(10) => self.next_commit_request(),
            Workload::Load | Workload::Mixed => {
                Request::Load(vec![self.all_oids[self.random_oid_index()]])
            }
        }
    }

    fn next_commit_request(&self) -> Request {
        let per_commit = self.args.per_commit.min(self.oids_to_commit.len() as u32) as usize;
        let from = self.request_count as usize * per_commit;
        let records = (from..from + per_commit)
            .map(|place| self.oids_to_commit[place % self.oids_to_commit.len()])
            .map(|oid| (oid, text_object_record(oid, self.args.size as usize, &[])));
        Request::Commit(records.collect())
    }

    /// A random index into all objects. Marsaglia's xorshift is repeatable and random enough here.
    fn random_oid_index(&mut self) -> usize {
        self.rng_state ^= self.rng_state << 13;
        self.rng_state ^= self.rng_state >> 7;
        self.rng_state ^= self.rng_state << 17;
        (self.rng_state % self.all_oids.len() as u64) as usize
    }
}

fn print_results(args: &Args, done: &BenchMeasurements, seconds: f64) {
    let latency = &done.latency_us;
    let requests = latency.len();
    let at = |quantile: f64| latency.value_at_quantile(quantile) as f64 / 1000.0;
    let rate = |count: u64| count as f64 / seconds;
    let workload = cli_value_name(args.workload);
    let max_ms = latency.max() as f64 / 1000.0;
    if args.output == OutputFormat::Json {
        let result = json!({
            "version": 1, "workload": workload, "clients": args.clients, "address": args.address,
            "size_bytes": args.size, "bulk": args.bulk, "per_commit": args.per_commit, "seconds": seconds,
            "requests": requests, "requests_per_second": rate(requests), "objects_per_second": rate(done.object_count),
            "bytes_per_second": rate(done.record_bytes), "conflicts": done.conflict_count,
            "latency_ms": {
                "p50": at(0.5), "p90": at(0.9), "p99": at(0.99), "p999": at(0.999),
                "max": max_ms, "mean": latency.mean() / 1000.0,
            },
        });
        outln!("{result}");
        return;
    }
    let Args { clients, size, .. } = args;
    let addresses = args.address.join(", ");
    outln!("{workload}: {clients} clients on {addresses}, objects of {size} bytes, {seconds:.1} s");
    let mib = rate(done.record_bytes) / f64::from(1 << 20);
    let rates =
        format!("{:.0} requests/s, {:.0} objects/s", rate(requests), rate(done.object_count));
    outln!("{rates}, {mib:.1} MiB/s, {} conflicts", done.conflict_count);
    let [p50, p90, p99, p999] = [0.5, 0.9, 0.99, 0.999].map(at);
    outln!(
        "latency in ms: median {p50:.3}, 90 % {p90:.3}, 99 % {p99:.3}, 99.9 % {p999:.3}, max {max_ms:.3}"
    );
}
