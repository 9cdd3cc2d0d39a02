//! A scripted S3 server on loopback, with one bucket in memory, for tests and benches of the archive.
//!
//! It checks no signatures. A test changes the [`Bucket`] while the server runs: its objects, its delays, and a script
//! that refuses requests. The bucket has a log of all requests, so that tests count them instead of measuring time.

mod bucket;
mod listing;
mod old_folder;
mod request;
mod site;

use std::io::{BufReader, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::thread;

pub use bucket::{Bucket, Fault, Logged};
pub use old_folder::{encode_object, piece_range};
pub use request::{Request, Verb};
pub use site::{Site, URL};

use crate::binary::packmaster;

/// The name of the only bucket.
const BUCKET: &str = "bucket";

/// The server ends when this is dropped.
pub struct MockS3 {
    pub address: SocketAddr,
    bucket: Arc<Mutex<Bucket>>,
}

impl MockS3 {
    pub fn start() -> MockS3 {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
        let address = listener.local_addr().expect("an address");
        let bucket = Arc::new(Mutex::new(Bucket::default()));
        let served = Arc::downgrade(&bucket);
        thread::spawn(move || {
            for stream in listener.incoming().flatten().take_while(|_| served.strong_count() > 0) {
                let served = served.clone();
                thread::spawn(move || serve(&stream, &served));
            }
        });
        MockS3 { address, bucket }
    }

    /// No request is answered while the guard lives.
    pub fn bucket(&self) -> MutexGuard<'_, Bucket> {
        self.bucket.lock().expect("no thread has panicked with the bucket")
    }

    /// A command for packmaster whose environment has only this server, and this access key.
    pub fn command(&self, access_key: &str) -> Command {
        let mut command = Command::new(packmaster());
        command
            .env_clear()
            .env("AWS_ENDPOINT", format!("http://{}", self.address))
            .env("AWS_ALLOW_HTTP", "true")
            .env("AWS_ACCESS_KEY_ID", access_key)
            .env("AWS_SECRET_ACCESS_KEY", "dummy");
        command
    }
}

impl Drop for MockS3 {
    fn drop(&mut self) {
        self.bucket = Arc::default();
        // Wakes the thread that accepts connections.
        let _ = TcpStream::connect(self.address);
    }
}

/// Answers the requests of one connection, until the client or the server ends.
fn serve(mut stream: &TcpStream, bucket: &Weak<Mutex<Bucket>>) -> Option<()> {
    stream.set_nodelay(true).ok()?;
    let mut reader = BufReader::new(stream);
    loop {
        let (request, body) = Request::read(&mut reader)?;
        let Some(answer) = bucket.upgrade()?.lock().ok()?.answer(&request, body) else { continue };
        thread::sleep(answer.delay);
        let head = format!(
            "HTTP/1.1 {} \r\nContent-Length: {}\r\nETag: \"1\"\r\n\
             Last-Modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n\r\n",
            answer.status,
            answer.body.len()
        );
        let body = if request.verb == Verb::Head { &[] } else { &answer.body[..] };
        stream.write_all(&[head.as_bytes(), body].concat()).ok()?;
    }
}
