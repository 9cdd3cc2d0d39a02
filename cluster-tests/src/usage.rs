//! What a process has used so far, from `/proc`.

use std::fs;

/// Sums since the start of a process, or between two readings.
#[derive(Clone, Copy)]
pub struct Usage {
    /// Processor time of all threads, in microseconds. The kernel reports it in steps of 10 ms.
    pub processor_us: f64,
    /// The part of it that was spent in the kernel.
    pub kernel_us: f64,
    /// How often a thread that still exists has slept.
    pub wake_ups: f64,
    /// From files and sockets.
    pub bytes_read: f64,
    /// Counted in whole pages, each time that a clean one is changed.
    pub bytes_to_disk: f64,
}

impl Usage {
    /// # Panics
    /// If there is no such process.
    pub fn of(pid: i32) -> Usage {
        let read = |name| fs::read_to_string(format!("/proc/{pid}/{name}")).expect("read /proc");
        let (stat, io) = (read("stat"), read("io"));
        // User and system time are the 14th and 15th field. The name, the second field, may contain spaces.
        let (_, fields) = stat.rsplit_once(") ").expect("a name in parentheses");
        let us = |nth| {
            let ticks: f64 =
                fields.split(' ').nth(nth).and_then(|it| it.parse().ok()).expect("ticks");
            ticks * 1e6 / rustix::param::clock_ticks_per_second() as f64
        };
        let threads = fs::read_dir(format!("/proc/{pid}/task")).expect("list the threads");
        let threads =
            threads.filter_map(|it| fs::read_to_string(it.ok()?.path().join("status")).ok());
        Usage {
            processor_us: us(11) + us(12),
            kernel_us: us(12),
            wake_ups: threads.map(|status| number(&status, "voluntary_ctxt_switches:")).sum(),
            bytes_read: number(&io, "rchar:"),
            bytes_to_disk: number(&io, "write_bytes:"),
        }
    }

    pub fn since(self, before: Usage) -> Usage {
        Usage {
            processor_us: self.processor_us - before.processor_us,
            kernel_us: self.kernel_us - before.kernel_us,
            wake_ups: self.wake_ups - before.wake_ups,
            bytes_read: self.bytes_read - before.bytes_read,
            bytes_to_disk: self.bytes_to_disk - before.bytes_to_disk,
        }
    }
}

/// The number after the first line that begins with `key`.
fn number(text: &str, key: &str) -> f64 {
    let rest = text.lines().find_map(|line| line.strip_prefix(key));
    rest.and_then(|rest| rest.split_whitespace().next()?.parse().ok()).expect(key)
}
