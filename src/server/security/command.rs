//! `packmaster cert`: issues and shows certificates.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use packmaster_core::admin::render::shell::quoted;
use time::OffsetDateTime;

use super::lists::CRL_FILE_NAME;
use super::revoke::{
    CertificateSubject, certificate_directories, is_managed_by_node, serials_of_owner,
};
use super::{
    Authority, DAY, NewCertificate, PemFilePaths, Result, Role, SecurityError, owner_pem_paths,
};
use crate::outln;
use crate::report::ReportOption;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Certificates from any other CA work as well: guides/security.md describes what they must contain.
Examples: packmaster cert init shop
          packmaster cert node n1
          packmaster cert admin ann --role operator")]
pub struct Args {
    /// Directory of the certificate authority (CA). Keep it on a safe machine: anyone who reads it can access the
    /// cluster
    #[arg(long, global = true, default_value = "certs", value_name = "DIR")]
    dir: PathBuf,
    #[command(flatten)]
    report: ReportOption,
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Create a certificate authority (CA) for a cluster
    #[command(after_help = "Example: packmaster cert init shop")]
    Init {
        /// The cluster's name, as `cluster` in the nodes' configuration
        cluster: String,
    },
    /// Issue the certificate of a member, or renew it
    #[command(after_help = "Example: packmaster cert node n1 --host db1.example.com")]
    Node {
        /// The member's `name` in the configuration
        name: String,
        /// A name or address by which Durus clients and browsers reach the node with TLS; can be repeated
        #[arg(long = "host", value_name = "HOST")]
        hosts: Vec<String>,
        /// Validity in days
        #[arg(long, default_value_t = 3650, value_parser = clap::value_parser!(u32).range(1..=3650))]
        days: u32,
    },
    /// Issue the certificate of an administrator, or renew it
    #[command(after_help = "Example: packmaster cert admin ann --role operator")]
    Admin {
        /// The person, as the history will show it
        name: String,
        #[arg(long, value_enum)]
        role: Role,
        /// Validity in days
        #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3650))]
        days: u32,
    },
    /// Issue the certificate of a Durus client, or renew it
    #[command(after_help = "Example: packmaster cert client web")]
    Client {
        /// The application, as the log will show it
        name: String,
        /// Validity in days
        #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3650))]
        days: u32,
    },
    /// Issue the certificate of a proxy, or renew it
    #[command(after_help = "Example: packmaster cert proxy web")]
    Proxy {
        /// The proxy's host or application, as the status will show it
        name: String,
        /// Validity in days
        #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=3650))]
        days: u32,
    },
    /// Issue a new certificate with a new key for the owner of an old one
    #[command(after_help = "Example: packmaster cert renew n1")]
    Renew {
        /// The name of a member, administrator, proxy or client, or a file with the old certificate
        #[arg(value_name = "NAME|FILE")]
        of: String,
        /// Validity in days; default: as long as the old one
        #[arg(long, value_parser = clap::value_parser!(u32).range(1..=3650))]
        days: Option<u32>,
    },
    /// Revoke all certificates of a member, administrator, proxy or client, or a single certificate
    #[command(after_help = "Example: packmaster cert revoke ann")]
    Revoke {
        /// The name of a member, administrator, proxy or client, or the file or the serial number of a single
        /// certificate
        #[arg(value_name = "NAME|FILE")]
        of: String,
    },
    /// Show the owners of certificates, and when the certificates expire
    #[command(after_help = "Example: packmaster cert show certs/node-n1")]
    Show {
        /// A directory with ca.pem, cert.pem and key.pem; default: all certificates that the CA has issued
        path: Option<PathBuf>,
    },
}

/// Exit status: 0, or 1 if something is wrong.
pub fn run(Args { dir, report, verb }: Args) -> ExitCode {
    report.run(|| run_verb(&dir, &verb).map_err(|why| format!("packmaster cert: {why}")))
}

/// Returns whether anything has changed.
fn run_verb(dir: &Path, verb: &Verb) -> Result<bool> {
    let (text, has_changed) = match verb {
        Verb::Init { cluster } => create_authority(dir, cluster)?,
        Verb::Node { name, hosts, days } => (issue(dir, Role::Node, name, hosts, *days)?, true),
        Verb::Client { name, days } => (issue(dir, Role::Client, name, &[], *days)?, true),
        Verb::Proxy { name, days } => (issue(dir, Role::Proxy, name, &[], *days)?, true),
        Verb::Admin { name, role, days } => (issue(dir, *role, name, &[], *days)?, true),
        Verb::Renew { of, days } => (renew(dir, of, *days)?, true),
        Verb::Revoke { of } => revoke(dir, of)?,
        Verb::Show { path: Some(path) } => (describe_cert_directory(path)?, false),
        Verb::Show { path: None } => (describe_all_certificates(dir)?, false),
    };
    outln!("{text}");
    Ok(has_changed)
}

/// The `--dir` option for a suggested command; empty for the default directory.
fn dir_option_text(dir: &Path) -> String {
    if dir == Path::new("certs") {
        String::new()
    } else {
        format!(" --dir {}", quoted(&dir.to_string_lossy()))
    }
}

fn create_authority(dir: &Path, cluster: &str) -> Result<(String, bool)> {
    let is_new = !Authority::open(dir).is_ok_and(|authority| authority.cluster() == cluster);
    if is_new {
        Authority::create(dir, cluster)?;
    }
    let name = dir.display();
    let option = dir_option_text(dir);
    let text = format!(
        "{name} has the certificate authority (CA) of cluster {cluster}. Anyone who reads {name}/ca.key can access the \
         cluster: keep it on a safe machine.\nNext, for each member and administrator:\n  packmaster cert{option} node \
         NAME\n  packmaster cert{option} admin NAME --role viewer|operator|admin"
    );
    Ok((text, is_new))
}

