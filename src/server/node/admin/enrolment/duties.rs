//! What an enrolled node does regularly: it reports what it knows of the authority, keeps its certificate and its
//! configuration current, and as a holder of the key revokes what removed members have.

use std::sync::Arc;
use std::time::Duration;

use data_encoding::HEXLOWER;
use packmaster_core::admin::model::Status;
use packmaster_core::node::io::Input;
use packmaster_proto::admin::ConfigSet;
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::control::EnrolmentReport;
use slog::warn;
use tokio::time::{Instant, sleep};

use super::joining::Joining;
use super::{Enrolment, ask_core, other_holders, status};
use crate::config::{OneOrMore, host_and_port};
use crate::enrolment::keeper::{self, Failures, REFRESH_EVERY};
use crate::enrolment::{EnrolmentError, Result};
use crate::node::admin::admin_gateway::AdminGateway;
use crate::runtime::reactor::InputSender;
use crate::security::issuing::{Bundle, Issued};
use crate::system::lock;

/// The pause while the node starts or joins.
const SOON: Duration = Duration::from_millis(200);
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Runs until it is dropped.
pub(in crate::node) async fn do_duties(
    this: Arc<Enrolment>,
    gateway: AdminGateway,
    to_core: InputSender,
) {
    let note = this.blocking(|this| this.home.note()).await.unwrap_or_default();
    let (mut joining, mut pack_bytes) = (note.is_joining.then(Joining::new), note.pack_bytes);
    let mut settings = note.settings;
    let (mut reported, mut failures, mut refreshed) =
        (EnrolmentReport::default(), Failures::default(), None::<(Instant, u64)>);
    loop {
        if let Some(report) = this.blocking(report).await.ok().filter(|report| *report != reported)
        {
            if report.original_used != reported.original_used && !report.original_used.is_empty() {
                warn!(this.log, "somebody still uses the imported file: what is written there does NOT reach the cluster. Stop that \
                    program. Renaming the file ends this warning"; "file" => &report.original_used);
            }
            to_core.put(Input::Enrolment(report.clone()));
            reported = report;
        }
        let Some(status) =
            status(&gateway).await.ok().filter(|status| status.own().is_some() && status.epoch > 0)
        else {
            sleep(SOON).await;
            continue;
        };
        if joining.take_if(|joining| joining.show(&status)).is_some() {
            failures.tell(
                this.blocking(|this| this.home.change_note(|note| note.is_joining = false)).await,
                &this.log,
            );
        }
        if !settings.is_empty() && set_restored(&this, &gateway, &settings).await.is_ok() {
            settings.clear();
        }
        if let Some(bytes) = pack_bytes
            && set_pack_bytes(&this, &gateway, bytes).await.is_ok()
        {
            pack_bytes = None;
        }
        // A decision may have changed the members.
        let is_due = refreshed.is_none_or(|(at, decisions)| {
            at.elapsed() >= REFRESH_EVERY || decisions != status.decisions
        });
        if joining.is_none() && (is_due || reported.trusts_older) {
            refreshed = Some((Instant::now(), status.decisions));
            failures.tell(
                this.blocking(move |this| refresh(this, &status).and(list_members(this, &status)))
                    .await,
                &this.log,
            );
        }
        sleep(if joining.is_some() { SOON } else { LOOK_EVERY }).await;
    }
}

fn report(this: &Enrolment) -> Result<EnrolmentReport> {
    let (bundle, original) = (Bundle::read(&this.home.tls())?, this.home.note()?.original);
    let used = original.filter(|original| original.is_used());
    Ok(EnrolmentReport {
        authority: HEXLOWER.encode(&bundle.newest().fingerprint),
        since_s: u64::try_from(bundle.newest().since).unwrap_or(0),
        has_key: lock(&this.issuer).has_key(),
        is_certified: Issued::read(&this.home.files().cert)?.is_from(bundle.newest()),
        trusts_older: bundle.has_older(),
        original_used: used
            .map(|used| used.path.to_string_lossy().into_owned())
            .unwrap_or_default(),
    })
}

async fn set_restored(
    this: &Arc<Enrolment>,
    gateway: &AdminGateway,
    settings: &[(String, String)],
) -> Result<()> {
    for (name, value) in settings.iter().cloned() {
        ask_core(gateway, "serve --restore", Verb::ConfigSet(ConfigSet { name, value })).await?;
    }
    this.blocking(|this| this.home.change_note(|note| note.settings.clear())).await
}

async fn set_pack_bytes(this: &Arc<Enrolment>, gateway: &AdminGateway, bytes: u64) -> Result<()> {
    let set = ConfigSet { name: "pack.bytes".to_owned(), value: bytes.to_string() };
    ask_core(gateway, "serve --gcbytes", Verb::ConfigSet(set)).await?;
    this.blocking(|this| this.home.change_note(|note| note.pack_bytes = None)).await
}

/// Asks all holders of the key, so that each learns what the others have revoked.
fn refresh(this: &Enrolment, status: &Status) -> Result<()> {
    let take = |reply| keeper::use_files(&this.keys, keeper::take(&this.home, &reply)?, &this.log);
    let (has_key, others) = (lock(&this.issuer).has_key(), other_holders(status));
    if has_key {
        let mut issuer = lock(&this.issuer);
        issuer.follow(status)?;
        take(issuer.refresh(
            &Issued::read(&this.home.files().cert)?,
            &Bundle::read(&this.home.tls())?.lists(),
            status,
        )?)?;
    } else if others.is_empty() {
        return Err(EnrolmentError::NotNow(
            "no member that answers has the authority's key".to_owned(),
        ));
    }
    let ask = |address: &String| {
        let reply = keeper::ask(&this.home, address)?;
        // `--replace` writes the same files.
        let _turn = lock(&this.issuer);
        if reply.is_elsewhere { Ok(()) } else { take(reply) }
    };
    Vec::from_iter(others.iter().map(ask)).into_iter().collect()
}

/// Writes the other members into `join`. A node that lists only itself would begin a second cluster if it lost its Raft log.
fn list_members(this: &Enrolment, status: &Status) -> Result<()> {
    let others = status.nodes.iter().filter(|node| node.name != status.answered_by);
    let others = Vec::from_iter(others.map(|node| node.addresses.peer.clone()));
    if others.is_empty() || !status.own().is_some_and(|own| own.in_step) {
        return Ok(());
    }
    let mut raw = this.home.read_node()?;
    if let Some(me) = raw.member.drain(..).find(|member| member.name == raw.node) {
        raw.advertise = host_and_port(&me.peer).map(|(host, _)| host.to_owned());
        raw.listen.durus.get_or_insert(OneOrMore(vec![me.durus]));
        raw.listen.peer.get_or_insert(me.peer);
        raw.listen.http.get_or_insert(me.http);
    }
    (raw.join, raw.import) = (Some(others), None);
    this.home.write_node(&raw)
}
