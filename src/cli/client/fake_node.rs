//! A fake node for tests: it exchanges hellos, and a closure answers each request.

use std::net::{TcpListener, TcpStream};

use packmaster_proto::admin::{AdminReply, AdminRequest, Outcome};
use packmaster_proto::control::Hello;

use super::{receive, send};

/// A listener that acts as a node in tests.
pub(crate) struct FakeNode {
    pub address: String,
}

impl FakeNode {
    /// Starts a node that runs until the process exits. If `answer` returns `None`, it closes the connection.
    pub fn start(
        mut answer: impl FnMut(AdminRequest) -> Option<AdminReply> + Send + 'static,
    ) -> FakeNode {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        std::thread::spawn(move || {
            for stream in listener.incoming() {
                serve(stream.unwrap(), &mut answer);
            }
        });
        FakeNode { address }
    }

    pub(crate) fn success_reply(id: u64, message: &str) -> AdminReply {
        let outcome = Outcome::Done.into();
        AdminReply { id, outcome, message: message.to_owned(), ..AdminReply::default() }
    }
}

fn serve(mut stream: TcpStream, answer: &mut impl FnMut(AdminRequest) -> Option<AdminReply>) {
    let Ok(hello) = receive::<Hello>(&mut stream) else { return };
    assert_eq!((hello.protocol_version, hello.node, hello.cluster.as_str()), (1, 0, ""));
    let boot = stream.local_addr().unwrap().port().into();
    let ours = Hello { node: 1, boot, cluster: "c".into(), ..packmaster_core::versions::hello() };
    if send(&mut stream, &ours).is_err() {
        return;
    }
    while let Ok(request) = receive::<AdminRequest>(&mut stream) {
        let Some(reply) = answer(request) else { return };
        if send(&mut stream, &reply).is_err() {
            return;
        }
    }
}

/// An address on which nothing listens.
pub(crate) fn closed_port() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    listener.local_addr().unwrap().to_string()
}

/// An address whose connections the kernel accepts but no process answers, as with a suspended process.
pub(crate) fn stuck_port() -> (TcpListener, String) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    (listener, address)
}
