//! Files that a node may not read are not taken for lost.

use super::hosts::Hosts;
use super::right_database::as_nobody;

#[test]
fn a_key_with_a_wrong_mode_is_not_taken_for_lost() {
    let Some(mut hosts) = Hosts::new() else { return };
    let _nodes = (hosts.serve(), hosts.join(0, 1));
    hosts.type_in(0, "chmod 644 site.packmaster/authority/ca.key");
    for host in [0, 1] {
        assert!(hosts.advice(host, "cannot use its copy of the CA key").contains("chmod 600"));
        let status = hosts.wait_healthy(host, 2);
        assert!(!status.next.concat().contains("--replace"), "{:?}", status.next);
        for command in ["invite", "ctl authority --replace"] {
            let refusal =
                hosts.refuses(host, &format!("packmaster {command}"), "cannot use its copy");
            assert!(!refusal.contains("--replace"), "{refusal}");
        }
    }
    hosts.refuses(
        1,
        "packmaster ctl member remove n1 --force --reason test",
        "the mode of its files",
    );
    hosts.type_in(0, "chmod 600 site.packmaster/authority/ca.key; packmaster invite");
}

#[test]
fn a_directory_of_another_user_is_not_taken_for_missing() {
    let Some(mut hosts) = Hosts::new() else { return };
    let Some(nobody) = as_nobody(&hosts) else { return };
    hosts.type_in(
        0,
        "python -c \"from durus.connection import Connection; Connection('site.durus').commit()\"",
    );
    hosts.type_in(0, "chmod 644 site.durus; mkdir -m 700 closed; cp site.durus closed");
    hosts.serve().stop();
    super::right_database::start(
        &mut hosts,
        0,
        "packmaster serve --file new.durus --data closed/new",
    )
    .stop();
    hosts.type_in(0, "chmod 644 new.durus.created-*");
    hosts.type_in(0, "cp -a site.packmaster copy; chown -R 65534 copy; chmod 0 copy/current.durus");
    for command in [
        "ctl rescue show copy",
        "ctl salvage copy",
        "shelf repair copy/current.durus",
        "serve --file site.durus",
        "serve --file closed/site.durus --data open/data",
        "serve --file new.durus",
        "join --data site.packmaster",
        "ctl rescue show site.packmaster",
        "ctl salvage site.packmaster",
    ] {
        let refusal = hosts.refuses(0, &format!("{nobody} {command}"), "ermission denied");
        for advice in ["rm ", "remove", "missing", "lost", "empty"] {
            assert!(!refusal.contains(advice), "{command}: {refusal}");
        }
    }
}
