//! `packmaster source FILE`: the remote side of `packmaster replicate -n HOST`, started by ssh. It communicates on
//! standard input and output, and only reads the file.

use std::io::{self, BufWriter, Read, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use packmaster_core::admin::refusal;
use packmaster_core::replica::{FileOffer, Source, SourceError};
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, AdminRequest, HashFile, OfferedFile, Outcome, ReadFile};
use packmaster_proto::control::Hello;
use packmaster_server::system::print_error_and_fail;

use super::local::LocalFileSource;
use super::remote::READ_REQUEST_BYTES;
use crate::client;

/// Greatest number of hashes in one answer, which is 20 MiB.
const HASHES_PER_REPLY_MAX: u64 = 1 << 20;

#[derive(Debug, clap::Args)]
pub struct Args {
    file: PathBuf,
}

pub fn run(args: Args) -> ExitCode {
    let input = io::stdin().lock();
    let output = BufWriter::new(io::stdout().lock());
    match serve_file_requests(&mut LocalFileSource::new(&args.file), input, output) {
        Ok(()) => ExitCode::SUCCESS,
        Err(why) => print_error_and_fail("packmaster source", why),
    }
}

/// Answers requests until the input ends.
fn serve_file_requests(
    source: &mut dyn Source,
    mut input: impl Read,
    mut output: impl Write,
) -> anyhow::Result<()> {
    let _: Hello = client::receive(&mut input)?;
    // The other side compares the versions.
    client::send(&mut output, &packmaster_core::versions::hello())?;
    output.flush()?;
    while let Some(request) = client::receive_frame_or_eof::<AdminRequest>(&mut input)? {
        let id = request.id;
        let reply = reply_to(source, request).unwrap_or_else(|error| match error {
            SourceError::Refused(why) => refusal(id, why),
            SourceError::Lost(why) => {
                AdminReply { outcome: Outcome::Elsewhere.into(), ..refusal(id, why) }
            }
        });
        client::send(&mut output, &reply)?;
        output.flush()?;
    }
    Ok(())
}

fn reply_to(source: &mut dyn Source, request: AdminRequest) -> Result<AdminReply, SourceError> {
    let mut reply = AdminReply { id: request.id, ..AdminReply::default() };
    match request.verb {
        Some(Verb::ListFiles(_)) => {
            let offer =
                |FileOffer { id, name, identity, len }| OfferedFile { id, name, identity, len };
            reply.files = source.files()?.into_iter().map(offer).collect();
            reply.message = source.obsolete_notice().unwrap_or_default();
        }
        Some(Verb::ReadFile(ReadFile { file, offset, len, .. })) => {
            let mut bytes = vec![0; len.min(READ_REQUEST_BYTES) as usize];
            source.read(file, offset, &mut bytes, offset)?;
            reply.data = bytes.into();
        }
        Some(Verb::HashFile(HashFile { file, from, to, piece })) => {
            if to.saturating_sub(from) / piece.max(1) >= HASHES_PER_REPLY_MAX {
                return Err(SourceError::Refused("too many hashes in one request".to_owned()));
            }
            let hashes = source.hashes(file, from..to, piece)?.unwrap_or_default();
            reply.data = hashes.iter().flat_map(|hash| hash.0).collect();
        }
        Some(Verb::WaitFiles(wait)) => source.wait(Duration::from_millis(wait.within_ms.into()))?,
        _ => {
            let why = "packmaster on that host does not know this request and is probably an older version";
            return Err(SourceError::Refused(why.to_owned()));
        }
    }
    Ok(reply)
}