fn issue(dir: &Path, role: Role, name: &str, hosts: &[String], days: u32) -> Result<String> {
    let is_first = !owner_pem_paths(dir, role, name).cert.exists();
    let made = Authority::open(dir)?.certify_at(role, name, hosts, DAY * days)?;
    Ok(describe_new_certificate(&made, days, is_first))
}

fn describe_new_certificate(new: &NewCertificate, days: u32, is_first: bool) -> String {
    let NewCertificate { identity, directory } = new;
    let path = quoted(&directory.to_string_lossy());
    let name = &identity.name;
    let next = match identity.role {
        Role::Node if is_first => {
            format!(
                "Copy it to the host of {name}, and give it to the node's user:\n  scp -r {path}/. \
                 root@HOST:/etc/packmaster/tls\n  ssh root@HOST chown -R packmaster: /etc/packmaster/tls"
            )
        }
        Role::Node => format!(
            "Copy the files to the host of {name}, which uses them within seconds: scp {path}/* \
             HOST:/etc/packmaster/tls/"
        ),
        Role::Proxy => {
            format!("Copy it to the host of the proxy, and start the proxy with --tls {path}")
        }
        Role::Client => {
            "Copy it to the host of the application. guides/security.md shows how Python uses it."
                .to_owned()
        }
        _ => format!("To use it: export PACKMASTER_TLS={path}"),
    };
    format!("{} has the certificate of {identity}, for {days} days.\n{next}", directory.display())
}

fn renew(dir: &Path, of: &str, days: Option<u32>) -> Result<String> {
    let authority = Authority::open(dir)?;
    let owner = CertificateSubject::find(dir, of)?;
    let identity = &owner.identity;
    if identity.cluster != authority.cluster() {
        return Err(SecurityError::Name(format!(
            "this is the certificate of {identity}, but {} has the CA of cluster {}: name the right directory with \
             --dir",
            dir.display(),
            authority.cluster()
        )));
    }
    // The validity of a certificate begins a day before it is issued.
    let old = u32::try_from(owner.validity_s / 86_400 - 1).unwrap_or(1).clamp(1, 3650);
    let days = days.unwrap_or(old);
    let made = authority.certify_at(identity.role, &identity.name, &owner.hosts, DAY * days)?;
    Ok(describe_new_certificate(&made, days, false))
}

/// Revokes in a CA directory that a node manages. The nodes fetch the list by themselves, and the certificate may
/// have been issued by another node.
fn revoke_in_node_managed_ca(dir: &Path, of: &str) -> Result<(String, bool)> {
    let authority = Authority::open(dir)?;
    let serials = serials_of_owner(dir, of);
    let count = match CertificateSubject::find(dir, of).and_then(|owner| authority.revoke(&owner)) {
        Err(error) if serials.is_empty() => return Err(error),
        own => own.unwrap_or(0) + authority.revoke_serials(&serials)?,
    };
    let text = format!(
        "All certificates of {} are revoked. The nodes fetch the revocation list within seconds, as long as this node \
         is running.",
        quoted(of)
    );
    Ok((text, count > 0))
}

fn revoke(dir: &Path, of: &str) -> Result<(String, bool)> {
    if is_managed_by_node(dir) {
        return revoke_in_node_managed_ca(dir, of);
    }
    let owner = CertificateSubject::find(dir, of)?;
    let count = Authority::open(dir)?.revoke(&owner)?;
    let identity = &owner.identity;
    let option = dir_option_text(dir);
    let list = dir.join(CRL_FILE_NAME);
    let all = match count {
        0 => "All of them were revoked before.".to_owned(),
        1 => "1 certificate is revoked.".to_owned(),
        _ => format!("{count} certificates are revoked."),
    };
    let text = format!(
        "{identity}: {all}\nNow copy the revocation list to every node, which then closes the affected connections \
         within a minute:\n  scp {} HOST:/etc/packmaster/tls/\nFor a new certificate: packmaster cert{option} renew {}",
        quoted(&list.to_string_lossy()),
        quoted(of)
    );
    Ok((text, count > 0))
}

fn describe_cert_directory(path: &Path) -> Result<String> {
    let files = PemFilePaths::of_directory(path);
    if !files.key.exists()
        && let Ok(issued) = super::issuing::CertificateFields::read(&files.cert)
        && issued.is_auto_renewed
    {
        return Ok(format!(
            "{}: {}, was invited; renews itself, and has its key on its own host",
            path.display(),
            issued.identity
        ));
    }
    let keys = files.load()?;
    let until = OffsetDateTime::from_unix_timestamp(keys.expires).map_or_else(
        |_| "for ever".to_owned(),
        |until| format!("until {} ({} days)", until.date(), keys.days_left()),
    );
    Ok(format!("{}: {}, valid {until}", path.display(), keys.identity))
}

fn describe_all_certificates(dir: &Path) -> Result<String> {
    let all = certificate_directories(dir)?;
    let describe = |path: &PathBuf| {
        describe_cert_directory(path)
            .unwrap_or_else(|error| format!("{}: not valid: {error}", path.display()))
    };
    let lines: Vec<String> = all.iter().map(describe).collect();
    if lines.is_empty() {
        Ok(format!("{} has no certificates yet: packmaster cert node NAME", dir.display()))
    } else {
        Ok(lines.join("\n"))
    }
}
