//! Checks a configuration against this host. `config check` and the start of a node use the same checks.

use std::net::IpAddr;
use std::path::PathBuf;

use super::{Config, Tls, host_and_port, mounts};
use crate::procfs;
use crate::security::{PemFilePaths, Role};

use HostConfigProblem::{Odd, Wrong};

#[derive(Debug, PartialEq)]
pub(crate) enum HostConfigProblem {
    /// The configuration cannot work, so the node does not start.
    Wrong(String),
    /// The configuration is questionable, but may be intended.
    Odd(String),
}

/// Files that describe the host. An unreadable file counts as empty.
pub struct HostSystemFiles {
    pub hosts: String,
    pub fstab: String,
    /// Where something is mounted.
    pub mount_points: Vec<PathBuf>,
}

impl HostSystemFiles {
    pub(crate) fn this() -> HostSystemFiles {
        HostSystemFiles {
            hosts: procfs::read_table("/etc/hosts"),
            fstab: procfs::read_table("/etc/fstab"),
            mount_points: mounts::real_mount_points(&procfs::mounts()),
        }
    }

    /// The name of this host. It is not read from /proc/sys, which the systemd units hide.
    pub fn name() -> String {
        nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned()
    }

    fn lookup_in_hosts_file(&self, name: &str) -> Option<IpAddr> {
        self.hosts.lines().find_map(|line| {
            let mut words = line.split('#').next()?.split_whitespace();
            let address = words.next()?.parse().ok()?;
            words.any(|word| word == name).then_some(address)
        })
    }

    /// Whether `host` is a loopback address. Recognises numeric addresses, and names in /etc/hosts.
    pub(crate) fn is_loopback(&self, host: &str) -> bool {
        let address = host.parse().ok().or_else(|| self.lookup_in_hosts_file(host));
        address.is_some_and(|address: IpAddr| address.is_loopback())
    }
}

impl Config {
    pub(crate) fn findings(&self, host: &HostSystemFiles) -> Vec<HostConfigProblem> {
        let mut found = Vec::new();
        self.check_data_and_log_paths(host, &mut found);
        self.check_peer_addresses(host, &mut found);
        self.check_peer_port_security(host, &mut found);
        self.check_durus_and_http_ports(host, &mut found);
        self.check_file_permissions(&mut found);
        found
    }

    /// Whether other hosts can connect to the peer port without a certificate.
    pub(crate) fn peer_port_is_open(&self, host: &HostSystemFiles) -> bool {
        let is_loopback = |(name, _): (&str, u16)| host.is_loopback(name);
        let is_exposed = !host_and_port(&self.listen.peer).is_some_and(is_loopback);
        is_exposed && !matches!(self.tls, Tls::Required(_))
    }

    fn check_peer_port_security(&self, host: &HostSystemFiles, found: &mut Vec<HostConfigProblem>) {
        let is_open = self.peer_port_is_open(host);
        let address = &self.listen.peer;
        match &self.tls {
            Tls::Absent if is_open => found.push(Wrong(format!(
                "listen.peer: other hosts can connect to {address}, and anyone who connects could read and destroy the \
                 database. Add [tls] to the configuration, with certificates from `packmaster cert` \
                 (guides/by-hand.md). If this network is protected in another way: --set tls.mode=unprotected"
            ))),
            Tls::Unprotected if is_open => found.push(Odd(format!(
                "tls.mode: the peer port is unprotected: anyone who can connect to {address} can destroy this cluster. \
                 Allow only the members and administrators"
            ))),
            Tls::Absent | Tls::Unprotected => {}
            Tls::Both(files) => {
                if is_open {
                    found.push(Odd(format!(
                        "tls.mode: {address} still accepts connections without TLS, and anyone who can connect can \
                         destroy this cluster. When all nodes have [tls], set tls.mode to tls"
                    )));
                }
                self.check_node_certificate(files, found);
            }
            Tls::Required(files) => self.check_node_certificate(files, found),
        }
    }

