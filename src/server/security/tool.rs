//! TLS for tools that connect to a peer port, such as `ctl`.

use crate::errln;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustls::{ClientConnection, StreamOwned};

use super::guard::placeholder_server_name;
use super::in_use::{CertFilesStamp, ReloadableTlsCredentials};
use super::{LoadedTlsCredentials, PemFilePaths, Result, playground_cert_directory};
use crate::system::lock;

/// For tools that connect to nodes.
#[derive(Debug, clap::Args)]
pub struct TlsOption {
    /// Directory with ca.pem, cert.pem and key.pem, for nodes with TLS; `packmaster cert admin` creates it
    #[arg(long = "tls", global = true, env = "PACKMASTER_TLS", value_name = "DIR", value_parser = parse_directory)]
    directory: Option<PathBuf>,
}

/// Parses the directory. Also accepts an empty text, since the variable may be set but empty.
fn parse_directory(text: &str) -> Result<PathBuf, !> {
    Ok(text.into())
}

impl TlsOption {
    pub fn credentials(&self) -> Result<Credentials> {
        let credentials = Credentials::load(self.directory())?;
        if let Some((keys, directory)) = credentials.0.as_ref().zip(self.directory())
            && let Some(warning) = keys.current().expiry_warning()
        {
            errln!("warning: the certificate in {} {warning}", directory.display());
        }
        Ok(credentials)
    }

    pub fn directory(&self) -> Option<&Path> {
        self.directory.as_deref().filter(|directory| !directory.is_empty())
    }
}

/// The certificate that a tool shows to nodes. Each connection uses the files as they are then.
#[derive(Clone, Debug, Default)]
pub struct Credentials(Option<Arc<WatchedFiles>>);

#[derive(Debug)]
struct WatchedFiles {
    keys: ReloadableTlsCredentials,
    /// Of the files from which `keys` were read.
    stamp: Mutex<CertFilesStamp>,
}

impl WatchedFiles {
    fn open(directory: &Path) -> Result<WatchedFiles> {
        let files = PemFilePaths::of_directory(directory);
        let stamp = Mutex::new(CertFilesStamp::of(&files));
        Ok(WatchedFiles { keys: ReloadableTlsCredentials::open(files)?, stamp })
    }

    /// While the files are being replaced, or are not valid, the present keys stay in use.
    fn current(&self) -> Arc<LoadedTlsCredentials> {
        let mut stamp = lock(&self.stamp);
        let now = CertFilesStamp::of(self.keys.files());
        if *stamp != now && self.keys.reload().is_ok() {
            *stamp = now;
        }
        self.keys.get()
    }
}

impl Credentials {
    /// `directory` contains ca.pem, cert.pem and key.pem. Without a directory, connections to a playground on this
    /// machine use the playground's certificate, and other connections use none.
    pub fn load(directory: Option<&Path>) -> Result<Credentials> {
        Ok(Credentials(directory.map(WatchedFiles::open).transpose()?.map(Arc::new)))
    }

    fn for_address(&self, address: &str) -> io::Result<Option<Arc<LoadedTlsCredentials>>> {
        if let Some(files) = &self.0 {
            return Ok(Some(files.current()));
        }
        let playground = Credentials::load(playground_cert_directory(address).as_deref());
        Ok(playground.map_err(io::Error::other)?.0.map(|files| files.current()))
    }

    /// Whether no directory was given.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Protects a connection to the node at `address`, if there is a certificate for it.
    pub fn connect(&self, address: &str, mut stream: TcpStream) -> io::Result<Stream> {
        let Some(keys) = self.for_address(address)? else { return Ok(Stream::Plain(stream)) };
        let connection = ClientConnection::new(keys.client.clone(), placeholder_server_name());
        let mut connection = connection.map_err(io::Error::other)?;
        while connection.is_handshaking() {
            connection.complete_io(&mut stream)?;
        }
        Ok(Stream::Tls(Box::new(StreamOwned::new(connection, stream))))
    }
}

/// A tool's connection to a node.
pub enum Stream {
    Plain(TcpStream),
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
    /// To a node on this host.
    Unix(UnixStream),
}

impl Stream {
    pub fn set_read_timeout(&self, patience: Duration) -> io::Result<()> {
        match self {
            Stream::Plain(stream) => stream.set_read_timeout(Some(patience)),
            Stream::Tls(stream) => stream.sock.set_read_timeout(Some(patience)),
            Stream::Unix(stream) => stream.set_read_timeout(Some(patience)),
        }
    }

    /// Limits each read and each write.
    pub fn set_silence_timeout(&self, patience: Duration) -> io::Result<()> {
        self.set_read_timeout(patience)?;
        match self {
            Stream::Plain(stream) => stream.set_write_timeout(Some(patience)),
            Stream::Tls(stream) => stream.sock.set_write_timeout(Some(patience)),
            Stream::Unix(stream) => stream.set_write_timeout(Some(patience)),
        }
    }

    pub fn close(&self) {
        // Fails if the other side has closed it.
        let _ = match self {
            Stream::Plain(stream) => stream.shutdown(Shutdown::Both),
            Stream::Tls(stream) => stream.sock.shutdown(Shutdown::Both),
            Stream::Unix(stream) => stream.shutdown(Shutdown::Both),
        };
    }
}

impl Read for Stream {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        match self {
            Stream::Plain(stream) => stream.read(buf),
            Stream::Tls(stream) => stream.read(buf),
            Stream::Unix(stream) => stream.read(buf),
        }
    }
}

impl Write for Stream {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        match self {
            Stream::Plain(stream) => stream.write(buf),
            Stream::Tls(stream) => stream.write(buf),
            Stream::Unix(stream) => stream.write(buf),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self {
            Stream::Plain(stream) => stream.flush(),
            Stream::Tls(stream) => stream.flush(),
            Stream::Unix(stream) => stream.flush(),
        }
    }
}
