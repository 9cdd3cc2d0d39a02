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

use drive::{BenchRequestResult, Request};
use packmaster_server::config::OutputFormat;

use super::{error_text, style, word_of};
use crate::client::durus::{CommitAnswer, DurusClient, Socket, record, root};

const MAKE_BATCH: usize = 500;
const OIDS_MAX: usize = 255;
const LATENCY_US_MAX: u64 = 600_000_000;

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
    objects: u64,
    bytes: u64,
    conflicts: u64,
}

impl BenchMeasurements {
    fn new() -> Result<BenchMeasurements> {
        let latency_us = Histogram::new_with_max(LATENCY_US_MAX, 3)?;
        Ok(BenchMeasurements { latency_us, objects: 0, bytes: 0, conflicts: 0 })
    }

    fn add(&mut self, other: &BenchMeasurements) -> Result<()> {
        self.latency_us.add(&other.latency_us)?;
        self.objects += other.objects;
        self.bytes += other.bytes;
        self.conflicts += other.conflicts;
        Ok(())
    }
}

pub fn run(mut args: Args) -> ExitCode {
    let listed = args.address.iter().flat_map(|list| split_list(list));
    args.address = listed.map(|address| with_port(&address, DURUS_PORT)).collect();
    let Err(error) = bench(&args) else { return ExitCode::SUCCESS };
    errln!("{}", error_text(&error));
    ExitCode::FAILURE
}

fn bench(args: &Args) -> Result<()> {
    if args.objects < args.clients {
        bail!("--objects {} is less than --clients {}", args.objects, args.clients);
    }
    let connect = |address: &String| {
        DurusClient::connect(address).with_context(|| format!("connect to {address}"))
    };
    let first = args.address.first().context("no address was given")?;
    // A separate client, since the one that created the objects has them in its cache and would conflict with all
    // others.
    let oids = make_objects(args, &mut connect(first)?)?;
    let mut clients = Vec::new();
    for (_, address) in (0..args.clients).zip(args.address.iter().cycle()) {
        let mut client = connect(address)?;
        client.sync()?;
        clients.push(client.into_socket()?);
    }
    let (done, seconds) = measure(args, clients, &oids)?;
    print(args, &done, seconds);
    Ok(())
}

fn make_objects(args: &Args, client: &mut DurusClient) -> Result<Vec<u64>> {
    let bar = ProgressBar::new(u64::from(args.objects))
        .with_style(style("creating objects {bar:40} {pos}/{len}"));
    if client.load(0)?.record().is_none() {
        // The database is new: the root must be created first, as a stock Connection does.
        if client.new_oids(1)? != [0] {
            bail!(
                "the database has no root object, and its next oid is not 0: open it once with a Durus client"
            );
        }
        store(client, &[(0, root())])?;
    }
    let mut oids = Vec::with_capacity(args.objects as usize);
    while oids.len() < args.objects as usize {
        let mut batch = Vec::new();
        let wanted = MAKE_BATCH.min(args.objects as usize - oids.len());
        while batch.len() < wanted {
            batch.extend(client.new_oids(OIDS_MAX.min(wanted - batch.len()) as u8)?);
        }
        let size = args.size as usize;
        let records: Vec<_> = batch.iter().map(|oid| (*oid, record(*oid, size, &[]))).collect();
        store(client, &records)?;
        oids.extend(batch);
        bar.set_position(oids.len() as u64);
    }
    bar.finish_and_clear();
    Ok(oids)
}

fn store(client: &mut DurusClient, records: &[(u64, Vec<u8>)]) -> Result<()> {
    match client.commit(records)? {
        CommitAnswer::Yes => Ok(()),
        CommitAnswer::Conflict => bail!("the objects could not be stored: a conflict"),
    }
}

/// Runs all clients until the time is over. Returns their combined results and the duration in seconds.
fn measure(args: &Args, clients: Vec<Socket>, oids: &[u64]) -> Result<(BenchMeasurements, f64)> {
    let stop = AtomicBool::new(false);
    let requests = AtomicU64::new(0);
    let start_barrier = Barrier::new(threads(clients.len()) + 1);
    let bar = ProgressBar::new(args.time.as_millis() as u64)
        .with_style(style("{bar:40} {percent}% {msg}"));
    let mut total = BenchMeasurements::new()?;
    let run_clients = |(sockets, mut generators): (Vec<Socket>, Vec<RequestGenerator<'_>>)| {
        start_barrier.wait();
        work(args, sockets, &mut generators, &stop, &requests)
    };
    let seconds = std::thread::scope(|scope| -> Result<f64> {
        let shares = share(args, clients, oids).into_iter();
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
            total.add(&done.context("a client failed")?)?;
        }
        // The last requests are counted, so their time is, too.
        Ok(began.elapsed().as_secs_f64())
    })?;
    bar.finish_and_clear();
    Ok((total, seconds))
}

