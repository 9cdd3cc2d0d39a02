//! Makes the directories, ports and configurations of a cluster.

use super::*;

/// Describes the cluster that a test needs. By default it is steady: its nodes wait `STEADY_SILENCE` for a silent
/// master, so that a busy machine causes no election.
pub struct Builder {
    nodes: usize,
    /// Further nodes, which are not members at first.
    spares: usize,
    settings: Vec<String>,
    /// The index of the node with the highest priority. `None`: all priorities are equal.
    preferred: Option<usize>,
    import: Option<PathBuf>,
    binary: Option<PathBuf>,
    old_ctl: Option<PathBuf>,
    net: Option<Net>,
    /// The size of each node's disk; the last one also counts for further nodes. Empty: no disks of their own.
    disks_mib: Vec<u32>,
    file_system: FileSystem,
    service_user: bool,
    slow_disks: bool,
    lines: bool,
    delay: Duration,
    host: IpAddr,
    tls: bool,
    witness: bool,
    join: bool,
    is_steady: bool,
}

impl Default for Builder {
    fn default() -> Self {
        Builder {
            nodes: 3,
            spares: 0,
            settings: Vec::new(),
            preferred: None,
            import: None,
            binary: None,
            old_ctl: None,
            net: None,
            disks_mib: Vec::new(),
            file_system: FileSystem::Tmpfs,
            service_user: false,
            slow_disks: false,
            lines: false,
            delay: Duration::ZERO,
            tls: false,
            witness: false,
            join: false,
            is_steady: true,
            host: Ipv4Addr::LOCALHOST.into(),
        }
    }
}

impl Builder {
    pub fn nodes(mut self, count: usize) -> Self {
        assert!(
            count >= 1 && count * 3 <= usize::from(BLOCK),
            "a block of {BLOCK} ports is too small for {count} nodes"
        );
        self.nodes = count;
        self
    }

    /// Prepares further nodes, which are not started and are not in the others' lists of members.
    pub fn spares(mut self, count: usize) -> Self {
        assert!((self.nodes + count) * 3 <= usize::from(BLOCK), "a block of ports is too small");
        self.spares = count;
        self
    }

    /// Passes `--set KEY=VALUE` to every node.
    pub fn set(mut self, setting: &str) -> Self {
        self.settings.push(setting.to_string());
        self
    }

    /// Leaves the timing as users get it, with which a busy machine can cause an election. This is for tests of
    /// failover, of failure detection and of needless elections, and for storms and benches.
    pub fn shipped_timing(mut self) -> Self {
        self.is_steady = false;
        self
    }

    /// Gives the node with this index the highest priority.
    pub fn prefer(mut self, i: usize) -> Self {
        self.preferred = Some(i);
        self
    }

    /// Every node starts with a copy of this Durus file.
    pub fn import(mut self, file: &Path) -> Self {
        self.import = Some(file.to_path_buf());
        self
    }

    /// The nodes run this program, such as an earlier build. `ctl` stays the one under test.
    pub fn binary(mut self, path: &Path) -> Self {
        self.binary = Some(path.to_path_buf());
        self
    }

    /// Like `binary`, and that program also asks the nodes, until the test clears `Cluster::old_ctl`.
    pub fn old_release(mut self, path: &Path) -> Self {
        self.old_ctl = Some(path.to_path_buf());
        self.binary(path)
    }

    /// Runs every node on its own host of this network, in order. `ctl` runs on the last host.
    pub fn network(mut self, net: Net) -> Self {
        assert!(net.hosts() > self.nodes, "the network needs one host more than there are nodes");
        self.net = Some(net);
        // Nobody else is in this network.
        self.set("tls.mode=unprotected")
    }

    /// Gives every node a file system of its own with this size, which a test can fill.
    pub fn small_disks_mib(self, mib: u32) -> Self {
        self.disks_mib(&[mib])
    }

    /// Does the same with a size for each node, in order. The last size also counts for further nodes.
    pub fn disks_mib(mut self, sizes: &[u32]) -> Self {
        self.disks_mib = sizes.to_vec();
        self
    }

    /// Makes the small disks of this kind instead of tmpfs.
    pub fn file_system(mut self, file_system: FileSystem) -> Self {
        self.file_system = file_system;
        self
    }

