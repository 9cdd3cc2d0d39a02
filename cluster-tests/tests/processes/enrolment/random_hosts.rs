//! On a host whose sites are copied, moved and put into containers at random, no command reads or changes another
//! database than the one that its place or its arguments name.
//!
//! In `disks`, other directories appear at the path of a node, and no acknowledged commit may be lost or ignored.

mod disks;
mod orders;

use cluster_tests::disks::{FileSystem, SmallDisk};
use cluster_tests::{seed, stock};
use packmaster_sim::rng::Rng;
use std::process::Command;

use super::hosts::{Hosts, Terminal};
use super::right_database::{after, get, set, start};

const SITES_MAX: usize = 4;

/// Runs the lines with a /run of this host's own, which has the socket of the package's service.
fn with_own_run(lines: &str) -> String {
    format!("unshare --mount sh -ec 'mount --bind run /run; {lines}'")
}

struct Site {
    directory: String,
    port: usize,
    node: Option<Terminal>,
    is_in_container: bool,
    /// The command that the site needs before its next start.
    answer: Option<&'static str>,
    /// It has run in the container since its last answer.
    has_left_container: bool,
    /// Where the site is, according to the marker that it has left at the container's path.
    marked_as: Option<String>,
}

#[derive(Clone, Copy, Debug)]
enum Step {
    Copy,
    Start,
    /// With the variable by which systemd gives the package's service its socket.
    StartAsService,
    /// The container shares the network, and has the site at the path of the host's first site.
    StartInContainer,
    Stop,
    Move,
}

struct RandomHost {
    sites: Vec<Site>,
    hosts: Hosts,
}

impl RandomHost {
    fn new(hosts: Hosts, has_file_to_import: bool) -> RandomHost {
        hosts.type_in(0, "mkdir -p site0 run/packmaster");
        if has_file_to_import {
            hosts.type_in(0, &set("site0/shop.durus", "'stock'"));
        }
        let first = Site {
            directory: "site0".into(),
            port: 2972,
            node: None,
            is_in_container: false,
            answer: None,
            has_left_container: false,
            marked_as: None,
        };
        RandomHost { sites: vec![first], hosts }
    }

    fn possible_steps(&self, index: usize) -> Vec<Step> {
        let mut steps = match (&self.sites[index].node, index) {
            (Some(_), _) => vec![Step::Stop],
            (None, 0) => vec![Step::Start, Step::StartAsService],
            (None, _) => vec![Step::Start, Step::StartInContainer, Step::Move],
        };
        steps.extend((self.sites.len() < SITES_MAX).then_some(Step::Copy));
        steps
    }

    fn take(&mut self, step: Step, index: usize) {
        let (directory, port) = (self.sites[index].directory.clone(), self.sites[index].port);
        println!("{step:?} {directory}");
        let serve = format!("packmaster serve --file shop.durus --port {port}");
        if let Some(answer) = self.sites[index]
            .answer
            .take_if(|_| matches!(step, Step::Start | Step::StartInContainer))
        {
            self.hosts.refuses(0, &format!("env -C {directory} {serve}"), "was moved or copied");
            self.give_answer(index, answer);
        }
        match step {
            Step::Copy => {
                let number = self.sites.len();
                let copy = format!("site{number}");
                self.hosts.copy_while_running(0, &directory, &copy);
                self.sites.push(Site {
                    directory: copy,
                    port: 2972 + 30 * number,
                    node: None,
                    is_in_container: false,
                    answer: Some("new-database"),
                    has_left_container: false,
                    marked_as: None,
                });
            }
            Step::Start => self.start(index, &format!("env -C {directory} {serve}")),
            Step::StartAsService => {
                let lines =
                    format!("cd {directory}; RUNTIME_DIRECTORY=/run/packmaster exec {serve}");
                self.start(index, &with_own_run(&lines));
            }
            Step::StartInContainer => {
                self.sites[index].is_in_container = true;
                let lines = format!("mount --bind {directory} site0; cd site0; exec {serve}");
                self.start(
                    index,
                    &format!("unshare --mount --pid --mount-proc --kill-child sh -ec '{lines}'"),
                );
            }
            Step::Stop => {
                self.hosts.type_in(0, &format!("cd {directory}; packmaster serve --stop"));
                self.sites[index].node.take().unwrap().wait_ended();
                // The container has recorded the path at which it has the site.
                if std::mem::take(&mut self.sites[index].is_in_container) {
                    self.sites[index].answer = Some("replace-original");
                    self.sites[index].has_left_container = true;
                }
            }
            Step::Move => {
                self.hosts.type_in(0, &format!("mv {directory} {directory}-moved"));
                self.sites[index].directory += "-moved";
                self.sites[index].answer.get_or_insert("replace-original");
            }
        }
    }

