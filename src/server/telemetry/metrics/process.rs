//! The metrics that only this process knows. Those of the system have the names that all Prometheus clients use.

use rustix::process::{Resource, getrlimit};

use super::Exposition;
use crate::procfs;
use crate::system::BUILD_PROFILE;

/// The unit of times in /proc, which is part of Linux's interface.
const TICKS_PER_S: f64 = 100.0;

/// Adds the build info and the metrics of the process. Values that /proc does not provide are left out.
pub(crate) fn add_process_metrics(started_wall_us: u64, out: &mut Exposition) {
    let help = "The version and the build of packmaster; the value is always 1.";
    out.family("packmaster_build_info", help);
    let version = env!("CARGO_PKG_VERSION");
    let arch = std::env::consts::ARCH;
    out.sample(&[("version", version), ("profile", BUILD_PROFILE), ("arch", arch)], 1.0);

    let status = procfs::own_status().unwrap_or_default();
    let number = |key: &str| -> Option<f64> {
        let value = status.lines().find_map(|line| line.strip_prefix(key))?;
        value.split_whitespace().next()?.parse().ok()
    };
    let bytes = |key| number(key).map(|kib| kib * 1024.0);
    let cpu = procfs::own_stat().and_then(|stat| parse_cpu_seconds(&stat));
    let open = procfs::own_open_file_count().map(|count| count as f64);
    let allowed = getrlimit(Resource::Nofile).current.map(|most| most as f64);
    let started = Some(started_wall_us as f64 / 1e6);
    for (name, help, value) in [
        ("process_cpu_seconds_total", "User and system processor time.", cpu),
        ("process_resident_memory_bytes", "Resident memory.", bytes("VmRSS:")),
        ("process_virtual_memory_bytes", "Virtual memory.", bytes("VmSize:")),
        ("process_threads", "Number of threads.", number("Threads:")),
        ("process_open_fds", "Open files and sockets.", open),
        ("process_max_fds", "Limit of open files and sockets.", allowed),
        ("process_start_time_seconds", "Start of the node, in seconds since 1970.", started),
    ] {
        if let Some(value) = value {
            out.family(name, help);
            out.sample(&[], value);
        }
    }
}

/// Fields 14 and 15 of proc_pid_stat(5). Field 2 is the name of the program, which may contain anything.
fn parse_cpu_seconds(stat: &str) -> Option<f64> {
    let ticks = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(2);
    Some(ticks.map(|field| field.parse::<f64>().ok()).sum::<Option<f64>>()? / TICKS_PER_S)
}

/// The limits: key, value (a count, bytes or seconds), and how often each was exceeded since the process started.
pub(crate) fn add_limit_metrics(all: &[(&'static str, f64, u64)], out: &mut Exposition) {
    crate::metrics! { out;
        "limit", "A key of [limits] in the configuration: a count, bytes, or seconds.",
            for &(key, value, _) in all => {"limit": key} value;
        "limit_hits_total", "Connections that the limit has refused or closed.",
            for &(key, _, hits) in all => {"limit": key} hits;
    }
}

/// How many connections each port has denied since the process started.
pub(crate) fn add_denied_connections(all: &[(&'static str, u64)], out: &mut Exposition) {
    crate::metrics! { out;
        "denied_connections_total", "Connections that were refused for their address, their certificate or their \
            greeting.",
            for &(port, count) in all => {"port": port} count;
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn processor_time_is_that_of_user_and_system() {
        let stat = "7 (a) b) R 1 7 1 0 -1 4194304 81 0 0 0 150 25 3 4 20 0 1";
        assert_eq!(super::parse_cpu_seconds(stat), Some(1.75));
    }
}