    /// Runs the nodes as a user that is not root, as the packages do. That user must be able to read a file to
    /// `import`. The test itself and `ctl` stay root.
    pub fn service_user(mut self) -> Self {
        self.service_user = true;
        self
    }

    /// Makes it possible to slow down every node's syncs and reads.
    pub fn slow_disks(mut self) -> Self {
        self.slow_disks = true;
        self
    }

    /// Connects the nodes through proxies, which can slow down or hold back what the nodes send to each other.
    pub fn lines(mut self) -> Self {
        self.lines = true;
        self
    }

    /// Makes data take this long from one node to another.
    pub fn delay(mut self, one_way: Duration) -> Self {
        (self.lines, self.delay) = (!one_way.is_zero(), one_way);
        self
    }

    /// Protects the peer ports with TLS, and gives `ctl` the certificate of an administrator.
    pub fn tls(mut self) -> Self {
        self.tls = true;
        self
    }

    /// Makes the last of the first members a witness.
    pub fn witness(mut self) -> Self {
        self.witness = true;
        self
    }

    /// Configures the nodes with `join`, and without a list of members. Such a cluster needs `cluster init`.
    pub fn join(mut self) -> Self {
        self.join = true;
        self
    }

    /// Lets every node listen on the IPv6 loopback address.
    pub fn ipv6(mut self) -> Self {
        self.host = Ipv6Addr::LOCALHOST.into();
        self
    }

    /// Starts every node and waits until all of them are in step with an open master.
    pub fn start(self) -> Cluster {
        let founders = self.nodes;
        let mut cluster = self.prepare();
        for i in 0..founders {
            cluster.launch(i);
        }
        cluster.wait_healthy();
        cluster
    }

    /// Makes directories, ports and configurations, but starts no process.
    pub fn prepare(self) -> Cluster {
        let ports = Ports::reserve();
        // The target directory may be in the home of root.
        let runs = if self.service_user {
            std::env::temp_dir()
        } else {
            stock::target_dir().join("cluster-tests/runs")
        };
        fs::create_dir_all(&runs).expect("make the directory of test runs");
        let thread = thread::current();
        let test = thread.name().and_then(|name| name.rsplit("::").next()).unwrap_or("test");
        let dir = tempfile::Builder::new().prefix(&format!("{test}-")).tempdir_in(&runs);
        let dir = dir.expect("make a directory for this cluster");
        let count = self.nodes + self.spares;
        let address = |kind: usize, i: usize| -> SocketAddr {
            let index = u16::try_from(kind * count + i).expect("few ports");
            let host = self.net.as_ref().map(|net| net.address(i));
            SocketAddr::from((host.unwrap_or(self.host), ports.port(index)))
        };
        let nodes: Vec<Node> = (0..count)
            .map(|i| {
                let name = format!("n{}", i + 1);
                let disk = dir.path().join(format!("{name}.disk"));
                let small_disk = self.disks_mib.get(i).or(self.disks_mib.last()).map(|mib| {
                    SmallDisk::mount_as(self.file_system, &disk, *mib)
                        .unwrap_or_else(|e| panic!("mount a small disk: {e:#}"))
                });
                let data = if small_disk.is_some() { disk } else { dir.path().to_path_buf() };
                let slow_disk = self.slow_disks.then(|| {
                    let control = dir.path().join(format!("{name}.slow"));
                    SlowDisk::make(control).unwrap_or_else(|e| panic!("prepare a slow disk: {e:#}"))
                });
                let mut host = self.net.as_ref().map_or(Vec::new(), |net| net.command(i));
                if self.service_user {
                    host.extend(AS_SERVICE_USER.map(String::from));
                }
                Node {
                    is_witness: self.witness && i + 1 == self.nodes,
                    durus: address(0, i),
                    peer: address(1, i),
                    http: address(2, i),
                    data: data.join(&name),
                    log: dir.path().join(format!("{name}.log")),
                    config: dir.path().join(format!("{name}.toml")),
                    child: None,
                    frozen: false,
                    host,
                    small_disk,
                    slow_disk,
                    name,
                }
            })
            .collect();
        let ways = if self.lines { ways(&nodes, &ports, self.host) } else { Vec::new() };
        for (i, node) in nodes.iter().enumerate() {
            let founders: Vec<usize> = (0..self.nodes).collect();
            let import = self.import.as_deref().filter(|_| founders.contains(&i));
            let text = if self.join {
                joining(node, &nodes[..self.nodes])
            } else {
                configuration(i, &founders, &nodes, &ways, import, self.preferred)
            };
            fs::write(&node.config, text).expect("write a node's configuration");
        }
        let lines = self.lines.then(|| Lines::open(&ways, self.delay));
        let (mut settings, net, dir) = (self.settings, self.net, Some(dir));
        if self.is_steady {
            // It comes first, so that a setting of the test overrides it.
            settings.insert(0, format!("timing.silence_ms={}", STEADY_SILENCE.as_millis()));
        }
        let (binary, old_ctl) = (self.binary, self.old_ctl);
        let mut cluster =
            Cluster { nodes, settings, binary, old_ctl, dir, net, lines, certificate: None, ports };
        if self.tls {
            let certs = Certificates::make(&cluster.dir().join("certs"));
            (0..count).for_each(|i| cluster.protect(i, &certs, "tls"));
            cluster.certificate = Some(certs.issue(Role::Admin, "tester"));
        }
        if self.service_user {
            give_to_service_user(&mut cluster);
        }
        cluster
    }
}

