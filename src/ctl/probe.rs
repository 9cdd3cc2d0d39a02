//! `ctl probe`: the answers of the HTTP pages for load balancers, where there is no HTTP client, as in the container image.

use super::client::Client;
use super::{Answer, Failure, refused};
use crate::telemetry::http;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
Exit status: 0 yes; 1 no, with the reason; 3 the node could not be reached; 4 it did not answer in time.
Example: packmaster ctl probe ready --node db1:3972 --timeout 2s")]
pub struct Args {
    #[arg(value_enum)]
    question: Question,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum Question {
    /// The node itself works, whatever the state of the cluster
    Health,
    /// It serves clients now
    Ready,
    /// It is the master
    Master,
    /// It is a slave that follows the master
    Slave,
}

pub(super) fn run(client: &Client, args: &Args) -> Result<Answer, Failure> {
    // Otherwise another node would answer for a dead one.
    if !client.has_one_node() {
        return Err(refused(
            "probe asks one node: name exactly one with --node HOST:PORT. The default is the node on this host, once it \
             has opened its socket",
        ));
    }
    let status = client.status()?;
    let judgement = match args.question {
        Question::Health => http::is_sound(&status),
        Question::Ready => http::is_ready(&status),
        Question::Master => http::is_master(&status),
        Question::Slave => http::is_slave(&status, None),
    };
    let yes = judgement.is_ok();
    let text = judgement.map_or_else(|why| why.to_string(), str::to_owned);
    let json = serde_json::json!({"node": status.answered_by, "yes": yes, "message": text});
    Ok(Answer { text, json, code: u8::from(!yes) })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::admin::status_reply;
    use crate::admin::view::ClusterView;
    use crate::ctl::fake_node::FakeNode;
    use crate::telemetry::testing::view;

    fn codes(view: ClusterView) -> [u8; 4] {
        let node = FakeNode::start(move |request| Some(status_reply(request.id, &view)));
        let client = Client::new(vec![node.address.clone()], Duration::from_secs(30));
        [Question::Health, Question::Ready, Question::Master, Question::Slave]
            .map(|question| run(&client, &Args { question }).unwrap().code)
    }

    #[test]
    fn the_answers_are_about_the_asked_node() {
        assert_eq!(codes(view(1)), [0, 0, 0, 1]);
        assert_eq!(codes(view(2)), [0, 0, 1, 0]);
        let mut without_master = view(2);
        without_master.state.mastership = None;
        assert_eq!(codes(without_master), [0, 1, 1, 1]);
    }

    #[test]
    fn several_nodes_are_refused() {
        let client = Client::new(vec!["db1:3972".into(), "db2:3972".into()], Duration::ZERO);
        let failure = run(&client, &Args { question: Question::Ready }).unwrap_err();
        assert!(failure.code() == 1 && failure.to_string().contains("--node"), "{failure}");
    }
}
