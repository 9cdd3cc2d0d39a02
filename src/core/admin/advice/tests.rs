use super::*;

const STOP: &str = "packmaster serve --stop --data /srv/data";

fn at(process: Option<Process>) -> NodeLocation {
    let (name, host) = ("n3".to_owned(), "host3".to_owned());
    NodeLocation { name, host, peer: "host3:3972".to_owned(), process }
}

fn process(unit: &str) -> Process {
    Process {
        pid: 4711,
        unit: unit.to_owned(),
        config: "/etc/pack master/it's.toml".to_owned(),
        overrides: vec!["node=n3".to_owned()],
        data_dir: "/srv/data".to_owned(),
        ..Process::default()
    }
}

#[test]
fn units_are_started_by_systemd_and_processes_directly() {
    let unit = at(Some(process("packmaster.service")));
    assert_eq!(Advice::Start { at: unit.clone() }.command(), "systemctl start packmaster.service");
    assert_eq!(Advice::Restart { at: unit }.command(), "systemctl restart packmaster.service");
    let plain = at(Some(process("")));
    let start = r"packmaster node --config '/etc/pack master/it'\''s.toml' --set node=n3";
    assert_eq!(Advice::Start { at: plain.clone() }.command(), start);
    assert_eq!(Advice::Restart { at: plain.clone() }.command(), format!("{STOP}; {start}"));
    let verify = Advice::VerifyFile { at: plain, why: "x".to_owned() };
    assert_eq!(verify.command(), "packmaster shelf verify /srv/data/current.durus");
    let never = Advice::AskIt { at: at(None) };
    assert_eq!(never.command(), "packmaster status --node host3:3972");
}

#[test]
fn a_first_node_that_has_joined_again_is_started_from_either_disk() {
    let start = |dir: &str| {
        let (data_dir, config) = (dir.to_owned(), format!("{dir}/packmaster.toml"));
        let process = Process { data_dir, config, overrides: Vec::new(), ..process("") };
        Advice::Start { at: at(Some(process)) }.command()
    };
    assert_eq!(
        start("/srv/shop-n1.packmaster"),
        "packmaster node --config \"$(ls /srv/shop-n1.packmaster/packmaster.toml \
         || ls /srv/shop.packmaster/packmaster.toml)\""
    );
    assert_eq!(
        start("/srv/shop-n3.packmaster"),
        "packmaster node --config /srv/shop-n3.packmaster/packmaster.toml"
    );
}

#[test]
fn a_node_that_its_playground_restarts_is_not_to_be_started_by_hand() {
    let at = at(Some(Process { playground_restarts: true, ..process("") }));
    assert_eq!(
        Advice::Start { at: at.clone() }.to_string(),
        "packmaster status --watch  # n3 is not running, and the playground will start it again"
    );
    assert_eq!(Advice::Restart { at }.command(), format!("{STOP}; packmaster status --watch"));
}

#[test]
fn user_units_and_containers_are_restarted_by_their_managers() {
    use packmaster_proto::control::Container;
    use packmaster_proto::control::container::Manager;

    let restart = |process| Advice::Restart { at: at(Some(process)) }.command();
    let of_user = Process { unit_user: "ann".into(), ..process("db.service") };
    assert_eq!(restart(of_user), "systemctl --user restart db.service");
    for (manager, command) in [
        (Manager::Docker, "docker restart db"),
        (Manager::Podman, "podman restart db"),
        (Manager::Kubernetes, "kubectl delete pod db"),
    ] {
        let container = Some(Box::new(Container { manager: manager.into(), name: "db".into() }));
        assert_eq!(restart(Process { container, ..process("") }), command);
    }
}

/// Anyone who can send as a node chooses these texts.
#[test]
fn values_from_nodes_cannot_add_commands_or_lines() {
    let told = Process {
        pid: 1,
        unit: "a; rm -rf /\n".to_owned(),
        data_dir: "$(reboot)\u{1b}[2J".to_owned(),
        ..Process::default()
    };
    let start = Advice::Start { at: at(Some(told.clone())) };
    assert_eq!(start.command(), "systemctl start 'a; rm -rf /'");
    let room = Advice::LookAtDisk { at: at(Some(told)), why: "full\nrm -rf /".to_owned() };
    let text = room.to_string();
    assert!(text.starts_with("df -h '$(reboot)[2J'  # on host3: n3"), "{text}");
    assert!(!text.contains('\n'), "{text}");
}

#[test]
fn advice_for_a_pod_needs_only_kubectl() {
    use packmaster_proto::control::Container;
    use packmaster_proto::control::container::Manager;

    let container =
        Some(Box::new(Container { manager: Manager::Kubernetes.into(), name: "db-0".into() }));
    let pod = || at(Some(Process { container: container.clone(), ..process("") }));
    for advice in [
        Advice::Start { at: pod() },
        Advice::Restart { at: pod() },
        Advice::FreeSpaceToStart { at: pod(), why: String::new() },
        Advice::LookAtDirectory { at: pod(), why: String::new() },
        Advice::VerifyFile { at: pod(), why: String::new() },
    ] {
        let text = advice.to_string();
        assert!(text.starts_with("kubectl "), "{text}");
        assert!(["system", "pid", "on host3"].iter().all(|word| !text.contains(word)), "{text}");
    }
}