    fn check_node_certificate(&self, files: &PemFilePaths, found: &mut Vec<HostConfigProblem>) {
        let keys = match files.load() {
            Ok(keys) => keys,
            Err(error) => return found.push(Wrong(format!("tls: {error}"))),
        };
        let identity = &keys.identity;
        let me = &self.me().name;
        let cert = files.cert.display();
        if (identity.role, &identity.cluster, &identity.name) != (Role::Node, &self.cluster, me) {
            found.push(Wrong(format!(
                "tls.cert: {cert} is the certificate of {identity}, but this is node {me} of cluster {}. To issue the \
                 right certificate: packmaster cert node {me}",
                self.cluster
            )));
        }
        if let Some(warning) = keys.expiry_warning() {
            found.push(Odd(format!("tls.cert: {cert} {warning}")));
        }
        found.extend(keys.unused_lists.iter().map(|list| Odd(format!("tls.ca: {list}"))));
    }

    fn check_data_and_log_paths(&self, host: &HostSystemFiles, found: &mut Vec<HostConfigProblem>) {
        let data = self.data.display();
        if let Some(point) = host.unmounted_mount_point(&self.data) {
            let point = point.display();
            found.push(Wrong(format!(
                "data: {data} is on {point}, which is in /etc/fstab but not mounted: mount {point}"
            )));
        }
        if self.data.is_relative() {
            found.push(Odd(format!(
                "data: {data} is a relative path, so it depends on the directory in which the node is started"
            )));
        }
        if let Some(file) = &self.log.file {
            if file.is_dir() {
                let file = file.display();
                found.push(Wrong(format!("log.file: {file} is a directory: name a file in it")));
            }
            let dir = file.parent().filter(|dir| !dir.is_empty());
            if let Some(dir) = dir.filter(|dir| !dir.is_dir()) {
                let dir = dir.display();
                found.push(Wrong(format!(
                    "log.file: there is no directory {dir}: create it, writable for the user that runs this node"
                )));
            }
            if file.is_relative() {
                found.push(Odd(format!(
                    "log.file: {} is a relative path, so it depends on the directory in which the node is started",
                    file.display()
                )));
            }
        }
    }