    fn give_answer(&mut self, index: usize, answer: &str) {
        let site = &mut self.sites[index];
        let mut line =
            format!("packmaster ctl copy {answer} --data {}/shop.packmaster", site.directory);
        // A site that has moved since it last left the container looks like a copy from before that.
        if std::mem::take(&mut site.has_left_container)
            && site.marked_as.replace(site.directory.clone()).is_some_and(|it| it != site.directory)
        {
            self.hosts.refuses(0, &line, "was replaced by its copy");
            line += " --accept-loss";
        }
        self.hosts.type_in(0, &line);
    }

    /// A running site's value is its port.
    fn start(&mut self, index: usize, line: &str) {
        self.sites[index].node = Some(start(&mut self.hosts, 0, line));
        let port = self.sites[index].port.to_string();
        self.hosts.type_in(0, &set(&port, &port));
    }

    fn check_commands(&mut self, rng: &mut Rng) {
        for Site { directory, port, node, .. } in &self.sites {
            let (place, option) = match rng.index(3) {
                0 => (directory.clone(), String::new()),
                1 => (format!("{directory}/shop.packmaster/tls"), String::new()),
                _ => ("site0".to_owned(), format!("--data ../{directory}/shop.packmaster")),
            };
            let command = |words| format!("env -C {place} packmaster {words} {option}");
            let backup = command("ctl backup -") + " >seen.durus";
            if node.is_some() {
                assert_eq!(
                    self.hosts.type_in(0, &format!("{backup}; {}", get("seen.durus"))),
                    port.to_string(),
                    "{backup}"
                );
            } else {
                for line in [backup, command("ctl pause")] {
                    self.hosts.attempt(0, &line).expect_err(&line);
                }
                // It finds its node stopped, or refuses. The last check shows that it has stopped no other node.
                if let Ok(printed) = self.hosts.attempt(0, &command("serve --stop")) {
                    assert!(printed.contains("does not run"), "{printed}");
                }
            }
        }
        assert!(self.sites.iter_mut().flat_map(|site| &mut site.node).all(Terminal::is_running));
    }

    /// A restore refuses, or its plan names the only database that can be meant.
    fn check_restores(&self, rng: &mut Rng) {
        let running = Vec::from_iter(self.sites.iter().filter(|site| site.node.is_some()));
        let peer = |site: &Site| format!("127.0.0.1:{}", site.port + 1000);
        let plan = |prefix: &str| {
            let line = format!("{prefix} packmaster ctl restore --at-time 0s --dry-run 2>&1");
            self.hosts.attempt(0, &with_own_run(&line))
        };
        if running.iter().filter(|site| !site.is_in_container).count() > 1 {
            let printed = plan("").expect_err("nothing names a database");
            assert!(printed.contains("several clusters"), "{printed}");
        }
        if running.is_empty() {
            return;
        }
        let (named, here) =
            (running[rng.index(running.len())], &self.sites[rng.index(self.sites.len())]);
        let planned = plan(&format!("cd {}; PACKMASTER_NODES={}", here.directory, peer(named)));
        if named.port == here.port {
            let planned = planned.unwrap();
            assert!(after(&planned, "Database: ").ends_with(&peer(named)), "{planned}");
        } else {
            let printed = planned.expect_err("the variable and the directory differ");
            assert!(printed.contains("this directory holds another"), "{printed}");
        }
    }
}

