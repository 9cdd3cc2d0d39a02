//! A network for one cluster. Each node has its own network namespace and address. An Ethernet switch between them
//! (`python/switch.py`) loses, delays and blocks frames as a test demands.
//!
//! The last host is the outside, for clients and `ctl` that run on no node's machine. Addresses are from 192.0.2.0/24,
//! which is reserved for documentation. The name of a namespace contains the pid of the process that made it.
//! Namespaces of processes that no longer exist are removed first.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::json;

use crate::child::{Limited, Pipe, Running};
use crate::stock;

const PREFIX: &str = "pmtest";

pub struct Net {
    namespaces: Vec<String>,
    switch: Option<(Running, BufReader<Pipe>)>,
    cut: Vec<(usize, usize)>,
    drop_large: Vec<usize>,
    loss_permille: u32,
    delay_ms: (u32, u32),
}

impl Net {
    /// Creates `hosts` hosts that reach each other. The error says why this machine does not allow it.
    pub fn make(hosts: usize, seed: u64) -> Result<Net, String> {
        static MADE: AtomicU64 = AtomicU64::new(0);
        if !Path::new("/dev/net/tun").exists() {
            return Err("the kernel has no /dev/net/tun".into());
        }
        remove_stale();
        let number = MADE.fetch_add(1, Ordering::Relaxed);
        let pid = std::process::id();
        let mut net = Net {
            namespaces: Vec::new(),
            switch: None,
            cut: Vec::new(),
            drop_large: Vec::new(),
            loss_permille: 0,
            delay_ms: (0, 0),
        };
        for host in 0..hosts {
            let name = format!("{PREFIX}-{pid}-{number}-{}", host + 1);
            ip(&["netns", "add", &name])?;
            net.namespaces.push(name);
        }
        net.start_switch(seed)?;
        for (host, name) in net.namespaces.iter().enumerate() {
            let hardware = format!("02:00:00:00:00:{:02x}", host + 1);
            let address = format!("{}/24", net.address(host));
            ip(&["-n", name, "link", "set", "lo", "up"])?;
            ip(&["-n", name, "link", "set", "eth0", "address", &hardware])?;
            ip(&["-n", name, "addr", "add", &address, "dev", "eth0"])?;
            ip(&["-n", name, "link", "set", "eth0", "up"])?;
        }
        Ok(net)
    }

    fn start_switch(&mut self, seed: u64) -> Result<(), String> {
        let mut command = Command::new("python3");
        command
            .arg("-B")
            .arg(stock::workspace().join("cluster-tests/python/switch.py"))
            .arg(seed.to_string())
            .args(&self.namespaces)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child =
            Running::try_start(&mut command).map_err(|e| format!("start the switch: {e}"))?;
        let answers = child.take_stdout();
        self.switch = Some((child, answers));
        self.await_ok().map_err(|why| format!("the switch does not start: {why}"))
    }

    fn await_ok(&mut self) -> Result<(), String> {
        let (_, answers) = self.switch.as_mut().expect("the switch was started");
        let mut line = String::new();
        answers.read_line(&mut line).map_err(|e| e.to_string())?;
        if line == "ok\n" { Ok(()) } else { Err(format!("it answered {line:?}")) }
    }

    pub fn hosts(&self) -> usize {
        self.namespaces.len()
    }

    /// The host that belongs to no node.
    pub fn outside(&self) -> usize {
        self.hosts() - 1
    }

    pub fn address(&self, host: usize) -> IpAddr {
        IpAddr::V4(Ipv4Addr::new(192, 0, 2, u8::try_from(host + 1).expect("few hosts")))
    }

    /// The first words of a command that runs on this host.
    pub fn command(&self, host: usize) -> Vec<String> {
        ["ip", "netns", "exec", &self.namespaces[host]].map(String::from).to_vec()
    }

    // ---- faults ----

    /// Drops everything that `from` sends to `to`.
    pub fn cut_way(&mut self, from: usize, to: usize) {
        self.cut.push((from, to));
        self.tell();
    }

    /// Drops everything between `host` and `others`, in both directions.
    pub fn cut_off(&mut self, host: usize, others: &[usize]) {
        self.cut.extend(others.iter().flat_map(|&other| [(host, other), (other, host)]));
        self.tell();
    }

    /// Drops the frames above 1,400 bytes to and from `host`, as a link with a wrong MTU does.
    pub fn drop_large_frames(&mut self, host: usize) {
        self.drop_large.push(host);
        self.tell();
    }

    /// Loses `loss_permille` of 1,000 frames, and delays the others by a random time in the range `delay_ms`.
    pub fn worsen(&mut self, loss_permille: u32, delay_ms: (u32, u32)) {
        (self.loss_permille, self.delay_ms) = (loss_permille, delay_ms);
        self.tell();
    }

    /// Removes all faults.
    pub fn heal(&mut self) {
        self.cut.clear();
        self.drop_large.clear();
        self.worsen(0, (0, 0));
    }

    fn tell(&mut self) {
        let faults = json!({ "cut": self.cut, "drop_large": self.drop_large, "loss": self.loss_permille,
            "delay_ms": self.delay_ms });
        let (child, _) = self.switch.as_mut().expect("the switch was started");
        let stdin = child.stdin.as_mut().expect("it is piped");
        writeln!(stdin, "{faults}").expect("write to the switch");
        self.await_ok().expect("the switch accepts its settings");
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        self.switch = None;
        for name in &self.namespaces {
            // The next test that makes a network removes what is left here.
            let _ = ip(&["netns", "delete", name]);
        }
    }
}

fn ip(args: &[&str]) -> Result<(), String> {
    let output = Command::new("ip").args(args).output_in_time();
    let output = output.map_err(|e| format!("run `ip`: {e} (on Debian: apt install iproute2)"))?;
    if output.status.success() {
        return Ok(());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(format!("`ip {}`: {}", args.join(" "), said.trim()))
}

/// Removes the namespaces of test processes that are gone.
fn remove_stale() {
    let Ok(list) = fs::read_dir("/run/netns") else { return };
    for entry in list.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let mut parts = name.split('-');
        if parts.next() == Some(PREFIX)
            && let Some(pid) = parts.next()
            && !Path::new("/proc").join(pid).exists()
        {
            // Another test process may remove it at the same time.
            let _ = ip(&["netns", "delete", &name]);
        }
    }
}
