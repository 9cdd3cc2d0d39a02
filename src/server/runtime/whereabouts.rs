//! What the other nodes must know about this process, so that an administrator can find, stop and restart it.

use std::path::Path;

use packmaster_core::admin::secrets::public_override;
use packmaster_proto::control::Process;

/// The variable that a playground sets for all its nodes.
pub const IN_PLAYGROUND: &str = "PACKMASTER_IN_PLAYGROUND";
/// The variable that a playground sets for a node that it starts again after its end.
pub const PLAYGROUND_RESTARTS: &str = "PACKMASTER_PLAYGROUND_RESTARTS";

/// `config` and `overrides` are those of the command line. A path that cannot be made absolute is used as it is.
pub(crate) fn process(config: &Path, overrides: &[String], data_dir: &Path) -> Process {
    let absolute = |path: &Path| {
        let full = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        full.to_string_lossy().into_owned()
    };
    let cgroup = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let main = std::env::var("SYSTEMD_EXEC_PID").unwrap_or_default();
    Process {
        pid: u64::from(std::process::id()),
        unit: unit(&cgroup, &main, std::process::id()).unwrap_or_default(),
        config: absolute(config),
        overrides: overrides.iter().map(|given| public_override(given)).collect(),
        data_dir: absolute(data_dir),
        formats: Some(packmaster_core::versions::formats()),
        playground_restarts: std::env::var_os(PLAYGROUND_RESTARTS).is_some(),
        imported: None,
    }
}

/// The systemd unit whose main process is `own`, from the text of /proc/self/cgroup and the value of SYSTEMD_EXEC_PID
/// (systemd.exec(5), since systemd 248). A child of a unit's process, such as a playground in a user's session, has
/// that variable as well, but with another number.
fn unit(cgroup: &str, main: &str, own: u32) -> Option<String> {
    if main.parse() != Ok(own) {
        return None;
    }
    let last = cgroup.lines().filter_map(|line| line.rsplit('/').next());
    let mut units = last.filter(|name| name.ends_with(".service"));
    units.next().map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_main_process_reports_the_unit() {
        let cgroup = "0::/system.slice/packmaster.service\n";
        assert_eq!(unit(cgroup, "71", 71).as_deref(), Some("packmaster.service"));
        assert_eq!(unit(cgroup, "70", 71), None, "a child of it");
        assert_eq!(unit(cgroup, "", 71), None);
        assert_eq!(unit("0::/user.slice/session-1.scope\n", "71", 71), None);
        assert_eq!(unit("", "71", 71), None);
    }

    #[test]
    fn paths_are_absolute() {
        let told = process(Path::new("n1.toml"), &["node=n1".to_owned()], Path::new("/srv/data"));
        assert!(told.config.starts_with('/') && told.config.ends_with("/n1.toml"), "{told:?}");
        assert_eq!((told.data_dir.as_str(), told.overrides.len()), ("/srv/data", 1));
        assert_eq!(told.pid, u64::from(std::process::id()));
    }
}