/// Gives that user the directory of the cluster, with the program in it.
fn give_to_service_user(cluster: &mut Cluster) {
    let owner = format!("{SERVICE_USER}:{SERVICE_USER}");
    stock::run(Command::new("chown").args(["-R", &owner]).arg(cluster.dir())).expect("run chown");
    let binary = cluster.binary.take().unwrap_or_else(packmaster);
    let reachable = cluster.dir().join("packmaster");
    fs::hard_link(&binary, &reachable)
        .or_else(|_| fs::copy(&binary, &reachable).map(drop))
        .expect("copy the program");
    cluster.binary = Some(reachable);
}

/// A proxied way from each node to each other node.
fn ways(nodes: &[Node], ports: &Ports, host: IpAddr) -> Vec<Way> {
    let count = nodes.len();
    let pairs = (0..count).flat_map(|from| (0..count).map(move |to| (from, to)));
    let way = |(from, to): (usize, usize)| {
        let index = u16::try_from((3 + from) * count + to).expect("few ports");
        let entrance = SocketAddr::from((host, ports.port(index)));
        Way { from, to, entrance, exit: nodes[to].peer }
    };
    pairs.filter(|(from, to)| from != to).map(way).collect()
}

fn joining(me: &Node, first: &[Node]) -> String {
    let Node { name, data, durus, peer, http, .. } = me;
    let join: Vec<String> = first.iter().map(|node| node.peer.to_string()).collect();
    format!(
        "cluster = {CLUSTER:?}\nnode = {name:?}\ndata = {data:?}\njoin = {join:?}\n\
         [listen]\ndurus = \"{durus}\"\npeer = \"{peer}\"\nhttp = \"{http}\"\n"
    )
}

fn configuration(
    index: usize,
    founders: &[usize],
    all: &[Node],
    ways: &[Way],
    import: Option<&Path>,
    preferred: Option<usize>,
) -> String {
    let me = &all[index];
    let reached = |to: usize| {
        let way = ways.iter().find(|way| (way.from, way.to) == (index, to));
        way.map_or(all[to].peer, |way| way.entrance)
    };
    let mut text = format!("cluster = {CLUSTER:?}\nnode = {:?}\ndata = {:?}\n", me.name, me.data);
    if let Some(import) = import {
        text += &format!("import = {import:?}\n");
    }
    // A node that is to join lists the members and itself.
    let listed = |i: &usize| founders.contains(i) || *i == index;
    for i in (0..all.len()).filter(listed) {
        let node = &all[i];
        text += &format!(
            "\n[[member]]\nid = {}\nname = {:?}\ndurus = \"{}\"\npeer = \"{}\"\nhttp = \"{}\"\n",
            i + 1,
            node.name,
            node.durus,
            reached(i),
            node.http
        );
        if node.is_witness {
            text += "role = \"witness\"\n";
        }
        if preferred == Some(i) {
            text += "priority = 5\n";
        }
    }
    text
}
