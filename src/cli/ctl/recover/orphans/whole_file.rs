//! `ctl orphans show` for the whole file of a generation, which its node could not account for.

use packmaster_core::admin::exact_rfc3339;
use packmaster_core::next_step::{self, quoted};
use packmaster_core::shelf::compare::{FileSeal, find_seal};
use serde_json::json;

use super::{OrphanFileOnNode, advise_comparison, describe_transactions};
use crate::client::{Client, Failure};
use crate::ctl::CtlOutput;

const EXPORTED: &str = "orphan.durus";

pub(super) fn show(client: &Client, orphan: &OrphanFileOnNode) -> Result<CtlOutput, Failure> {
    let (name, node) = (orphan.file_name(), &orphan.node_name);
    let export = format!("orphans export {} {EXPORTED}", quoted(name));
    let export = next_step::ctl(export, "To get a copy of the file");
    let mut json = json!({"node": node, "name": name, "whole_file": true, "transactions": []});
    let Some(seal) = read_seal(client, orphan)? else {
        let verify = next_step::run(format!("packmaster shelf verify {EXPORTED}"), "To examine it");
        let text = format!(
            "{name} is a data file of {node} whose base cannot be read. It is not known what it has: it may be the \
             only copy of acknowledged commits.\n{export}\n{verify}"
        );
        return Ok(CtlOutput { text, json, exit_code: 0 });
    };
    let (lines, rows) = describe_transactions(&orphan.bytes_from(client, seal.end)?);
    let (generation, cut) = (seal.info.generation, seal.info.cut);
    let time = exact_rfc3339(seal.meta.time_us).unwrap_or_default();
    let base = if seal.meta.is_restore() {
        format!("Its base is the state that a restore has brought back at seq {cut} of {time}.")
    } else {
        format!("Its base has the objects of all commits up to seq {cut} of {time}.")
    };
    let compare = advise_comparison(EXPORTED);
    let restore = next_step::ctl(
        format!("restore --from {EXPORTED} --dry-run"),
        "A restore returns the database to the state in this file, and discards the commits that only the cluster has. \
         To see what it would change",
    );
    let text = format!(
        "{name} is a whole database: a file of generation {generation}. {node} could not prove that its own file has \
         all of it, so it may be the only copy of acknowledged commits.\n{base} Transactions after the base: {}.\n\
         {lines}\n{export}\n{compare}\n{restore}",
        rows.len()
    );
    json["generation"] = json!(generation.0);
    json["base_seq"] = json!(cut.0);
    json["transactions"] = json!(rows);
    Ok(CtlOutput { text, json, exit_code: 0 })
}

/// None if the file is damaged. A node that does not answer is an error.
fn read_seal(client: &Client, orphan: &OrphanFileOnNode) -> Result<Option<FileSeal>, Failure> {
    let mut failure = None;
    let seal = find_seal(|offset, len| {
        offset.checked_add(len as u64).filter(|end| *end <= orphan.length_bytes)?;
        orphan.fetch_bytes(client, offset, len as u32).map_err(|error| failure = Some(error)).ok()
    });
    failure.map_or(Ok(seal), Err)
}