/// The number of threads for the clients. Half of the processors are left to the server.
fn threads(clients: usize) -> usize {
    let cores = std::thread::available_parallelism().map_or(1, |cores| cores.get());
    (cores / 2).clamp(1, clients)
}

fn share<'a>(
    args: &'a Args,
    clients: Vec<Socket>,
    oids: &'a [u64],
) -> Vec<(Vec<Socket>, Vec<RequestGenerator<'a>>)> {
    let count = clients.len();
    let threads = threads(count);
    let mut shares: Vec<_> = (0..threads).map(|_| (Vec::new(), Vec::new())).collect();
    for (nth, socket) in clients.into_iter().enumerate() {
        let own = oids.iter().copied().skip(nth).step_by(count).collect();
        let (sockets, workers) = &mut shares[nth % threads];
        sockets.push(socket);
        workers.push(RequestGenerator { args, oids, own, seed: nth as u64 + 1, nth: 0 });
    }
    shares
}

fn work(
    args: &Args,
    sockets: Vec<Socket>,
    workers: &mut [RequestGenerator<'_>],
    stop: &AtomicBool,
    requests: &AtomicU64,
) -> Result<BenchMeasurements> {
    let mut total = BenchMeasurements::new()?;
    let next = |nth: usize| workers[nth].next(args.workload);
    let count = |outcome: BenchRequestResult, took: Duration| {
        let us = u64::try_from(took.as_micros()).unwrap_or(LATENCY_US_MAX);
        total.objects += outcome.objects;
        total.bytes += outcome.bytes;
        total.conflicts += u64::from(outcome.conflict);
        total.latency_us.record(us.clamp(1, LATENCY_US_MAX)).map_err(std::io::Error::other)
    };
    drive::drive(sockets, stop, requests, next, count)?;
    Ok(total)
}

/// Decides what one client requests.
struct RequestGenerator<'a> {
    args: &'a Args,
    oids: &'a [u64],
    own: Vec<u64>,
    seed: u64,
    nth: u64,
}

impl RequestGenerator<'_> {
    fn next(&mut self, workload: Workload) -> Request {
        self.nth += 1;
        match workload {
            Workload::Bulk => {
                let from = self.random();
                let around = self.oids.iter().cycle().skip(from).take(self.args.bulk as usize);
                Request::Load(around.copied().collect())
            }
            Workload::Commit => self.commit(),
            Workload::Mixed if self.nth.is_multiple_of(10) => self.commit(),
            Workload::Load | Workload::Mixed => Request::Load(vec![self.oids[self.random()]]),
        }
    }

    fn commit(&self) -> Request {
        let per_commit = self.args.per_commit.min(self.own.len() as u32) as usize;
        let from = self.nth as usize * per_commit;
        let records = (from..from + per_commit)
            .map(|place| self.own[place % self.own.len()])
            .map(|oid| (oid, record(oid, self.args.size as usize, &[])));
        Request::Commit(records.collect())
    }

    /// A random index into all objects. Marsaglia's xorshift is repeatable and random enough here.
    fn random(&mut self) -> usize {
        self.seed ^= self.seed << 13;
        self.seed ^= self.seed >> 7;
        self.seed ^= self.seed << 17;
        (self.seed % self.oids.len() as u64) as usize
    }
}

fn print(args: &Args, done: &BenchMeasurements, seconds: f64) {
    let latency = &done.latency_us;
    let requests = latency.len();
    let at = |quantile: f64| latency.value_at_quantile(quantile) as f64 / 1000.0;
    let rate = |count: u64| count as f64 / seconds;
    if args.output == OutputFormat::Json {
        let result = json!({
            "version": 1, "workload": word_of(args.workload), "clients": args.clients, "address": args.address,
            "size_bytes": args.size, "bulk": args.bulk, "per_commit": args.per_commit, "seconds": seconds,
            "requests": requests, "requests_per_second": rate(requests), "objects_per_second": rate(done.objects),
            "bytes_per_second": rate(done.bytes), "conflicts": done.conflicts,
            "latency_ms": {
                "p50": at(0.5), "p90": at(0.9), "p99": at(0.99), "p999": at(0.999),
                "max": latency.max() as f64 / 1000.0, "mean": latency.mean() / 1000.0,
            },
        });
        outln!("{result}");
        return;
    }
    outln!(
        "{}: {} clients on {}, objects of {} bytes, {seconds:.1} s",
        word_of(args.workload),
        args.clients,
        args.address.join(", "),
        args.size
    );
    outln!(
        "{:.0} requests/s, {:.0} objects/s, {:.1} MiB/s, {} conflicts",
        rate(requests),
        rate(done.objects),
        rate(done.bytes) / f64::from(1 << 20),
        done.conflicts
    );
    outln!(
        "latency in ms: median {:.3}, 90 % {:.3}, 99 % {:.3}, 99.9 % {:.3}, max {:.3}",
        at(0.5),
        at(0.9),
        at(0.99),
        at(0.999),
        latency.max() as f64 / 1000.0
    );
}
