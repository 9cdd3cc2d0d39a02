//! Chains, revocation lists and files as other tools make them, and the warnings before a certificate expires.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use cluster_tests::child::Limited;
use cluster_tests::cluster::{Builder, Certificates, Cluster};
use cluster_tests::proxy::Proxy;
use packmaster_server::security::{DAY, PemFilePaths, Role};

use crate::operation::advice::line;

/// `sign DIRECTORY ISSUER DAYS EXTENSIONS [OPTION]` makes a directory as `packmaster cert` does.
const OPENSSL: &str = r#"
set -e; umask 077; curve=P-256
new() { mkdir $1; openssl req -newkey ec -pkeyopt ec_paramgen_curve:$curve -nodes -subj /CN=$1 \
    -keyout $1/key.pem $2 $3 $4 -out $1/cert.pem; }
sign() {
    new $1; mv $1/cert.pem request; printf "$4" >extensions; cp root/cert.pem $1/ca.pem
    openssl x509 -req -in request -CA $2/cert.pem -CAkey $2/key.pem -days $3 -extfile extensions $5 -out $1/cert.pem
}
authority='basicConstraints=critical,CA:true\nkeyUsage=keyCertSign,cRLSign\n'
node='subjectAltName=URI:spiffe://test/node/n1\nextendedKeyUsage=serverAuth,clientAuth\n'
new root -x509 -days 3650
"#;

fn openssl(dir: &Path, script: &str) {
    let done = Command::new("sh")
        .args(["-c", &format!("{OPENSSL}{script}")])
        .current_dir(dir)
        .output_in_time()
        .unwrap();
    assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
}

#[test]
fn a_chain_ends_with_its_earliest_certificate() {
    let mut cluster = Builder::default().nodes(1).prepare();
    openssl(
        cluster.dir(),
        "sign middle root 2 $authority; sign own middle 365 $node; cat middle/cert.pem >>own/cert.pem",
    );
    cluster.protect_with(0, &cluster.dir().join("own"), "both");
    cluster.launch(0);
    let check = line(&cluster, 0, "depends on the CA CN=middle, which expires in 1 day");
    assert!(cluster.type_line(&check).done().stdout.contains("CN=middle"));
    let expires = UNIX_EPOCH
        + Duration::from_secs(cluster.metric(0, "packmaster_certificate_expires_seconds").unwrap());
    assert!(expires.elapsed().unwrap_err().duration() <= DAY * 2);
    cluster.finish();
}

