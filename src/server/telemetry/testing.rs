//! A log whose lines tests can read, and a node with given answers.

use std::io::{self, Write};
use std::sync::{Arc, Mutex};

use packmaster_core::admin::listings::config;
pub use packmaster_core::admin::testing::view;
use packmaster_core::admin::view::ClusterView;
use packmaster_core::admin::{data_reply, history_reply, status_reply};
use packmaster_proto::admin::admin_request::Verb;
use packmaster_proto::admin::{AdminReply, AdminRequest};
use slog::{Drain, Logger};

use super::log::SharedLogState;
use super::metrics::{Exposition, process};
use super::monitor::NodeTelemetryState;

pub(crate) fn answer(request: &AdminRequest, view: &ClusterView) -> AdminReply {
    match request.verb {
        Some(Verb::History(_)) => history_reply(request.id, "", &view.state, 0),
        Some(Verb::ConfigShow(_)) => data_reply(request.id, &config::show("", &view.state, 1)),
        _ => status_reply(request.id, view),
    }
}

pub(crate) fn monitor() -> Arc<NodeTelemetryState> {
    let more = |out: &mut Exposition| {
        process::add_limit_metrics(&[("clients_max", 4096.0, 3)], out);
        process::add_denied_connections(&[("peer", 0)], out);
    };
    NodeTelemetryState::new(
        super::authors::AuthorLog::new(Default::default()),
        SharedLogState::new("n2", slog::Level::Info),
        Lines::default().logger(),
        Box::new(more),
    )
}

/// The lines written so far.
#[derive(Clone, Default)]
pub(crate) struct Lines(Arc<Mutex<Vec<u8>>>);

impl Lines {
    pub(crate) fn logger(&self) -> Logger {
        let decorator = slog_term::PlainSyncDecorator::new(self.clone());
        let format = slog_term::FullFormat::new(decorator).use_original_order().build();
        Logger::root(format.fuse(), slog::o!())
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.0.lock().unwrap()).into_owned()
    }
}

impl Write for Lines {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
