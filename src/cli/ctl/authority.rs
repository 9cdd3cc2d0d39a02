//! `ctl authority`: shows the cluster's own authority, and replaces it.

use std::time::{Duration, Instant};

use packmaster_core::admin::authority::AuthorityStatus;
use packmaster_proto::entry::Replace;
use packmaster_proto::entry::order::Kind;
use packmaster_server::errln;

use super::invite::order;
use super::{Answer, POLL};
use crate::client::{Client, Failure, refused};

/// Each step takes about 15 s while all members run.
const STEP_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, clap::Args)]
#[command(after_help = "\
`packmaster serve` makes an authority, whose key invites and renews certificates. If the key is lost, remove the lost members, \
and replace the authority: in about 40 s all nodes and running proxies have new certificates, while clients work. Administrators \
and stopped proxies need new invitations.
Examples: packmaster ctl authority
          packmaster ctl authority --replace")]
pub struct Args {
    /// Make a new authority on the node that is asked
    #[arg(long)]
    replace: bool,
}

pub(super) fn run(client: &Client, args: &Args) -> Result<Answer, Failure> {
    let mut authority = read(client)?;
    if args.replace {
        order(client, Kind::Replace(Replace {}))?;
        let (old, mut shown, mut since) =
            (authority.fingerprint.clone(), String::new(), Instant::now());
        while authority.fingerprint == old || authority.changing {
            if since.elapsed() > STEP_MAX {
                return Err(Failure::Unknown(format!(
                    "the change goes on when all members run: {shown}. See `packmaster ctl authority`"
                )));
            }
            std::thread::sleep(POLL);
            match read(client) {
                Ok(now) => authority = now,
                // The certificate of this administrator ends with the old authority.
                Err(_) if authority.changing && authority.not_certified.is_empty() => {
                    authority.changing = false
                }
                Err(_) => {}
            }
            if authority.changing && step(&authority) != shown {
                (shown, since) = (step(&authority), Instant::now());
                errln!("{shown}");
            }
        }
    }
    let holders = match &authority.holders[..] {
        [] => "no member has its key".to_owned(),
        [one] => format!("only {one} has its key"),
        several => format!("{} have its key", several.join(", ")),
    };
    let change = if authority.changing {
        format!("\nit replaces an older one: {}", step(&authority))
    } else {
        String::new()
    };
    let text = format!("authority {}\n{holders}{change}", authority.fingerprint);
    Ok(Answer { text, json: serde_json::to_value(authority).map_err(refused)?, code: 0 })
}

fn read(client: &Client) -> Result<AuthorityStatus, Failure> {
    client.status()?.authority.ok_or_else(|| refused("this cluster was configured by hand, and has no authority of its own: see `packmaster cert show`"))
}

fn step(authority: &AuthorityStatus) -> String {
    match (&authority.not_trusting[..], &authority.not_certified[..]) {
        ([], []) => "step 3 of 3: all drop the old authority".to_owned(),
        ([], names) => {
            format!("step 2 of 3: waiting for the new certificate of {}", names.join(", "))
        }
        (names, _) => {
            format!("step 1 of 3: waiting for {} to trust the new authority", names.join(", "))
        }
    }
}