#[test]
fn files_of_other_tools_are_taken_or_refused_in_words() {
    let dir = tempfile::tempdir().unwrap();
    openssl(
        dir.path(),
        r#"
        sign middle root 900 $authority
        sign reversed middle 9 $node; cat middle/cert.pem reversed/cert.pem >chain; mv chain reversed/cert.pem
        sign marked root 9 $node; sed -i '1s/^/\xef\xbb\xbf/; s/$/\r/' marked/*.pem
        sign glued root 9 $node; printf %s "$(cat middle/cert.pem)" | cat - root/cert.pem >glued/ca.pem
        sign alone middle 9 $node
        sign binary root 9 $node; openssl x509 -in binary/cert.pem -outform DER -out der; mv der binary/cert.pem
        sign hashed root 9 $node -sha512
        sign issuing root 9 ${node}basicConstraints=CA:true
        curve=P-521; sign curved root 9 $node
        "#,
    );
    let load = |name| {
        PemFilePaths::of_directory(&dir.path().join(name)).load().map_err(|error| error.to_string())
    };
    for name in ["reversed", "marked", "glued"] {
        assert_eq!(load(name).unwrap().identity.name, "n1");
    }
    for (name, cause) in [
        ("alone", "lacks an intermediate"),
        ("binary", "convert it to PEM"),
        ("hashed", "signed with an algorithm that is not supported"),
        ("issuing", "issue one with CA:false"),
        ("curved", "the algorithm of this key is not supported"),
    ] {
        let said = load(name).unwrap_err();
        assert!(said.contains(cause), "{name}: {said}");
    }
}

/// The cluster, and the command `packmaster cert` for its authority.
fn with_authority(nodes: usize) -> (Cluster, Certificates, String) {
    let mut cluster = Builder::default().nodes(nodes).prefer(0).prepare();
    let dir = cluster.dir().join("certs");
    let authority = Certificates::make(&dir);
    cluster.certificate = Some(authority.issue(Role::Admin, "ann"));
    for i in 0..nodes {
        cluster.protect(i, &authority, "tls");
        cluster.launch(i);
    }
    cluster.wait_healthy();
    (cluster, authority, format!("packmaster cert --dir {}", dir.display()))
}

#[test]
fn the_newest_revocation_list_counts_and_the_others_are_named() {
    let (mut cluster, authority, cert) = with_authority(1);
    let [_, bob] = ["amy", "bob"].map(|name| authority.issue(Role::Admin, name));
    let (list, own) = (
        cluster.dir().join("certs/crl.pem"),
        PemFilePaths::of_directory(&cluster.dir().join("certs/node-n1")),
    );
    let [old, new] = ["amy", "bob"].map(|name| {
        cluster.type_line(&format!("{cert} revoke {name}")).done();
        fs::read_to_string(&list).unwrap()
    });
    // A thief does not take the list.
    fs::remove_file(bob.join("crl.pem")).unwrap();
    fs::write(own.ca.with_file_name("ca.crl"), &new).unwrap();
    for lists in [[&old, &new], [&new, &old]] {
        cluster.terminate(0);
        fs::write(own.lists(), lists.map(String::as_str).concat()).unwrap();
        cluster.launch(0);
        cluster.wait_healthy();
        let refused = cluster.type_line(&format!("packmaster status --tls {}", bob.display()));
        assert!(refused.stderr.contains("was revoked"), "{refused:?}");
    }
    cluster.wait_logged(0, "is not used, since there is a newer one", 2);
    cluster.wait_logged(0, "ca.crl is not used", 2);
    cluster.finish();
}

#[test]
fn proxies_and_administrators_are_warned() {
    let (cluster, authority, _) = with_authority(1);
    let vic = authority.issue_for(Role::Viewer, "vic", DAY * 5 / 2);
    let warned = cluster.type_line(&format!("packmaster status --tls {}", vic.display())).done();
    assert!(
        warned.stderr.contains("expires in 2 days. To renew it: packmaster cert renew vic"),
        "{warned:?}"
    );
    let web = authority.issue_for(Role::Proxy, "web", DAY * 5 / 2);
    let proxy = Proxy::start(&cluster, &["--tls", web.to_str().unwrap()]);
    let renew = line(&cluster, 0, "cert renew web");
    cluster.wait_for("the proxy's warning", |_| proxy.log_text().find("expires in 2 days"));
    assert!(
        cluster.metric(0, "packmaster_peer_certificate_expires_seconds{proxy=\"web\"}").is_some()
    );
    cluster
        .type_line(&format!(
            "cd {}; {}",
            cluster.dir().display(),
            renew.replacen("  #", " --days 90 #", 1)
        ))
        .done();
    cluster.wait_for("the warning to end", |cluster| {
        cluster.try_status().ok().filter(|status| status.next.is_empty())
    });
    drop(proxy);
    cluster.finish();
}

#[test]
fn a_replaced_disk_loses_its_certificate_unless_the_new_disk_uses_it() {
    let (mut cluster, authority, cert) = with_authority(3);
    let files = PemFilePaths::of_directory(&cluster.dir().join("certs/node-n3"));
    let old = files.load().unwrap().serial;
    let list = cluster.dir().join("certs/crl.pem");
    for has_new_certificate in [false, true] {
        cluster.kill(2);
        fs::remove_dir_all(&cluster.nodes[2].data).unwrap();
        if has_new_certificate {
            cluster.protect(2, &authority, "tls");
        }
        cluster.launch(2);
        cluster.wait_for("the new disk to be noticed", |cluster| {
            let next = cluster.try_status().ok()?.next;
            format!("{next:?}").contains("member replace n3").then_some(())
        });
        let printed =
            cluster.type_line("packmaster ctl member replace n3 --wait --timeout 60s").done();
        assert_eq!(
            printed.stdout.contains("old disk is revoked"),
            has_new_certificate,
            "{printed:?}"
        );
        assert_eq!(list.exists(), has_new_certificate);
        cluster.wait_healthy();
    }
    let listed =
        cluster.type_line(&format!("openssl crl -in {} -noout -text", list.display())).done();
    let is_listed =
        |serial: &str| listed.stdout.to_lowercase().contains(serial.trim_start_matches('0'));
    assert!(is_listed(&old) && !is_listed(&files.load().unwrap().serial), "{listed:?}");
    cluster.type_line(&format!("{cert} revoke {old}")).done();
    cluster.finish();
}

#[test]
fn a_removed_member_loses_its_certificate() {
    let (mut cluster, _, cert) = with_authority(3);
    let remove = |name| format!("packmaster ctl member remove {name} --force --reason test");
    let kept = cluster.type_line(&format!("{} --keep-certificate --wait", remove("n3"))).done();
    assert!(kept.stdout.contains("packmaster cert revoke n3"), "{kept:?}");
    cluster.wait_ended(2);
    fs::rename(&cluster.nodes[2].data, cluster.dir().join("removed")).unwrap();
    let config = cluster.dir().join("n3.toml");
    fs::write(&config, fs::read_to_string(&config).unwrap().replace("id = 3", "id = 4")).unwrap();
    cluster.launch(2);
    cluster.wait_for("the node to ask", |cluster| {
        cluster.ctl(&["member", "add", "n3", "--dry-run"]).code.filter(|code| *code == 0)
    });
    let next = cluster.status_of(0).next;
    assert!(next.iter().all(|line| line.contains("adds a third vote")), "{next:?}");
    cluster.kill(2);

    assert!(cluster.type_line(&remove("n2")).done().stdout.contains("Its certificate is revoked"));
    cluster.wait_ended(1);
    let shown = cluster.type_line(&format!("{cert} show")).done().stdout;
    assert_eq!(
        Vec::from_iter(
            shown
                .lines()
                .filter(|line| line.contains("revoked"))
                .map(|line| line.contains("node-n2"))
        ),
        [true]
    );
    cluster.finish();
}