/// An odd seed begins with an imported file, and an even one with an empty database.
fn run(seed: u64, step_count: usize) {
    let Some(hosts) = Hosts::new() else { return };
    run_on(hosts, seed, step_count);
}

fn run_on(hosts: Hosts, seed: u64, step_count: usize) -> Hosts {
    println!("seed {seed}");
    let mut host = RandomHost::new(hosts, seed % 2 == 1);
    host.take(Step::StartAsService, 0);
    let mut rng = Rng::new(seed);
    for _ in 0..step_count {
        let index = rng.index(host.sites.len());
        let steps = host.possible_steps(index);
        host.take(steps[rng.index(steps.len())], index);
        host.check_commands(&mut rng);
        host.check_restores(&mut rng);
    }
    host.hosts
}

#[test]
fn commands_stay_with_their_site_that_was_imported() {
    run(1, 12);
}

#[test]
fn commands_stay_with_their_site_that_began_empty() {
    run(2, 12);
}

#[test]
fn commands_find_a_moved_site_that_has_run_under_two_paths() {
    use Step::{Copy, Move, Start, StartInContainer, Stop};
    let Some(hosts) = Hosts::new() else { return };
    let mut host = RandomHost::new(hosts, false);
    [Start, Copy].into_iter().for_each(|step| host.take(step, 0));
    for step in [Start, Stop, StartInContainer, Stop, Move, Start, Stop] {
        host.take(step, 1);
    }
    host.check_commands(&mut Rng::new(0));
}

#[test]
fn a_site_that_leaves_a_container_removes_its_old_marker_and_no_other() {
    use Step::{Copy, Move, Start, StartInContainer, Stop};
    let Some(hosts) = Hosts::new() else { return };
    let mut host = RandomHost::new(hosts, true);
    [Start, Copy, Stop].into_iter().for_each(|step| host.take(step, 0));
    [StartInContainer, Stop, Move, Start, Stop].into_iter().for_each(|step| host.take(step, 1));
    host.hosts.type_in(0, "ls site0/shop.durus.imported-*");
}

#[test]
fn a_site_that_has_moved_between_two_runs_in_a_container_needs_consent() {
    use Step::{Copy, Move, Start, StartInContainer, Stop};
    let Some(hosts) = Hosts::new() else { return };
    let mut host = RandomHost::new(hosts, false);
    [Start, Copy].into_iter().for_each(|step| host.take(step, 0));
    for step in [StartInContainer, Stop, Start, Stop, Move, StartInContainer, Stop, Start] {
        host.take(step, 1);
    }
    host.check_commands(&mut Rng::new(0));
}

#[test]
#[ignore = "the long run"]
fn long_run_commands_stay_with_their_site() {
    (3..11).for_each(|fixed| run(seed::choose(fixed), 25));
}

/// On both, the device of a file differs from the one that `/proc` shows.
#[test]
#[ignore = "the long run"]
fn long_run_commands_stay_with_their_site_on_btrfs_and_overlayfs() {
    if !FileSystem::Btrfs.is_available("random hosts") {
        return;
    }
    let Some(hosts) = Hosts::new() else { return };
    let home = hosts.path(0, "");
    let btrfs = SmallDisk::mount_as(FileSystem::Btrfs, &home, 1024).unwrap();
    let hosts = run_on(hosts, seed::choose(1), 16);
    hosts.type_in(0, "rm -r site*; mkdir upper work");
    let layers = "lowerdir=../host 1,upperdir=upper,workdir=work";
    let mut mount = Command::new("mount");
    stock::run(mount.args(["-t", "overlay", "overlay", "-o", layers, "."]).current_dir(&home))
        .unwrap();
    let _hosts = run_on(hosts, seed::choose(2), 16);
    stock::run(Command::new("umount").arg("-l").arg(&home)).unwrap();
    drop(btrfs);
}
