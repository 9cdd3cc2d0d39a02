//! A log whose lines tests can read, and a node with given answers.

use std::io::{self, Write};
use std::sync::{Arc, Mutex};

use slog::{Drain, Logger};

use super::log::Control;
use super::metrics::{Exposition, process};
use super::monitor::Monitor;
use crate::admin::view::{ClusterView, LastBeat};
use crate::admin::{config, data_reply, history_reply, status_reply};
use crate::proto::admin::admin_request::Verb;
use crate::proto::admin::{AdminReply, AdminRequest};
use crate::proto::control::{Beat, Elect, Member, NodeReport};
use crate::types::NodeId;

/// Two nodes, of which n1 is the open master. The answering node is `own`.
pub fn view(own: u64) -> ClusterView {
    let mut view = ClusterView { own: NodeId(own), silence_ms: 500, ..Default::default() };
    let member =
        |id| Member { id, name: format!("n{id}"), role: "voter".into(), ..Default::default() };
    view.state.members = vec![member(1), member(2)];
    view.state.mastership = Some(Elect { master: 1, voters: vec![1, 2], ..Default::default() });
    view.state.opened = true;
    view.raft_leader = Some(NodeId(1));
    let report = NodeReport { lag_bytes: 100, ..Default::default() };
    let report = Some(Box::new(report));
    let beat = |id| Beat {
        open: id == 1,
        in_step: true,
        takes_part: true,
        report: report.clone(),
        ..Default::default()
    };
    let mut master = beat(1);
    master.committed_seq = 5;
    view.heard = [
        (NodeId(1), LastBeat { beat: master, age_ms: 1 }),
        (NodeId(2), LastBeat { beat: beat(2), age_ms: 20 }),
    ]
    .into();
    view
}

pub fn answer(request: &AdminRequest, view: &ClusterView) -> AdminReply {
    match request.verb {
        Some(Verb::History(_)) => history_reply(request.id, "", &view.state, 0),
        Some(Verb::ConfigShow(_)) => data_reply(request.id, &config::show("", &view.state, 1)),
        _ => status_reply(request.id, view),
    }
}

pub fn monitor() -> Arc<Monitor> {
    let more = |out: &mut Exposition| {
        process::limits(&[("clients_max", 4096.0, 3)], out);
        process::denied(&[("peer", 0)], out);
    };
    Monitor::new(Control::new("n2", slog::Level::Info), Lines::default().logger(), Box::new(more))
}

/// The lines written so far.
#[derive(Clone, Default)]
pub struct Lines(Arc<Mutex<Vec<u8>>>);

impl Lines {
    pub fn logger(&self) -> Logger {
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