    fn check_peer_addresses(&self, host: &HostSystemFiles, found: &mut Vec<HostConfigProblem>) {
        let Some((listens, port)) = host_and_port(&self.listen.peer) else { return };
        let Some((_, advertised)) = host_and_port(&self.me().peer) else { return };
        if port != advertised {
            found.push(Odd(format!(
                "listen.peer: this node listens on port {port}, but the other nodes connect to {advertised}: this \
                 only works if something forwards the connections"
            )));
        }
        let others = || self.members.iter().filter(|member| member.id != self.node);
        for member in others() {
            let peer = &member.peer;
            let name = &member.name;
            let address = host_and_port(peer).and_then(|(host, _)| host.parse().ok());
            if address.is_some_and(|address| !self.listen.allow.peer.contains(address)) {
                found.push(Wrong(format!(
                    "listen.allow.peer: does not contain the address of {name} ({peer}), so that node cannot connect: \
                     add the address"
                )));
            }
        }
        let is_remote =
            |address: &str| host_and_port(address).is_some_and(|(name, _)| !host.is_loopback(name));
        if host.is_loopback(listens) && others().any(|member| is_remote(&member.peer)) {
            let address =
                host.lookup_in_hosts_file(listens).map_or(String::new(), |ip| format!(" ({ip})"));
            found.push(Wrong(format!(
                "listen.peer: {listens}{address} is this host's loopback address, so members on other hosts cannot \
                 reach this node. (On Debian, /etc/hosts maps the host's own name to 127.0.1.1.) Set listen.peer to \
                 the host's address or to 0.0.0.0"
            )));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;
    use std::path::{Path, PathBuf};

    use super::*;
    use crate::config::EXAMPLE;
    use crate::security::{Authority, DAY};

    const HOSTS: &str = "127.0.0.1 localhost\n127.0.1.1 db1.example db1 # Debian\n10.0.0.2 db2\n";
    const FSTAB: &str = "# what\nUUID=1 / ext4 defaults 0 1\n/dev/b /srv/big\\040disk ext4 defaults 0 2\nx none swap 0 \
        0\n";

    fn findings(mounted: &[&str], edit: impl Fn(&mut Config)) -> Vec<String> {
        let mut config = Config::parse(EXAMPLE, "example", &[]).unwrap();
        config.listen.peer = "127.0.0.1:3972".into();
        config.members.iter_mut().for_each(|member| member.peer = "127.0.0.1:3972".into());
        config.tls = Tls::Absent;
        edit(&mut config);
        let host = HostSystemFiles {
            hosts: HOSTS.into(),
            fstab: FSTAB.into(),
            mount_points: mounted.iter().map(PathBuf::from).collect(),
        };
        let text = |finding| match finding {
            HostConfigProblem::Wrong(text) => format!("wrong: {text}"),
            HostConfigProblem::Odd(text) => format!("odd: {text}"),
        };
        config.findings(&host).into_iter().map(text).collect()
    }

    #[track_caller]
    fn one(found: &[String], wanted: &str) {
        assert!(found.len() == 1 && found[0].contains(wanted), "{wanted:?}: {found:?}");
    }

    #[test]
    fn members_must_be_allowed_to_connect() {
        let wrong = |allow: &str| {
            let set = [format!("listen.allow.peer={allow}")];
            let config = Config::parse(EXAMPLE, "example", &set).unwrap();
            let host = HostSystemFiles {
                hosts: HOSTS.into(),
                fstab: FSTAB.into(),
                mount_points: Vec::new(),
            };
            let found = config.findings(&host);
            let about = |problem: &HostConfigProblem| match problem {
                HostConfigProblem::Wrong(why) => why.contains("allow.peer"),
                _ => false,
            };
            found.iter().filter(|it| about(it)).count()
        };
        assert_eq!(wrong(r#"["10.0.0.0/24"]"#), 0);
        assert_eq!(wrong(r#"["10.0.0.1", "10.0.0.2"]"#), 1, "n3 is missing");
    }

    #[test]
    fn a_cluster_on_one_host_is_fine() {
        assert_eq!(findings(&["/"], |_| ()), [""; 0]);
    }

    #[test]
    fn directories_are_checked() {
        let on_big = |config: &mut Config| config.data = "/srv/big disk/n1".into();
        one(&findings(&["/"], on_big), "wrong: data: /srv/big disk/n1 is on");
        let mounted = &["/", "/srv/big disk"];
        assert_eq!(findings(mounted, on_big), [""; 0]);
        assert_eq!(findings(&[], on_big), [""; 0], "nobody can tell");
        one(
            &findings(mounted, |config| config.data = "data".into()),
            "odd: data: data is a relative path",
        );
        let no_dir = |config: &mut Config| config.log.file = Some("/no/such/dir/log".into());
        one(&findings(mounted, no_dir), "wrong: log.file: there is no directory /no/such/dir");
        let relative = |config: &mut Config| config.log.file = Some("log".into());
        one(&findings(mounted, relative), "odd: log.file: log is a relative path");
    }

    #[test]
    fn addresses_are_checked() {
        let other_port = |config: &mut Config| config.listen.peer = "127.0.0.1:5000".into();
        one(&findings(&[], other_port), "odd: listen.peer: this node listens on port 5000");
        let by_name = |config: &mut Config| {
            config.listen.peer = "db1:3972".into();
            config.members[1].peer = "db2:3972".into();
        };
        one(&findings(&[], by_name), "wrong: listen.peer: db1 (127.0.1.1) is this host's loopback");
    }

    #[test]
    fn an_open_peer_port_needs_tls_or_a_decision() {
        let open = |config: &mut Config| config.listen.peer = "0.0.0.0:3972".into();
        one(&findings(&[], open), "wrong: listen.peer: other hosts can connect to 0.0.0.0:3972");
        let decided = |config: &mut Config| {
            open(config);
            config.tls = Tls::Unprotected;
        };
        one(&findings(&[], decided), "odd: tls.mode: the peer port is unprotected");
    }

    #[test]
    fn open_durus_ports_and_the_files_of_ports_are_reported() {
        let open =
            |config: &mut Config| config.listen.durus = vec!["0.0.0.0:2972".parse().unwrap()];
        one(&findings(&[], open), "odd: listen.allow.durus: is missing");
        let with = |set: &str| {
            let given = Config::parse(EXAMPLE, "example", &[set.into()]).unwrap();
            findings(&[], |it| {
                (it.listeners, it.http) = (given.listeners.clone(), given.http.clone())
            })
        };
        one(&with("listener=[{address='db2:1'}]"), "odd: listener \"db2:1\", allow: is missing");
        assert_eq!(with("listener=[{address='db2:1', allow='10.0.0.7'}]"), [""; 0]);
        one(&with("http.tls={cert='/no/c', key='/no/k'}"), "wrong: http.tls: cannot read /no/c");
    }

    #[test]
    fn permissions_are_checked() {
        let home = tempfile::tempdir().unwrap();
        let chmod = |path: &Path, mode| fs::set_permissions(path, fs::Permissions::from_mode(mode));
        chmod(home.path(), 0o755).unwrap();
        one(&findings(&[], |config| config.data = home.path().into()), "chmod 700");
        Authority::create(home.path(), "shop").unwrap();
        let made = Authority::open(home.path()).unwrap().certify(Role::Node, "n1", DAY * 99);
        let files = PemFilePaths::of_directory(&made.unwrap().directory);
        chmod(&files.ca, 0o666).unwrap();
        one(&findings(&[], |config| config.tls = Tls::Required(files.clone())), "chmod o-w");
        let files = PemFilePaths { ca: home.path().join("ca.pem"), ..files };
        one(&findings(&[], |config| config.tls = Tls::Required(files.clone())), "a safe machine");
    }

    #[test]
    fn certificates_are_checked() {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("certs");
        Authority::create(&dir, "shop").unwrap();
        let authority = Authority::open(&dir).unwrap();
        let with = |role, name: &str, days| {
            let made = authority.certify(role, name, DAY * days).unwrap();
            move |config: &mut Config| {
                config.listen.peer = "0.0.0.0:3972".into();
                config.tls = Tls::Required(PemFilePaths::of_directory(&made.directory));
            }
        };
        assert_eq!(findings(&[], with(Role::Node, "n1", 100)), [""; 0]);
        one(&findings(&[], with(Role::Node, "n1", 20)), "odd: tls.cert:");
        one(
            &findings(&[], with(Role::Node, "n2", 100)),
            "the certificate of node n2 of cluster shop",
        );
        one(&findings(&[], with(Role::Admin, "n1", 100)), "the certificate of admin n1 of cluster");
        let of_n1 = with(Role::Node, "n1", 100);
        let key = dir.join("node-n1/key.pem");
        fs::set_permissions(&key, fs::Permissions::from_mode(0o644)).unwrap();
        let command =
            format!("wrong: tls: {0} can be read by other users: chmod 600 {0}", key.display());
        one(&findings(&[], &of_n1), &command);
        fs::copy(dir.join("node-n2/key.pem"), &key).unwrap();
        one(&findings(&[], &of_n1), "this key does not belong to the certificate");
        fs::remove_file(&key).unwrap();
        one(&findings(&[], &of_n1), "wrong: tls: cannot read");
    }
}
